//! The identity of this process and the addresses that it advertises.

use catena_proto::ids::{ClusterId, DiskId, Incarnation, NodeId, ShardId};
use catena_proto::level::ProtocolRange;

use crate::replica::Identity;

/// The identity of this process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) disk: DiskId,
    pub(crate) incarnation: Incarnation,
}

impl NodeIdentity {
    pub(crate) const fn replica_identity(&self, shard: ShardId) -> Identity {
        Identity {
            node: self.node,
            disk: self.disk,
            incarnation: self.incarnation,
            shard,
        }
    }
}

/// The addresses, zone and protocol versions that this process advertises.
#[derive(Clone, Debug)]
pub(crate) struct AdvertisedInfo {
    pub(crate) addr: String,
    pub(crate) http: String,
    pub(crate) zone: String,
    pub(crate) speaks: ProtocolRange,
}
