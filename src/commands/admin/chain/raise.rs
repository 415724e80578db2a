//! The position past all versions that a shard may have lost, and `catena chain raise-versions`,
//! which skips the shard's log there.

use catena_client::admin::{ChainSummary, ClusterView};
use catena_client::{KeyRange, Seq};
use catena_daemon::clock::wall_ms;
use catena_proto::limits::VERSION_FLOOR_MAX;
use serde::Serialize;

use super::find_chain;
use crate::cli::Global;
use crate::cli::cluster;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::{Output, warn};
use crate::commands::admin::version_floor::{LONG_VERSION, VersionFloor};

/// The flag of the commands that choose a target.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Above {
    /// The highest version that clients may have seen. Needed only if the clock is wrong, or if the
    /// recovery loses a raise by catena 0.5, whose versions have 16 digits
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(..VERSION_FLOOR_MAX))]
    pub(super) above: Option<u64>,
}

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

/// Returns the position from which `shard` continues, by this machine's clock and by what any node
/// that responds knows of the shard.
pub(super) fn choose_target(
    what: &str,
    view: &ClusterView,
    shard: u64,
    above: Option<u64>,
) -> Result<VersionFloor, Failure> {
    let statuses = view.nodes.values().filter_map(|it| it.status.as_ref().ok());
    let known = statuses.flat_map(|it| &it.replicas).filter_map(|replica| {
        let chain = replica.chain.as_ref().filter(|it| it.shard_id == shard)?;
        Some(replica.last_seq.max(chain.version_target))
    });
    // An earlier recovery may have had a higher target, which no remaining disk shows.
    let chains = view.config.chains.iter().filter(|it| it.shard_id == shard);
    let known = known.chain(chains.map(|it| it.version_target));
    let known = known.chain(
        view.config
            .standby
            .iter()
            .map(|standby| standby.promoted_seq),
    );
    let highest = view.status().chains.iter().filter_map(last_seq).max();
    let seen = highest_seen(known.max().unwrap_or(0), above, highest);
    let target = VersionFloor::above(Seq::new(seen), wall_ms());
    target.check(what, above)?;
    Ok(target)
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
    if last_seq(&chain).is_none() {
        let why = "no member of the chain responds";
        let help = format!("see `catena why chain/{shard}`");
        return Err(Failure::new(
            Exit::Unavailable,
            "not_ready",
            what,
            why,
            help,
        ));
    }
    let floor = choose_target(&what, &view, shard, above)?;
    let range = KeyRange {
        start: chain.start,
        end: chain.end,
    };
    let client = global.connect(global.options()).await?;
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
