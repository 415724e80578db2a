//! Consistent scans and exports while a cluster is upgraded from catena 0.3.

use std::process::Command;

use catena_proto::wire;
use catena_testkit::wait_until;
use tokio::runtime::Runtime;

use crate::harness::{Cluster, previous_release};

const OLD_NODE: &str = "runs a release without consistent scans";
const OLD_LEVEL: &str = "needs protocol level 4";

/// Checks that no command returns several shards as one snapshot, and that each names `cause`.
#[track_caller]
fn check_refused(cluster: &Cluster, cause: &str) {
    for command in [&["scan", "--snapshot"][..], &["export", "-"]] {
        let refused = cluster.run(command).ended(1);
        assert!(refused.stderr.contains(cause), "{refused:?}");
        assert!(!refused.text().contains("value"), "{refused:?}");
    }
    let exported = cluster.run(&["export", "-", "--per-shard"]).ended(0);
    assert_eq!(exported.text().matches(r#""value":"#).count(), 2);
}

fn upgrade(cluster: &mut Cluster, node: u64) {
    cluster.kill(node);
    cluster.upgrade(node);
    cluster.wait_listening(node);
    cluster.wait_healthy();
}

#[test]
#[ignore = "needs a build of catena 0.3: run `.ci/run upgrade`"]
fn release_0_3_gets_no_snapshot_of_several_shards_until_its_upgrade_ends() {
    let older = previous_release::binary_of("0.3");
    let flags = "--masters 1 --nodes 2 --replicas 1 --split-keys m";
    let flags = Vec::from_iter(flags.split(' '));
    let mut cluster = Cluster::start_with_program(Command::new(older), &flags);
    cluster.wait_healthy();
    let [first, second] = [1, 2].map(|shard| cluster.with_role(shard, "solo"));
    for key in ["a", "z"] {
        cluster.run(&["put", key, "value"]).ended(0);
    }
    check_refused(&cluster, OLD_NODE);

    cluster.kill_master(1);
    cluster.upgrade_master(1);
    cluster.leader();
    upgrade(&mut cluster, first);
    check_refused(&cluster, OLD_LEVEL);
    let scan = |prefix| cluster.run(&["scan", "--snapshot", "--keys-only", "--prefix", prefix]);
    assert_eq!(scan("a").ended(0).text(), "a\n");
    assert!(scan("z").ended(1).stderr.contains(OLD_NODE));

    // The upgraded node needs the old one for its shard.
    let request = wire::ScanRequest {
        start_key: "z".into(),
        consistent: true,
        ..Default::default()
    };
    let relayed = Runtime::new().expect("a runtime").block_on(async {
        let mut kv = cluster.kv(first).await;
        kv.scan(request).await?.into_inner().message().await
    });
    let refusal = relayed.expect_err("the old node holds no snapshot");
    assert!(refusal.message().contains(OLD_NODE), "{refusal}");

    upgrade(&mut cluster, second);
    wait_until("one snapshot covers both shards", || {
        cluster.run(&["scan", "--snapshot", "--keys-only"]).text() == "a\nz\n"
    });
}
