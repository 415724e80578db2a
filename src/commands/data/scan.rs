//! `catena scan`: rows in order, written as their pages arrive, so that a scan of any size needs little memory.

use catena_client::ScanRange;
use serde::Serialize;

use super::range::KeyRangeArgs;
use super::{AgeLine, Binary, Reading, connect, millis};
use crate::cli::Global;
use crate::cli::exit::Failure;
use crate::cli::output::{JsonBytes, Output};

/// Arguments of `catena scan`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    range: KeyRangeArgs,
    /// Go on behind this key, the last one of an earlier page
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    after: Option<String>,
    /// At most N rows
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// From the last key to the first
    #[arg(long)]
    reverse: bool,
    /// Leave the values out
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    reading: Reading,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Serialize)]
struct RowLine {
    key: JsonBytes,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonBytes>,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(flatten)]
    age: Option<AgeLine>,
}

impl Args {
    fn range(&self) -> Result<ScanRange, Failure> {
        let mut range = self.range.range(self.binary)?;
        range.limit = self.limit;
        range.reverse = self.reverse;
        if let Some(after) = &self.after {
            range = range.after(&self.binary.bytes("--after", after)?);
        }
        range.keys_only = self.keys_only;
        Ok(range.consistency(self.reading.consistency))
    }
}

/// Writes every row of the range: JSON lines, or key, value and version apart by tabs.
pub(crate) async fn run(args: Args, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let range = args.range()?;
    let mut scan = connect(global).await?.scan(range);
    loop {
        let page = scan.next_page().await;
        let page = page.map_err(|error| Failure::read("scan", &error))?;
        let Some(rows) = page else { break };
        for row in rows {
            if output.is_json() {
                output.json(&RowLine {
                    key: JsonBytes::from(&row.key[..]),
                    value: (!args.keys_only).then(|| JsonBytes::from(&row.value[..])),
                    version: row.version.get(),
                    ttl_ms: millis(row.ttl),
                    age: row.freshness.map(AgeLine::from),
                })?;
            } else if args.keys_only {
                output.line(args.binary.show(&row.key).as_bytes())?;
            } else {
                let (key, value) = (args.binary.show(&row.key), args.binary.show(&row.value));
                output.line(format!("{key}\t{value}\t{}", row.version).as_bytes())?;
            }
        }
        // Whoever reads sees each page when it is there.
        output.flush()?;
    }
    Ok(())
}
