//! Who has come to the wrong node: with a request for another cluster, for a shard that is elsewhere, or from a release that
//! is too far away. It is refused before anything is looked at (FAULTS 22), and told where to go.

use std::sync::Arc;

use catena_proto::conversion::config::protocol_range;
use catena_proto::conversion::kv::cluster_id;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, NodeId, ShardId};
use catena_proto::level::{Level, ProtocolRange};
use catena_proto::wire;

use super::topology::Topology;
use crate::replica;
use crate::runtime::base::metrics::Metrics;

/// A foreign cluster's request; clients may leave the id out.
pub(crate) fn check_cluster(ours: ClusterId, theirs: Option<ClusterId>) -> Result<(), Refusal> {
    match theirs.filter(|theirs| *theirs != ours) {
        None => Ok(()),
        Some(theirs) => {
            let why = format!("this is cluster {ours}, the request is for {theirs}");
            Err(Refusal::new(Reason::ForeignCluster, why))
        }
    }
}

/// The same with the id as a message has it.
pub(crate) fn check_cluster_id(ours: ClusterId, id: &[u8]) -> Result<(), Refusal> {
    match cluster_id(id) {
        Ok(theirs) => check_cluster(ours, theirs),
        Err(why) => Err(Refusal::new(Reason::Invalid, why.to_string())),
    }
}

/// Clients need a level in common with this node, whatever the cluster has risen to: what they send is old enough.
pub(crate) fn check_protocol_range(
    ours: &ProtocolRange,
    theirs: Option<wire::Speaks>,
) -> Result<(), Refusal> {
    let checked = ours.check(Level::OLDEST, "the client", &protocol_range(theirs)?);
    checked.map_err(|why| Refusal::new(Reason::Invalid, why.to_string()))
}

/// A builder of refusals that carry the current route and are counted in the metrics.
#[derive(Clone)]
pub(crate) struct Refusals {
    pub(crate) node: NodeId,
    pub(crate) topology: Arc<Topology>,
    pub(crate) metrics: Arc<Metrics>,
}

impl Refusals {
    /// The shard is not on this node.
    pub(crate) fn wrong_chain(&self, shard: ShardId) -> Refusal {
        let why = format!(
            "shard {shard}, or the key in it, is not on node {}",
            self.node
        );
        self.metrics.record_refusal(Reason::WrongChain.as_str());
        self.topology
            .with_route(shard, Refusal::new(Reason::WrongChain, why))
    }

    /// A replica's refusal as clients see it, with the route that they lack.
    pub(crate) fn for_client(&self, shard: ShardId, refusal: &replica::Refusal) -> Refusal {
        let refusal = refusal.to_client_error();
        self.metrics.record_refusal(refusal.reason.as_str());
        match refusal.reason {
            Reason::WrongChain | Reason::NotReady => self.topology.with_route(shard, refusal),
            _ => refusal,
        }
    }
}
