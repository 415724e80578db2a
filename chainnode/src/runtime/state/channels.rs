//! A cache of gRPC channels to other nodes, at their addresses in the newest config.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::ids::NodeId;
use catena_security::Security;
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::topology::Topology;
use crate::runtime::base::grpc;

/// One channel for each peer that has been called.
pub(crate) struct PeerChannels {
    topology: Arc<Topology>,
    security: Security,
    /// Each channel, with the address that it dials.
    open: Mutex<BTreeMap<NodeId, (String, Channel)>>,
}

impl PeerChannels {
    pub(crate) const fn new(topology: Arc<Topology>, security: Security) -> Self {
        Self {
            topology,
            security,
            open: Mutex::new(BTreeMap::new()),
        }
    }

    pub(crate) fn close_all(&self) {
        self.open.lock().clear();
    }

    /// Returns a channel that connects when it is used, or `None` if `peer` has no valid address.
    pub(crate) fn get(&self, peer: NodeId) -> Option<Channel> {
        let config = self.topology.config();
        let addr = &config.nodes.get(&peer)?.addr;
        let mut open = self.open.lock();
        if open.get(&peer).is_none_or(|(dialed, _)| dialed != addr) {
            let channel = grpc::lazy_channel(&grpc::endpoint(addr).ok()?, &self.security, peer);
            open.retain(|node, _| config.nodes.contains_key(node));
            open.insert(peer, (addr.clone(), channel));
        }
        open.get(&peer).map(|(_, channel)| channel.clone())
    }
}
