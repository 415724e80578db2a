//! Changing the number of replicas while the cluster serves.

use catena_testkit::wait_until;
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::contents::Contents;
use crate::harness::load::Load;

/// Returns the copies and the floor of each chain.
fn copies(cluster: &Cluster) -> Value {
    let status = cluster.status().unwrap_or_default();
    let chains = status["chains"].as_array().into_iter().flatten();
    Value::from_iter(chains.map(|chain| json!([chain["copies"], chain["min_copies"]])))
}

#[test]
#[ignore = "slow"]
fn one_replica_becomes_three_five_and_three_and_outlives_the_first_node() {
    let flags = "--masters 1 --nodes 5 --replicas 1 --shards 2";
    let mut cluster = Cluster::start(&Vec::from_iter(flags.split(' ')));
    cluster.wait_healthy();
    let run = |cluster: &Cluster, line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    let contents = Contents::write(&cluster, "before/", 50);
    let load = Load::start(&cluster.ready().endpoints);
    let status = run(&cluster, "status").ended(0).text();
    assert!(status.contains("`catena chain replicas 3`"), "{status}");
    let refused = run(&cluster, "chain replicas 6").ended(1);
    assert!(refused.stderr.contains("start more nodes"), "{refused:?}");
    let planned = run(&cluster, "chain replicas 3 --dry-run").ended(0).text();
    assert!(planned.contains("would change: 1 -> 3"), "{planned}");
    assert_eq!(run(&cluster, "chain replicas").ended(0).text().trim(), "1");

    for (replicas, flag) in [(3, ""), (5, ""), (3, " --yes")] {
        if !flag.is_empty() {
            run(&cluster, "chain replicas 3").ended(2);
        }
        run(&cluster, &format!("chain replicas {replicas}{flag}")).ended(0);
        assert_eq!(copies(&cluster), json!([[replicas, 2], [replicas, 2]]));
        load.wait_progress(30);
    }
    cluster.kill(1);
    std::fs::remove_dir_all(&cluster.node(1).dir).expect("the directory is removed");
    load.wait_progress(30);
    wait_until("the chains are whole", || {
        copies(&cluster) == json!([[3, 2], [3, 2]])
    });
    assert!(load.finish() > 0);
    contents.check(&cluster);
}
