//! A disk that is slow, and a cluster that says whose it is.

use std::time::{Duration, Instant};

use catena_jepsen::live::disks::DiskFault;

use crate::can_mount;
use crate::harness::load::Load;
use crate::harness::{Cluster, wait_until};
use crate::nodes::on_a_faulty_disk;

/// What each operation of the disk takes longer.
const SLOW: Duration = Duration::from_millis(100);

#[test]
fn a_member_whose_disk_is_slow_is_named_by_status_until_it_is_well() {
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
    disk.set(DiskFault::Slow(SLOW));
    let began = Instant::now();
    let words = format!("node {id} {slower}");
    wait_until("`status` names it", || alarms(&cluster).contains(&words));
    println!("named after {:?}", began.elapsed());
    let why = cluster.run(&["why", &format!("node/{id}")]).ended(0).text();
    assert!(
        why.contains(&words) && why.contains("catena node drain"),
        "{why}"
    );
    let all = alarms(&cluster);
    assert_eq!(
        all.matches(slower).count(),
        1,
        "nobody else is blamed: {all}"
    );
    disk.heal();
    wait_until("nobody is slow any more", || {
        !alarms(&cluster).contains(slower)
    });
    assert!(load.finish() > 0);
    drop(disk);
}
