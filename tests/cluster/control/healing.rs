//! Members that go silent or run out of file descriptors. `bench/run heal` measures the times.

use catena_client::Client;
use catena_testkit::wait_until;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use crate::harness::load::Load;
use crate::harness::{Cluster, signal};

#[test]
fn writes_resume_while_the_host_of_the_head_and_the_leader_stays_silent() {
    let cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let (head, leader) = (cluster.with_role(1, "head"), cluster.leader());
    let load = Load::start_with_long_timeout(&cluster.ready().endpoints);
    load.wait_progress(20);
    let host = [cluster.pid(head), cluster.master(leader).pid];
    host.into_iter().for_each(|pid| signal(pid, Signal::STOP));
    load.wait_progress(200);
    host.into_iter().for_each(|pid| signal(pid, Signal::CONT));
    cluster.wait_healthy();
    load.finish_without_unknown();
}

#[test]
#[ignore = "slow"]
fn a_head_that_stops_with_the_leader_hands_over_to_the_next_one() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let (head, leader) = (cluster.with_role(1, "head"), cluster.leader());
    let load = Load::start_with_long_timeout(&cluster.ready().endpoints);
    load.wait_progress(20);
    signal(cluster.master(leader).pid, Signal::TERM);
    cluster.stop_node(head);
    let log = cluster.log(head);
    assert!(log.contains("handover complete"), "{log}");
    load.wait_progress(20);
    load.finish_without_unknown();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_without_a_free_file_descriptor_flushes_when_it_has_one_again() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let client = Client::builder(&cluster.ready().endpoints).connect().await;
    let client = client.expect("connected");
    client.put("before", "1").await.expect("written");
    let pid = Pid::from_raw(cluster.pid(1) as i32);
    let none = Rlimit {
        current: Some(0),
        ..getrlimit(Resource::Nofile)
    };
    let usual = prlimit(pid, Resource::Nofile, none).expect("a lower limit");
    client.put("during", "2").await.expect("written");
    cluster.wait_logged(1, "no file descriptor is free: writes are refused");
    cluster.wait_logged(1, "raise the limit on open files");
    assert!(!cluster.log(1).contains("disk is full"));
    prlimit(pid, Resource::Nofile, usual).expect("the usual limit");
    wait_until("the node accepts writes", || {
        cluster.run(&["put", "after", "3"]).status == 0
    });
    assert_eq!(cluster.run(&["get", "during"]).ended(0).text().trim(), "2");
    assert!(!cluster.log(1).contains("exiting"), "{}", cluster.log(1));
}
