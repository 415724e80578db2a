//! Identity checks: a second process on a data directory, another cluster's node on a directory or
//! at an address, and a wiped directory. Each is refused with a specific error, and no data
//! changes.

use catena_testkit::wait_until;

use crate::harness::contents::Contents;
use crate::harness::{Cluster, finish};

/// The number of test keys.
const KEYS: usize = 100;

#[test]
#[ignore = "slow"]
fn a_second_process_on_a_directory_exits_with_status_5_and_the_first_keeps_serving() {
    let cluster = Cluster::start(&["--engine", "memory"]);
    let second = finish(&mut cluster.restart_command(2), b"").ended(5);
    assert!(
        second
            .stderr
            .contains("or a copy of it, is in use by another process"),
        "{second:?}"
    );
    cluster.json(&["put", "k", "v"]);
    assert_eq!(cluster.json(&["get", "k"])["value"], "v");
}

#[test]
fn a_directory_of_another_cluster_or_node_is_refused_with_status_3_and_unchanged() {
    let mut cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "mine/", KEYS);
    cluster.kill(2);
    let foreign = "00000000000040008000000000000001";
    for changes in [("--cluster-id", foreign), ("--node-id", "9")] {
        let refused = finish(&mut cluster.changed_command(2, &[changes]), b"").ended(3);
        let owner = format!(
            "belongs to node 2 of cluster {}",
            cluster.ready().cluster_id
        );
        assert!(refused.stderr.contains(&owner), "{changes:?}: {refused:?}");
    }
    cluster.restart(2);
    cluster.wait_healthy();
    contents.check(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_node_of_another_cluster_that_connects_is_refused_and_both_keep_their_data() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let (mut ours, mut theirs) = (Cluster::start(&[]), Cluster::start(&[]));
    let (our_data, their_data) = (
        Contents::write(&ours, "same/", KEYS),
        Contents::write(&theirs, "same/", 2 * KEYS),
    );
    // Our node 2 takes the address of their node 2, whose peers keep connecting to it.
    ours.kill(2);
    theirs.kill(2);
    let addr = theirs.node(2).addr.clone();
    ours.restart_changed(2, &[("--listen", &addr), ("--advertise", &addr)]);
    ours.wait_logged(2, "peer stream refused");
    ours.wait_logged(
        2,
        &format!("the request is for {}", theirs.ready().cluster_id),
    );
    wait_until("one of their nodes logs the refusal", || {
        let message = format!("this is cluster {}", ours.ready().cluster_id);
        [1, 3].iter().any(|id| theirs.log(*id).contains(&message))
    });
    ours.kill(2);
    for cluster in [&mut ours, &mut theirs] {
        cluster.restart(2);
        cluster.wait_healthy();
    }
    our_data.check(&ours);
    their_data.check(&theirs);
}

#[test]
#[ignore = "slow"]
fn a_wiped_directory_counts_as_a_new_disk_and_never_serves() {
    let mut cluster = Cluster::start(&[]);
    let contents = Contents::write(&cluster, "kept/", KEYS);
    // Wipe the tail: if it served reads, every key would appear to be missing.
    let tail = cluster.with_role(1, "tail");
    let disk = cluster
        .node_status(tail)
        .expect("the status request succeeds")
        .disk_id;
    cluster.kill(tail);
    let dir = cluster.node(tail).dir.clone();
    let aside = dir.with_extension("aside");
    std::fs::rename(&dir, &aside).expect("the directory is moved away");
    cluster.restart(tail);
    cluster.wait_chain_reason("add the node to the chain again");

    let status = cluster
        .node_status(tail)
        .expect("the status request succeeds");
    assert_ne!(status.disk_id, disk);
    assert!(
        status
            .replicas
            .iter()
            .all(|replica| !replica.serving_reads && !replica.in_sync),
        "{status:?}"
    );
    assert_eq!(cluster.http_get(tail, "/readyz").status, 503);
    assert_eq!(cluster.http_get(tail, "/livez").status, 200);
    for from in [cluster.node(tail).addr.clone(), cluster.endpoints()] {
        let read = cluster.run(&[
            "get",
            "kept/000001",
            "--timeout",
            "2s",
            "--endpoints",
            &from,
        ]);
        assert!([0, 5].contains(&read.status), "{read:?}");
        let write = cluster.run(&["put", "other", "x", "--timeout", "2s", "--endpoints", &from]);
        assert!([5, 6].contains(&write.status), "{write:?}");
    }

    // With the original directory back, all data is served again.
    cluster.kill(tail);
    std::fs::remove_dir_all(&dir).expect("the new directory is removed");
    std::fs::rename(&aside, &dir).expect("the directory is moved back");
    cluster.restart(tail);
    cluster.wait_healthy();
    contents.check(&cluster);
}
