//! Blocked disk reads delay only the requests that need them.

use std::time::Duration;

use catena_client::{Client, Consistency, Expect, Options, ReadFrom, ScanRange, Swap};
use catena_testkit::{http, wait_until};
use futures::future::join_all;
use tokio::runtime::Runtime;

use crate::harness::Cluster;

/// More than the threads and jobs that a node gives one connection.
const COLD_KEYS: usize = 3000;
/// A value that is too large to enter the row cache when it is written.
static COLD_VALUE: [u8; 4200] = [7; 4200];

fn gauge(cluster: &Cluster, id: u64, name: &str) -> u64 {
    let metrics = cluster.http_get(id, "/metrics").body;
    let mut lines = metrics.lines().filter(|line| line.starts_with(name));
    let value = lines.find_map(|line| line.rsplit(' ').next()?.parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in {metrics}"))
}

fn post_to_all(cluster: &Cluster, path: &str) {
    for id in cluster.node_ids() {
        http::post(&cluster.node(id).http, path);
    }
}

/// Waits until the keys written so far have left the overlay, which lags one batch.
fn wait_in_engine(cluster: &Cluster, runtime: &Runtime, client: &Client) {
    for _ in 0..2 {
        let written = runtime.block_on(client.put("filler", "")).expect("a put");
        wait_until("every member has applied the write", || {
            let applied = |id| gauge(cluster, id, "catena_replica_applied_seq");
            cluster
                .node_ids()
                .into_iter()
                .all(|id| applied(id) >= written.version.get())
        });
    }
}

#[test]
#[ignore = "slow"]
fn leases_writes_and_cached_reads_continue_while_engine_reads_are_blocked() {
    let cluster = Cluster::start(&["--engine", "lsm"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let runtime = Runtime::new().expect("a runtime");
    let options = Options {
        timeout: Duration::from_secs(60),
        read_from: ReadFrom::Tail,
        ..Options::default()
    };
    let client = Client::connect(cluster.ready().endpoints.clone(), options);
    let client = runtime.block_on(client).expect("a cluster");
    let cold = (0..COLD_KEYS).map(|no| format!("cold/{no}"));
    let cold = cold.chain(["cold/stale", "ordered", "swapped"].map(String::from));
    let puts = join_all(cold.map(|key| client.put(key, &COLD_VALUE[..])));
    assert!(runtime.block_on(puts).iter().all(Result::is_ok));
    runtime
        .block_on(client.put("cached", "yes"))
        .expect("a put");
    wait_in_engine(&cluster, &runtime, &client);
    for id in [head, tail] {
        cluster.json(&["node", "compact", &id.to_string()]);
    }
    let read_cached = || {
        let row = runtime
            .block_on(client.get("cached"))
            .expect("a cached read");
        assert_eq!(row.expect("the key exists").value, "yes");
    };
    read_cached();

    post_to_all(&cluster, "/debug/testing/hold-reads");
    let pending = |id| gauge(&cluster, id, "catena_engine_reads_pending");
    let begin_writes = |key: &'static str| {
        let on = client.clone();
        let writes = runtime.spawn(async move {
            let swap = on.compare_and_swap(key, Expect::Value(COLD_VALUE[..].into()), "1");
            let (swap, put) = tokio::join!(biased; swap, on.put(key, "10"));
            (swap.expect("a swap"), put.expect("a put"))
        });
        wait_until("the swap waits for the disk", || pending(head) > 0);
        writes
    };
    // This hold is short, because the client resends waiting writes after 2 s, in any order.
    let writes = begin_writes("ordered");
    post_to_all(&cluster, "/debug/testing/release-reads");
    let (swap, put) = runtime.block_on(writes).expect("the task completes");
    assert!(
        matches!(swap, Swap::Swapped(written) if written.version < put.version),
        "the later put must not overtake the swap"
    );

    post_to_all(&cluster, "/debug/testing/hold-reads");
    let writes = begin_writes("swapped");
    let on = client.clone();
    let gets = runtime.spawn(async move {
        let stale = Consistency::Seen;
        let gets = join_all((0..COLD_KEYS).map(|no| on.get(format!("cold/{no}"))));
        tokio::join!(gets, on.get_with("cold/stale", stale))
    });
    let on = client.clone();
    let scan = runtime.spawn(async move { on.scan(ScanRange::prefix("cached")).next().await });
    wait_until("gets and the scan wait for the disk", || pending(tail) > 8);

    // The same connections serve everything else. A linearizable read needs a lease, and the
    // writes take longer than one lease lasts, because each waits for two applied batches.
    for _ in 0..4 {
        wait_in_engine(&cluster, &runtime, &client);
        read_cached();
        let swapped = client.compare_and_swap("filler", Expect::Present, "");
        runtime
            .block_on(swapped)
            .expect("a write whose row is cached");
    }
    assert!(!writes.is_finished() && !gets.is_finished() && !scan.is_finished());

    post_to_all(&cluster, "/debug/testing/release-reads");
    runtime.block_on(writes).expect("the task completes");
    // On a slow machine the hold outlasts the first attempts. The client's budget then allows
    // thousands of retries only beside new requests.
    while !gets.is_finished() {
        runtime.block_on(join_all((0..500).map(|_| client.get("cached"))));
    }
    let (gets, stale) = runtime.block_on(gets).expect("the task completes");
    let failed = gets.iter().find(|got| !matches!(got, Ok(Some(_))));
    assert!(failed.is_none(), "{failed:?}");
    assert!(stale.expect("a stale read").is_some());
    let row = runtime.block_on(scan).expect("the task completes");
    assert_eq!(row.expect("a page").expect("a row").value, "yes");
}

#[test]
fn a_row_that_was_being_read_needs_no_disk_after_a_restart() {
    let mut cluster = Cluster::start(&["--nodes", "1"]);
    // The overlay lags one batch, and a row that is read from there does not count as hot.
    for key in ["hot", "cold", "filler", "filler"] {
        cluster.run(&["put", key, "1"]).ended(0);
        super::compaction::wait_applied(&cluster, 1);
    }
    cluster.run(&["get", "hot"]).ended(0);
    cluster.stop_node(1);
    cluster.restart(1);
    cluster.wait_logged(1, "the row cache is warm");
    cluster.wait_healthy();
    post_to_all(&cluster, "/debug/testing/hold-reads");
    cluster.run(&["get", "hot"]).ended(0);
    let cold = cluster.run(&["get", "cold", "--timeout", "300ms"]);
    assert_ne!(cold.status, 0, "{cold:?}");
}
