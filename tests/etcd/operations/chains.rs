//! Changes and outages of the namespace's chain.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use catena_testkit::wait_until;
use tonic::Code;

use super::{Seen, assert_lease_lives, assert_writable};
use crate::etcd::port::{Port, revision, revision_of};
use crate::etcd::requests::{get, grant, put, put_leased, watch};
use crate::harness::{Cluster, catena};

#[tokio::test]
#[ignore = "slow"]
async fn a_recovered_shard_serves_again_with_higher_revisions() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2"]);
    cluster.wait_healthy();
    // As after a restore, so that the next raise is small.
    let floor = cluster.json(&["chain", "raise-versions", "1"])["floor"].as_i64();
    let port = Port::of(&cluster, 1).await;
    let seen = Seen::write(&port).await;
    let mut open = port.watch(watch("*", 0)).await;
    // The removal of the dead node would change the epoch that the recovery expects.
    cluster.json(&["controller", "pause", "membership"]);
    cluster.kill(2);
    cluster.json(&["chain", "recover", "1", "1", "--yes"]);
    cluster.json(&["controller", "resume", "membership"]);
    open.assert_interrupted().await;
    cluster.restart(2);
    for node in cluster.node_ids() {
        let port = Port::of(&cluster, node).await;
        let all = port.once_served(get("*")).await;
        assert_eq!(all.kvs, seen.kvs);
        // The clock has moved the target by at least a millisecond's worth.
        assert!(Some(seen.last) > floor && revision(all.header) > seen.last + 100);
        port.assert_compacted(seen.last).await;
        assert_lease_lives(&port).await;
    }
    assert_writable(&port).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_shard_that_was_recovered_below_level_7_is_refused_until_its_versions_are_raised() {
    let mut program = catena();
    program.env("CATENA_TESTING_LEVEL", "6");
    let cluster = Cluster::start_with_program(program, &["--masters", "1", "--nodes", "1"]);
    cluster.wait_healthy();
    cluster.json(&["chain", "raise-versions", "1"]);
    let port = Port::of(&cluster, 1).await;
    let seen = Seen::write(&port).await;
    cluster.json(&["chain", "recover", "1", "1", "--yes"]);
    let advice = "run `catena chain raise-versions 1`";
    port.once_refused(get("*"), advice).await;
    port.refuses(put("new", "1"), Code::FailedPrecondition, advice)
        .await;
    let floor = cluster.json(&["chain", "raise-versions", "1"])["floor"].as_i64();
    let all = port.once_served(get("*")).await;
    assert!(floor > Some(seen.last) && Some(revision(all.header)) > floor);
}

#[test]
#[ignore = "slow"]
fn a_node_is_unready_while_its_listener_first_loads_unless_that_keeps_failing() {
    let flags = "--masters 0 --nodes 2 --replicas 1 --split-keys f";
    let mut cluster = Cluster::start(&Vec::from_iter(flags.split(' ')));
    cluster.wait_healthy();
    let (holder, other) = (cluster.with_role(1, "solo"), cluster.with_role(2, "solo"));
    let is_ready = |cluster: &Cluster| cluster.http_get(other, "/readyz").status == 200;
    wait_until("the listener has loaded", || is_ready(&cluster));
    cluster.kill(holder);
    assert!(is_ready(&cluster));
    cluster.kill(other);
    cluster.restart(other);
    cluster.wait_listening(other);
    wait_until("the node waits for its listener", || {
        let reason = cluster.http_get(other, "/readyz").body;
        reason.contains("loading its index")
    });
    wait_until("the node serves without it", || is_ready(&cluster));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow"]
async fn a_watch_misses_nothing_while_its_shard_is_moved_split_and_merged() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "3", "--replicas", "2"]);
    cluster.wait_healthy();
    let (head, tail) = (cluster.with_role(1, "head"), cluster.with_role(1, "tail"));
    let spare = 6 - head - tail;
    let writer = Port::of(&cluster, tail).await;
    let mut watches = Port::of(&cluster, head).await.watch(watch("n", 0)).await;
    let mut written = vec![writer.put("n", "").await];
    let is_done = Arc::new(AtomicBool::new(false));
    let is_stopped = Arc::clone(&is_done);
    let writing = tokio::spawn(async move {
        while !is_stopped.load(Ordering::Relaxed) {
            written.push(writer.put("n", "").await);
        }
        written.push(writer.put("n", "").await);
        written
    });

    let inside = cluster.run(&["chain", "split", "1", "--at", "etcd/default/k/m", "--yes"]);
    let why = "within `etcd/default/`, which etcd clients need in one shard";
    assert!(inside.stderr.contains(why), "{inside:?}");
    let change = |args: &[&str]| {
        let args = [&["chain"][..], args, &["--yes", "--wait-timeout", "60s"]].concat();
        cluster.run(&args).ended(0);
    };
    change(&["move", "1", &head.to_string(), &spare.to_string()]);
    // A shard that is being balanced cannot be split.
    cluster.run(&["controller", "pause", "placement"]).ended(0);
    change(&["split", "1", "--at", "etcd/default/"]);
    change(&["split", "2", "--at", "etcd/default0"]);
    // The namespace is on the left of one merge, and on the right of the other.
    change(&["merge", "2"]);
    change(&["merge", "1"]);

    is_done.store(true, Ordering::Relaxed);
    let written = writing.await.expect("every write succeeds");
    let last = *written.last().expect("a write");
    let events = watches.events_until(last).await;
    assert_eq!(Vec::from_iter(events.iter().map(revision_of)), written);
    let read = Port::of(&cluster, spare).await.ok(get("n")).await;
    assert_eq!(read.kvs[0].version, written.len() as i64);
}

#[tokio::test]
#[ignore = "slow"]
async fn history_and_leases_survive_a_restart_of_all_nodes_without_masters() {
    let mut cluster = Cluster::start(&["--masters", "1"]);
    cluster.wait_healthy();
    let port = Port::of(&cluster, 1).await;
    let seen = Seen::write(&port).await;
    cluster.kill_master(1);
    port.ok(grant(8, 2)).await;
    port.ok(put_leased("short", 8)).await;
    cluster.kill_all();
    for node in cluster.node_ids() {
        cluster.restart(node);
    }
    for node in cluster.node_ids() {
        let port = Port::of(&cluster, node).await;
        seen.assert_history(&port).await;
        assert_lease_lives(&port).await;
        assert!(assert_writable(&port).await > seen.last);
    }
    Port::of(&cluster, 2).await.wait_gone("short").await;
}
