//! A plain gRPC client without retries, beside writers that use up a node's budgets.

use std::cell::Cell;
use std::time::{Duration, Instant};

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
const PUTS: usize = 100;
/// The time between a light client's puts, and before a writer repeats a refused one.
const PAUSE: Duration = Duration::from_millis(20);

async fn put(channel: &Channel, key: &'static str, value: Bytes) -> Result<(), Status> {
    let mut request = Request::new(PutRequest {
        key: key.into(),
        value,
        ..PutRequest::default()
    });
    request.set_timeout(WAIT_TIMEOUT);
    KvClient::new(channel.clone()).put(request).await.map(drop)
}

/// Returns the median latency of small puts, none of which may be refused for overload.
async fn light_puts(channel: &Channel) -> Duration {
    let mut latencies = Vec::new();
    for _ in 0..PUTS {
        let began = Instant::now();
        if let Err(status) = put(channel, "light", "v".into()).await {
            // A starved machine may also cause a failover, which is not the subject here.
            assert_ne!(status.code(), tonic::Code::ResourceExhausted, "{status}");
            eprintln!("a put failed: {status}");
        }
        latencies.push(began.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    latencies.sort_unstable();
    latencies[PUTS / 2]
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
            let (before, written) = (light_puts(&light).await, Cell::new(0));
            let writer = |_| async {
                loop {
                    match put(&heavy, "large", value.clone()).await {
                        Ok(()) => written.set(written.get() + 1),
                        Err(_) => tokio::time::sleep(PAUSE).await,
                    }
                }
            };
            tokio::select! {
                _ = join_all((0..WRITERS).map(writer)) => unreachable!("the flood has no end"),
                beside = light_puts(&light) => {
                    println!("node {node}: {before:?}, then {beside:?} beside {} MB", written.get());
                }
            }
        });
    }
}
