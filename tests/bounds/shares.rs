//! A plain gRPC client without retries, beside writers that use up a node's budgets.

use std::cell::Cell;

use bytes::Bytes;
use catena_proto::wire::PutRequest;
use catena_proto::wire::kv_client::KvClient;
use catena_testkit::WAIT_TIMEOUT;
use futures::future::join_all;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::harness::Cluster;

/// More writers of 1 MB than fit into the budget for unary requests.
const WRITERS: usize = 300;
/// The large values after which the flood ends.
const LARGE_PUTS: usize = 100;

async fn put(channel: &Channel, key: &'static str, value: Bytes) -> Result<(), Status> {
    let mut request = Request::new(PutRequest {
        key: key.into(),
        value,
        ..PutRequest::default()
    });
    request.set_timeout(WAIT_TIMEOUT);
    KvClient::new(channel.clone()).put(request).await.map(drop)
}

/// Makes small puts until `is_done`. None of them may be refused for overload.
async fn light_puts(channel: &Channel, is_done: impl Fn() -> bool) {
    while !is_done() {
        // A starved machine may also cause a failover, which is not the subject here.
        if let Err(status) = put(channel, "light", "v".into()).await {
            assert_ne!(status.code(), tonic::Code::ResourceExhausted, "{status}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn small_puts_are_not_refused_beside_a_flood_of_large_ones() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&[]);
    let value = Bytes::from(vec![7; 1_000_000]);
    // One of the nodes is the head, and the others forward.
    for node in 1..=3 {
        let endpoint =
            Endpoint::from_shared(format!("http://{}", cluster.node(node).addr)).unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let (light, heavy) = (endpoint.connect_lazy(), endpoint.connect_lazy());
            let (written, writers) = (Cell::new(0), Cell::new(WRITERS));
            // Those that are refused stop, so the others keep the budget just full.
            let writer = |_| async {
                while put(&heavy, "large", value.clone()).await.is_ok() {
                    written.set(written.get() + 1);
                    if written.get() >= LARGE_PUTS {
                        break;
                    }
                }
                writers.set(writers.get() - 1);
            };
            let flood = join_all((0..WRITERS).map(writer));
            tokio::join!(flood, light_puts(&light, || writers.get() == 0));
        });
    }
}
