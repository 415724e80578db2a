//! Clients of a cluster: the SDK, and plain gRPC.

use catena_client::{Client, Options};
use catena_proto::wire::kv_client::KvClient;
use catena_testkit::WAIT_TIMEOUT;
use tokio::runtime::Runtime;
use tonic::transport::Channel;

use super::Cluster;

impl Cluster {
    /// Returns a client with its runtime. Its timeout outlasts a failover, so that no write ends as
    /// unknown.
    #[track_caller]
    pub(crate) fn patient_client(&self) -> (Runtime, Client) {
        let runtime = Runtime::new().expect("a runtime");
        let options = Options {
            timeout: WAIT_TIMEOUT,
            ..Options::default()
        };
        let connecting = Client::connect(self.ready().endpoints.clone(), options);
        let client = runtime.block_on(connecting).expect("a cluster");
        (runtime, client)
    }

    /// Connects to a node's `Kv` service.
    pub(crate) async fn kv(&self, node: u64) -> KvClient<Channel> {
        let address = format!("http://{}", self.node(node).addr);
        let endpoint = Channel::from_shared(address).expect("an address");
        KvClient::new(endpoint.connect().await.expect("the node listens"))
    }
}
