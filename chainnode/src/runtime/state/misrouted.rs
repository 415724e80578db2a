//! Who has come to the wrong node: with a request for another cluster, for a shard that is elsewhere, or from a release that
//! is too far away. It is refused before anything is looked at (FAULTS 22), and told where to go.

use catena_proto::conversion::config::protocol_range;
use catena_proto::conversion::kv::cluster_id;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, ShardId};
use catena_proto::level::Level;
use catena_proto::wire;

use super::shared::Shared;

/// A foreign cluster's request; clients may leave the id out.
pub(crate) fn check_cluster(shared: &Shared, theirs: Option<ClusterId>) -> Result<(), Refusal> {
    let ours = shared.me.cluster;
    match theirs.filter(|theirs| *theirs != ours) {
        None => Ok(()),
        Some(theirs) => {
            let why = format!("this is cluster {ours}, the request is for {theirs}");
            Err(Refusal::new(Reason::ForeignCluster, why))
        }
    }
}

/// The same with the id as a message has it.
pub(crate) fn check_cluster_id(shared: &Shared, id: &[u8]) -> Result<(), Refusal> {
    match cluster_id(id) {
        Ok(theirs) => check_cluster(shared, theirs),
        Err(why) => Err(Refusal::new(Reason::Invalid, why.to_string())),
    }
}

/// Clients need a level in common with this node, whatever the cluster has risen to: what they send is old enough.
pub(crate) fn check_speaks(shared: &Shared, theirs: Option<wire::Speaks>) -> Result<(), Refusal> {
    let checked = shared
        .myself
        .speaks
        .check(Level::OLDEST, "the client", &protocol_range(theirs)?);
    checked.map_err(|why| Refusal::new(Reason::Invalid, why.to_string()))
}

/// The shard is not on this node.
pub(crate) fn not_here(shared: &Shared, shard: ShardId) -> Refusal {
    let why = format!(
        "shard {shard}, or the key in it, is not on node {}",
        shared.me.node
    );
    shared.metrics.refused(Reason::WrongChain.as_str());
    shared.routed(shard, Refusal::new(Reason::WrongChain, why))
}
