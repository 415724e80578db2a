//! A shard in the output of `catena chain split` and `catena chain merge`.

use bytes::Bytes;
use catena_client::admin::ChainSummary;
use catena_proto::wire;
use serde::Serialize;

use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output, format_bytes};
use crate::commands::data::Encoding;

/// One shard before or after the change, as the JSON output has it.
#[derive(Debug, Serialize)]
pub(super) struct Part {
    shard: u64,
    start: JsonBytes,
    end: Option<JsonBytes>,
    epoch: u64,
    members: Vec<u64>,
    /// Null if no member could be measured.
    bytes: Option<u64>,
    #[serde(skip)]
    range: (Bytes, Option<Bytes>),
}

impl Part {
    pub(super) fn of(chain: &wire::ChainConfig, bytes: Option<u64>) -> Self {
        Self {
            shard: chain.shard_id,
            start: JsonBytes::from(&chain.start_key[..]),
            end: chain.end_key.as_deref().map(JsonBytes::from),
            epoch: chain.epoch,
            members: chain.members.iter().map(|member| member.node_id).collect(),
            bytes,
            range: (chain.start_key.clone(), chain.end_key.clone()),
        }
    }

    /// Takes the membership of the serving chain, which lacks a member that failed meanwhile.
    pub(super) fn update(&mut self, chain: &ChainSummary) {
        self.epoch = chain.epoch;
        self.members = chain.members.iter().map(|member| member.node).collect();
    }
}

/// Prints a table of shards. Their sizes are estimates unless they are `exact`.
pub(super) fn print(
    parts: &[&Part],
    exact: bool,
    encoding: Encoding,
    output: &mut Output,
) -> Result<(), Failure> {
    let about = if exact { "" } else { "about " };
    let row = |part: &&Part| {
        let (start, end) = &part.range;
        let end = end.as_deref().map(|end| encoding.show(end));
        let members: Vec<String> = part.members.iter().map(u64::to_string).collect();
        let size = part
            .bytes
            .map(|bytes| format!("{about}{}", format_bytes(bytes)));
        vec![
            part.shard.to_string(),
            format!(
                "[{}, {})",
                encoding.show(start),
                end.as_deref().unwrap_or("end")
            ),
            size.unwrap_or_else(|| "-".into()),
            members.join(" > "),
        ]
    };
    let headers = ["shard", "keys", "size", "members, head first"];
    output.table(&headers, parts.iter().map(row).collect())
}
