//! Explains overdue locks of transactions: the shard that has them, and the chain that they wait for.

use catena_proto::ids::ShardId;

use super::Explanation;
use crate::control::round::Round;

/// The maximum number of shards with overdue locks in one explanation.
const SHARDS_SHOWN_MAX: usize = 16;

/// Adds the overdue locks whose shard or home `is_about` accepts.
pub(super) fn add_overdue(
    round: &Round<'_>,
    is_about: impl Fn(ShardId) -> bool,
    explanation: &mut Explanation,
) {
    let nodes = round.observed.nodes().map(|(_, node)| node);
    let loads = nodes.filter(|node| node.is_reporting(round.now));
    let loads = loads.filter_map(|node| node.load());
    let shards = loads.flat_map(|load| &load.shards);
    let waits = shards.filter_map(|load| Some((load.shard, load.blocking_shard?)));
    let waits = waits.filter(|(shard, home)| is_about(*shard) || is_about(*home));
    for (shard, home) in waits.take(SHARDS_SHOWN_MAX) {
        let line = format!(
            "shard {shard} has locked keys that wait for chain {home} to decide a transaction"
        );
        Explanation::add(&mut explanation.blocked_by, line);
        let line = format!(
            "make chain {home} serve writes and reach the other nodes (`catena why chain/{home}`); \
             the locks are then released"
        );
        Explanation::add(&mut explanation.to_do, line);
    }
}
