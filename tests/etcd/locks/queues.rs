//! The order of a lock's waiters, and the ways in which they leave.

use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};

use catena_etcd::wire::LeaseRevokeRequest;
use catena_testkit::{eventually, http};
use futures::future::join_all;
use tonic::Code;

use super::{Waiting, grant_all, lock, unlock};
use crate::etcd::port::{Port, address, revision};
use crate::etcd::requests::{compact, get, grant, time_to_live};
use crate::harness::Cluster;
use crate::security::client::socket;

/// Waits until the task of every call that has ended has done its work.
async fn wait_waiters(cluster: &Cluster, node: u64, count: i64) {
    let sample = format!("\ncatena_etcd_waiters {count}\n");
    eventually(&sample, async || {
        let metrics = http::get(&cluster.node(node).http, "/metrics");
        metrics.body.contains(&sample)
    })
    .await;
}

#[tokio::test]
async fn waiters_get_a_lock_in_order_through_any_listener() {
    let cluster = Cluster::start(&["--nodes", "2"]);
    let (one, two) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    grant_all(&one, [0xc, 0xb, -0xa]).await;
    // Neither a longer name nor the name itself is a candidate.
    one.put("mutex", "").await;
    one.put("mutex2/1", "").await;
    assert_eq!(one.ok(lock("mutex", 0xc)).await.key, "mutex/c");
    let second = Waiting::start(&two, lock("mutex", 0xb), "mutex/b").await;
    let third = Waiting::start(&one, lock("mutex", -0xa), "mutex/-a").await;
    assert_eq!(two.ok(lock("mutex", 0xc)).await.key, "mutex/c");
    two.ok(compact(one.put("other", "").await)).await;
    assert!(second.is_pending());

    let released = revision(one.ok(unlock("mutex/c")).await.header);
    assert!(revision(second.end().await.expect("a grant").header) >= released);
    two.ok(unlock("mutex/c")).await;
    assert!(third.is_pending());
    let revoked = revision(two.ok(LeaseRevokeRequest { id: 0xb }).await.header);
    assert!(revision(third.end().await.expect("a grant").header) >= revoked);

    let missing = "etcdserver: requested lease not found";
    one.refuses(lock("mutex", 7), Code::NotFound, missing).await;
    let long = lock(&"n".repeat(4000), 0xc);
    one.refuses(long, Code::InvalidArgument, "4002 bytes").await;
    let key = one.ok(lock("unleased", 0)).await.key;
    let id = one.ok(get("unleased/*")).await.kvs[0].lease;
    assert_eq!(key, format!("unleased/{id:x}"));
    assert_eq!(one.ok(time_to_live(id)).await.granted_ttl, 60);
}

#[tokio::test]
async fn a_waiter_that_gives_up_or_loses_its_lease_leaves_the_queue() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&cluster, 1).await;
    grant_all(&port, 1..=4).await;
    port.ok(lock("m", 1)).await;
    let canceled = Waiting::start(&port, lock("m", 2), "m/2").await;
    let body = r#"{"name": "bQ==", "lease": "3"}"#;
    let head = format!("host: db\r\ncontent-length: {}", body.len());
    let request = format!("POST /v3/lock/lock HTTP/1.1\r\n{head}\r\n\r\n{body}");
    let mut connection = socket(&address(&cluster, 1).to_string()).expect("a connection");
    connection.write_all(request.as_bytes()).expect("sent");
    eventually("m/3 is put", async || port.count("m/3").await == 1).await;
    let last = Waiting::start(&port, lock("m", 4), "m/4").await;
    drop((canceled, connection));
    port.wait_gone("m/2").await;
    port.wait_gone("m/3").await;

    // On a busy machine, the lease may end before the call begins.
    eventually("a lease ends during a wait", async || {
        let lease = port.ok(grant(0, 2)).await.id;
        let error = port.call(lock("m", lease)).await.expect_err("no grant");
        error == (Code::Unknown, "mutex: session is expired".into())
    })
    .await;
    assert!(last.is_pending());
    port.ok(unlock("m/1")).await;
    last.end().await.expect("a grant");
}

#[tokio::test]
async fn a_canceled_call_deletes_no_key_that_another_call_relies_on() {
    let cluster = Cluster::start(&["--nodes", "2"]);
    let (one, two) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    grant_all(&one, 1..=3).await;
    one.ok(lock("m", 1)).await;
    // A client repeats its call elsewhere, before the first listener sees the first one end.
    let first = Waiting::start(&one, lock("m", 2), "m/2").await;
    let other = Waiting::start(&two, lock("m", 3), "m/3").await;
    let repeated = Waiting::start(&two, lock("m", 2), "m/2").await;
    drop(first);
    wait_waiters(&cluster, 1, 0).await;
    assert_eq!(one.count("m/2").await, 1);
    one.ok(unlock("m/1")).await;
    repeated.end().await.expect("a grant");

    // The holder's further calls are canceled at any point of their way.
    for pauses in 0..40 {
        let again = Waiting::spawn(&one, lock("m", 2));
        for _ in 0..pauses {
            tokio::task::yield_now().await;
        }
        drop(again);
        one.count("m/2").await;
    }
    wait_waiters(&cluster, 1, 0).await;
    assert_eq!(one.count("m/2").await, 1);
    assert!(other.is_pending());

    // If the last call with a lease gives up, its key goes.
    drop(Waiting::start(&one, lock("m", 3), "m/3").await);
    one.wait_gone("m/3").await;
    assert!(other.end().await.is_err());
}

#[tokio::test]
#[ignore = "slow"]
async fn many_waiters_exclude_each_other_while_as_many_give_up() {
    const WAITERS: i64 = 200;
    let cluster = Cluster::start(&["--nodes", "2"]);
    let ports = [Port::of(&cluster, 1).await, Port::of(&cluster, 2).await];
    let port = |lease: i64| &ports[usize::from(lease % 2 == 0)];
    grant_all(port(0), 1..=2 * WAITERS + 1).await;
    let holder = port(0).ok(lock("m", 2 * WAITERS + 1)).await;
    let quit = |lease| Waiting::spawn(port(lease), lock("m", lease));
    let quitters = Vec::from_iter((WAITERS + 1..=2 * WAITERS).map(quit));
    let is_held = AtomicBool::new(false);
    let work = async |lease: i64| {
        let key = port(lease).ok(lock("m", lease)).await.key;
        assert!(!is_held.swap(true, Ordering::SeqCst), "two holders");
        port(lease).put("work", "").await;
        is_held.store(false, Ordering::SeqCst);
        port(lease + 1).ok(unlock(key)).await;
    };
    let release = async {
        eventually("all calls wait", async || {
            port(0).count("m/*").await > 2 * WAITERS
        })
        .await;
        drop(quitters);
        for node in [1, 2] {
            wait_waiters(&cluster, node, WAITERS / 2).await;
        }
        port(0).ok(unlock(holder.key)).await;
    };
    tokio::join!(join_all((1..=WAITERS).map(work)), release);
    wait_waiters(&cluster, 1, 0).await;
    wait_waiters(&cluster, 2, 0).await;
    assert_eq!(port(0).count("m/*").await, 0);
}
