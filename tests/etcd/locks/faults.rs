//! Waiters while nodes and masters fail.

use tonic::Code;

use super::{Observer, Waiting, grant_all, lock, unlock};
use crate::etcd::port::{Port, address};
use crate::harness::Cluster;
use crate::security::client::Credentials;

#[tokio::test]
#[ignore = "slow"]
async fn waiters_keep_their_order_through_a_failover_and_without_masters() {
    let mut cluster = Cluster::start(&["--masters", "1"]);
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let (dying, port) = (
        Port::of(&cluster, head).await,
        Port::of(&cluster, tail).await,
    );
    grant_all(&port, 1..=3).await;
    dying.ok(lock("m", 1)).await;
    let second = Waiting::start(&dying, lock("m", 2), "m/2").await;
    let third = Waiting::start(&port, lock("m", 3), "m/3").await;
    cluster.kill(head);
    assert!(second.end().await.is_err());
    port.once_served(unlock("m/1")).await;
    port.ok(lock("m", 2)).await;
    assert!(third.is_pending());

    cluster.kill_master(1);
    port.once_served(unlock("m/2")).await;
    third.end().await.expect("a grant");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_stops_ends_its_waiters_and_deletes_their_keys() {
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1"]);
    let member = cluster.with_role(1, "solo");
    let spare = 3 - member;
    let (port, stopping) = (
        Port::of(&cluster, member).await,
        Port::of(&cluster, spare).await,
    );
    grant_all(&port, 1..=2).await;
    port.ok(lock("m", 1)).await;
    let waiter = Waiting::start(&stopping, lock("m", 2), "m/2").await;
    let mut observer = Observer::start(&stopping, "other").await.expect("a stream");
    // The client must run meanwhile, to acknowledge the end of its connection.
    let stop = tokio::task::spawn_blocking(move || {
        cluster.stop_node(spare);
        cluster
    });
    let stopped = (Code::Unavailable, "etcdserver: server stopped".into());
    assert_eq!(waiter.end().await, Err(stopped));
    assert_eq!(observer.next().await, Err(Code::Unavailable));
    let _cluster = stop.await.expect("stopped");
    assert_eq!(port.count("m/*").await, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_outage_ends_only_the_waits_that_require_a_leader() {
    // A node without a serving replica would count as cut off, and end all its calls.
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--split-keys", "z"]);
    let member = cluster.with_role(1, "solo");
    assert_ne!(cluster.with_role(2, "solo"), member);
    let port = Port::of(&cluster, 3 - member).await;
    // jetcd sends this header with every call of the two services.
    let requiring = Credentials::default().header("hasleader", "true");
    let requiring = Port::at(address(&cluster, 3 - member), &requiring);
    grant_all(&port, 1..=3).await;
    port.ok(lock("m", 1)).await;
    let impatient = Waiting::start(&requiring, lock("m", 2), "m/2").await;
    let patient = Waiting::start(&port, lock("m", 3), "m/3").await;
    cluster.kill(member);
    let no_leader = (Code::Unavailable, "etcdserver: no leader".into());
    assert_eq!(impatient.end().await, Err(no_leader));

    cluster.restart(member);
    port.wait_gone("m/2").await;
    assert!(patient.is_pending());
    port.once_served(unlock("m/1")).await;
    patient.end().await.expect("a grant");
}
