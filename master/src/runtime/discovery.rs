//! The gRPC service `Discovery`, from which a client that may not read the status learns the nodes.

use std::sync::Arc;

use catena_proto::wire;
use tonic::{Request, Response, Status};

use super::context::MasterContext;

/// The gRPC service `Discovery` of a master. Followers serve it too.
pub(super) struct DiscoveryService(pub(super) Arc<MasterContext>);

#[tonic::async_trait]
impl wire::discovery_server::Discovery for DiscoveryService {
    async fn list_nodes(
        &self,
        _: Request<wire::ListNodesRequest>,
    ) -> Result<Response<wire::ListNodesResponse>, Status> {
        let state = self.0.state();
        let nodes = state.config().into_iter().flat_map(|c| c.nodes.values());
        let addrs = nodes.map(|node| node.addr.clone()).collect();
        Ok(Response::new(wire::ListNodesResponse { addrs }))
    }
}
