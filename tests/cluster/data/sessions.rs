//! Rule E1 with real processes: clients that need more slots than a shard has all keep writing.

use catena_client::{Client, Options};
use catena_proto::limits::{SESSION_SLOTS_MAX, SLOTS_PER_SHARD_MAX};
use futures::future::join_all;

use crate::harness::Cluster;

const BURST: usize = SESSION_SLOTS_MAX as usize;
const CLIENTS: usize = SLOTS_PER_SHARD_MAX / BURST + 2;

/// Increments the counter once in each slot of the client's session.
async fn burst(client: &Client) {
    for result in join_all((0..BURST).map(|_| client.increment("n", 1))).await {
        result.expect("the increment succeeds");
    }
}

#[test]
#[ignore = "slow"]
fn new_clients_evict_idle_sessions_and_their_owners_continue() {
    let cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    // One thread, so that all writes of a burst take their slots before any gets a response.
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let client =
                Client::connect(cluster.ready().endpoints.clone(), Options::default()).await;
            let client = client.expect("the client connects");
            client.put("opened", "").await.expect("a session opens");
            burst(&client).await;
            clients.push(client);
        }
        // The first two sessions were evicted, and each return evicts the next one.
        for client in &clients[..4] {
            burst(client).await;
        }
    });
    let total = ((CLIENTS + 4) * BURST).to_string();
    assert_eq!(cluster.json(&["get", "n"])["value"], total);
}
