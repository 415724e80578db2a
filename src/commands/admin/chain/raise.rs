//! `catena chain raise-versions`: skips a shard's log past all versions that it may have lost.

use catena_client::admin::ChainSummary;
use catena_client::{KeyRange, Options, Seq};
use catena_daemon::clock::wall_ms;
use serde::Serialize;

use super::find_chain;
use crate::cli::Global;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, warn};
use crate::commands::admin::cluster;
use crate::commands::admin::version_floor::{LONG_VERSION, VersionFloor};

/// The JSON output.
#[derive(Debug, Serialize)]
struct RaiseLine {
    shard: u64,
    /// Every later version is higher.
    floor: u64,
}

/// Returns the end of the longest log among the members that respond.
fn last_seq(chain: &ChainSummary) -> Option<u64> {
    let members = chain.members.iter();
    members
        .filter_map(|member| Some(member.replica.as_ref()?.last_seq))
        .max()
}

/// Returns the version to exceed in a shard whose log ends at `last`. If the cluster's `highest` one
/// is from a raise by catena 0.5, the shard may have lost that raise, unless `above` says otherwise.
fn highest_seen(last: u64, above: Option<u64>, highest: Option<u64>) -> u64 {
    let long = highest.filter(|highest| *highest >= LONG_VERSION);
    last.max(above.or(long).unwrap_or(0))
}

/// Runs `catena chain raise-versions`.
pub(super) async fn run(
    shard: u64,
    above: Option<u64>,
    global: &Global,
    output: &mut Output,
) -> Result<(), Failure> {
    let what = format!("chain raise-versions {shard}");
    let view = cluster::poll(global).await?;
    let chain = find_chain(&what, &view, shard)?;
    let Some(last) = last_seq(&chain) else {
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
    let highest = view.status().chains.iter().filter_map(last_seq).max();
    let floor = VersionFloor::above(Seq::new(highest_seen(last, above, highest)), wall_ms());
    floor.check(&what, above)?;
    let range = KeyRange {
        start: chain.start,
        end: chain.end,
    };
    let client = global.connect(Options::default()).await?;
    let failed = |error| Failure::write(&what, &error);
    floor.raise(&client, &range).await.map_err(failed)?;
    floor.announce(&client, &range).await.map_err(failed)?;
    for warning in floor.warnings() {
        warn(&warning, output.is_json());
    }
    let floor = floor.floor.get();
    if output.is_json() {
        return output.json(&RaiseLine { shard, floor });
    }
    output.line(format!("the versions of shard {shard} continue above {floor}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raise_exceeds_the_long_versions_of_other_shards_by_default() {
        assert_eq!(highest_seen(5, None, Some(LONG_VERSION)), LONG_VERSION);
        assert_eq!(highest_seen(5, Some(0), Some(LONG_VERSION)), 5);
        assert_eq!(highest_seen(5, None, Some(900)), 5);
    }
}
