//! `catena chain raise-versions`: skips a shard's log past all versions that it may have lost.

use catena_client::{KeyRange, Options, Seq};
use serde::Serialize;

use super::find_chain;
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, warn};
use crate::commands::admin::cluster;
use crate::commands::admin::version_floor::VersionFloor;

/// The JSON output.
#[derive(Debug, Serialize)]
struct RaiseLine {
    shard: u64,
    /// Every later version is higher.
    floor: u64,
}

/// Runs `catena chain raise-versions`.
pub(super) async fn run(shard: u64, global: &Global, output: &mut Output) -> Result<(), Failure> {
    let what = format!("chain raise-versions {shard}");
    let chain = find_chain(&what, &cluster::poll(global).await?, shard)?;
    let replicas = chain
        .members
        .iter()
        .filter_map(|member| member.replica.as_ref());
    let Some(last) = replicas.map(|replica| replica.last_seq).max() else {
        let why = "no member of the chain responds";
        let help = format!("see `catena why chain/{shard}`");
        return Err(Failure::new(
            Exit::Unavailable,
            "not_ready",
            what,
            why,
            help,
        ));
    };
    let floor = VersionFloor::above(Seq::new(last));
    let range = KeyRange {
        start: chain.start,
        end: chain.end,
    };
    let client = global.connect(Options::default()).await?;
    let failed = |error| Failure::write(&what, &error);
    floor.raise(&client, &range).await.map_err(failed)?;
    floor.announce(&client, &range).await.map_err(failed)?;
    if let Some(warning) = floor.warning() {
        warn(&warning, output.is_json());
    }
    let floor = floor.floor.get();
    if output.is_json() {
        return output.json(&RaiseLine { shard, floor });
    }
    output.line(format!("the versions of shard {shard} continue above {floor}").as_bytes())
}
