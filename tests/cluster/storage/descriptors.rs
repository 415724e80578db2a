//! A node with more tables than it may keep open.

use catena_client::Client;
use catena_testkit::wait_until;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::corruption::wait_applied;
use crate::harness::Cluster;

const APPLY_WAITS: &str = "cannot apply records; waiting for a file descriptor";
const FLUSH_FAILS: &str = "cannot flush the state";

fn limit_files(cluster: &Cluster, count: u64) {
    let limit = Rlimit {
        current: Some(count),
        ..getrlimit(Resource::Nofile)
    };
    let pid = Pid::from_raw(cluster.pid(1) as i32);
    prlimit(pid, Resource::Nofile, limit).expect("a lower limit");
}

fn open_tables(cluster: &Cluster) -> usize {
    let files = std::fs::read_dir(format!("/proc/{}/fd", cluster.pid(1))).expect("a process");
    let paths = files.flatten().flat_map(|file| file.path().read_link());
    paths
        .filter(|path| path.parent().is_some_and(|dir| dir.ends_with("state/lsm")))
        .count()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn tables_keep_their_share_of_descriptors_and_no_write_is_lost_without_any() {
    const FILES: u64 = 63;
    let mut cluster = Cluster::start(&[
        "--masters",
        "1",
        "--nodes",
        "1",
        "--memory-budget",
        "128MiB",
    ]);
    limit_files(&cluster, FILES);
    let connect = async |cluster: &Cluster| {
        let client = Client::builder(&cluster.ready().endpoints).connect().await;
        client.expect("connected")
    };
    let client = connect(&cluster).await;
    for no in 0..40 {
        client
            .put(format!("large/{no}"), vec![no; 1 << 20])
            .await
            .expect("written");
    }
    // Applying the end of a session reads its entries from a table. That needs no new descriptor if
    // the table happens to be among the open ones, and then only the next flush fails.
    let failures = |cluster: &Cluster| cluster.log(1).matches(FLUSH_FAILS).count();
    for attempt in 0.. {
        assert!(attempt < 8, "no attempt makes the apply thread wait");
        let other = connect(&cluster).await;
        other.put("before", "1").await.expect("written");
        tokio::task::block_in_place(|| wait_applied(&cluster));
        cluster
            .run(&["node", "compact", "1", "--timeout", "60s"])
            .ended(0);
        wait_until("few tables are open", || open_tables(&cluster) <= 3);

        let earlier_failures = failures(&cluster);
        limit_files(&cluster, 0);
        let (written, ()) = tokio::join!(client.put("during", "2"), other.close());
        written.expect("written");
        wait_until("the node lacks a descriptor", || {
            cluster.log(1).contains(APPLY_WAITS) || failures(&cluster) > earlier_failures
        });
        limit_files(&cluster, FILES);
        wait_until("the node accepts writes", || {
            cluster.run(&["put", "after", "3"]).status == 0
        });
        if cluster.log(1).contains(APPLY_WAITS) {
            break;
        }
    }
    for no in 0..40 {
        let row = client.get(format!("large/{no}")).await.expect("read");
        assert!(row.is_some_and(|row| row.value == vec![no; 1 << 20]));
    }
    cluster.stop_node(1);
    cluster.restart(1);
    wait_until("the node serves", || {
        cluster.run(&["get", "after"]).status == 0
    });
    assert_eq!(cluster.run(&["get", "during"]).ended(0).text().trim(), "2");
}
