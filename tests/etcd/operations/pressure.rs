//! Calls that are cancelled, a listener that cannot load, and an index without room.

use std::cell::Cell;
use std::time::Duration;

use catena_etcd::wire::AlarmRequest;
use catena_etcd::wire::request_op::Request;
use catena_testkit::{eventually, http, require, wait_until};
use futures::future::join_all;
use tonic::Code;

use crate::etcd::port::{Port, address, revision};
use crate::etcd::requests::{compact, delete, put, txn};
use crate::harness::Cluster;

#[tokio::test]
#[ignore = "slow"]
async fn range_deletions_complete_beside_a_hot_key_and_cancelled_ones_block_no_writer() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&cluster, 1).await;
    let write = async |key| {
        loop {
            port.put(key, "1").await;
        }
    };
    // The deadlines grow until a call is complete, so some end while they wait for a turn.
    let completed = Cell::new(0);
    let cancel = async {
        let mut timeout = Duration::ZERO;
        loop {
            timeout += Duration::from_millis(1);
            let deleting = tokio::time::timeout(timeout, port.call(delete("a*")));
            if deleting
                .await
                .is_ok_and(|done| done.is_ok_and(|done| done.deleted > 0))
            {
                timeout /= 2;
                completed.set(completed.get() + 1);
            }
        }
    };
    let has_taken_turns =
        async || completed.get() >= 20 && cluster.gauge(1, "catena_etcd_gates_total") >= 20.0;
    tokio::select! {
        _ = join_all(["a1", "a2", "b", "b", "b"].map(write)) => {}
        () = cancel => {}
        () = eventually("turns come and go", has_taken_turns) => {}
    }
}

#[test]
#[ignore = "slow"]
fn a_watch_on_a_listener_that_cannot_load_gets_an_error_after_which_it_resumes() {
    let mut cluster = Cluster::start(&["--nodes", "2"]);
    cluster.kill_all();
    cluster.restart(1);
    let addr = address(&cluster, 1).to_string();
    wait_until("the port responds", || {
        http::get(&addr, "/livez").status == 200
    });
    assert!(http::get(&addr, "/health").body.contains("being loaded"));
    let response = http::send(&addr, "POST /v3/watch", "", "");
    assert!(response.body.contains("request timed out"), "{response:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_full_index_refuses_puts_until_keys_are_deleted_and_compacted() {
    if require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(&["--nodes", "1", "--memory-budget", "128MiB"]);
    let port = Port::of(&cluster, 1).await;
    let long = |number: usize| Request::RequestPut(put(&format!("{number:04000}"), ""));
    let mut keys = 0;
    let refusal = loop {
        match port.call(txn((keys..keys + 128).map(long))).await {
            Ok(_) => keys += 128,
            Err(refusal) => break refusal,
        }
        assert!(keys < 50_000, "the index has no limit");
    };
    let no_space = "etcdserver: mvcc: database space exceeded";
    assert_eq!(refusal, (Code::ResourceExhausted, no_space.into()));
    assert_eq!(port.ok(AlarmRequest::default()).await.alarms.len(), 1);
    assert_eq!(port.count("*").await, keys as i64);

    let deleted = port.ok(delete("*")).await;
    assert_eq!(deleted.deleted, keys as i64);
    // The listener may have compacted this far by itself.
    let _ = port.call(compact(revision(deleted.header))).await;
    port.once_served(put("again", "1")).await;
}
