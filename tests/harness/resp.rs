//! Clusters for Redis clients. `catena dev` starts their listener on every node, so these functions
//! work with any flags.

use std::net::SocketAddr;

use super::Cluster;

impl Cluster {
    /// Starts `nodes` nodes with one shard and no masters. For failover, use
    /// [`Cluster::start_with_masters`].
    #[track_caller]
    pub(crate) fn start_with_resp(nodes: u32) -> Self {
        Self::start(&["--nodes", &nodes.to_string()])
    }

    /// Like [`Self::start_with_resp`], with shard boundaries such as `resp/0/m`.
    #[track_caller]
    pub(crate) fn start_with_resp_split(nodes: u32, split_keys: &[&str]) -> Self {
        let (nodes, split_keys) = (nodes.to_string(), split_keys.join(","));
        Self::start(&["--nodes", &nodes, "--split-keys", &split_keys])
    }

    /// Returns a node's address for Redis clients. It stays the same when the node restarts.
    #[track_caller]
    pub(crate) fn resp_addr(&self, node: u64) -> SocketAddr {
        let addr = self.node(node).resp;
        addr.expect("the node listens for Redis clients")
    }
}
