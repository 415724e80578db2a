//! Detection and eviction of a member with a slow disk.

use std::time::{Duration, Instant};

use catena_jepsen::live::disks::{DiskFault, FaultyDisk};
use catena_testkit::wait_until;

use crate::disks::can_mount;
use crate::disks::nodes::on_a_faulty_disk;
use crate::harness::Cluster;
use crate::harness::load::Load;

/// The delay added to each disk operation.
const DISK_DELAY: Duration = Duration::from_millis(300);

#[test]
#[ignore = "slow"]
fn a_member_with_a_slow_disk_is_reported_and_evicted_until_it_recovers() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start_with_masters(&[]);
    let id = cluster.with_role(1, "middle");
    let disk = on_a_faulty_disk(&mut cluster, id, 11);
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(20);
    let alarms = |cluster: &Cluster| {
        let status = cluster.status().unwrap_or_default();
        status["alarms"].to_string()
    };
    let slower = "is slower than its peers";
    disk.set(DiskFault::Slow(DISK_DELAY));
    let began = Instant::now();
    let message = format!("node {id} {slower}");
    wait_until("`status` names the slow node", || {
        alarms(&cluster).contains(&message)
    });
    println!("named after {:?}", began.elapsed());
    let why = cluster.run(&["why", &format!("node/{id}")]).ended(0).text();
    assert!(
        why.contains(&message) && why.contains("catena node drain"),
        "{why}"
    );
    let all = alarms(&cluster);
    assert_eq!(
        all.matches(slower).count(),
        1,
        "no other node may be reported as slow: {all}"
    );
    wait_until("the node is evicted", || {
        cluster
            .run(&["events"])
            .text()
            .contains(&format!("SLOW_MEMBER: {message}"))
    });
    disk.heal();
    wait_until("the alarm clears", || !alarms(&cluster).contains(slower));
    cluster.wait_healthy();
    assert!(load.finish() > 0);
    drop(disk);
}

#[test]
#[ignore = "slow"]
fn a_config_that_takes_long_to_store_does_not_end_the_subscription() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "1"]);
    let id = 2;
    cluster.kill(id);
    // With an empty directory, the node takes its first config from the snapshot store. Storing it
    // outlasts the second for which the node waits for that store.
    let dir = cluster.node(id).dir.join("config");
    let disk = FaultyDisk::mount(&dir, 1).expect("mounted");
    disk.set(DiskFault::Slow(Duration::from_millis(900)));
    let logged = cluster.log(id).len();
    cluster.restart(id);
    wait_until("the node stores a config", || {
        dir.read_dir().expect("a directory").next().is_some()
    });
    cluster
        .run(&["chain", "split", "1", "--at", "m", "--yes"])
        .ended(0);
    wait_until("the node has the newer config", || {
        cluster.log(id)[logged..].matches("config accepted").count() >= 2
    });
    cluster.kill(id);
    let log = &cluster.log(id)[logged..];
    assert!(!log.contains("a push was missed"), "{log}");
}
