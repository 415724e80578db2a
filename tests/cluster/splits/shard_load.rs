//! The size and load of shards, from the nodes to the leader, the command line and the metrics.

use catena_client::{Connector, ProcessStatus, ScanRange};
use catena_proto::ids::ShardId;
use catena_proto::wire::ShardUsage;
use catena_testkit::{WAIT_TIMEOUT, wait_until};
use serde_json::Value;

use crate::cluster::storage::compaction::with_client;
use crate::harness::Cluster;

/// The size of each row that `fill` writes: its key, its value, and 24 bytes.
const ROW_BYTES: u64 = 1000;

fn fill(cluster: &Cluster, keys: u64) {
    with_client(cluster, async |client| {
        let puts = (0..keys).map(|no| client.put(format!("k/{no:04}"), vec![7; 970]));
        futures::future::try_join_all(puts).await.expect("written");
    });
}

/// Returns the usage of each shard that `chain list` has one for.
fn listed(cluster: &Cluster) -> Vec<ShardUsage> {
    let usage = |chain: &Value| {
        Some(ShardUsage {
            bytes: chain["bytes"].as_u64()?,
            writes_per_s: chain["writes_per_s"].as_u64()?,
            reads_per_s: chain["reads_per_s"].as_u64()?,
        })
    };
    let list = cluster.run(&["chain", "list", "--output", "json"]);
    list.ended(0).lines().iter().filter_map(usage).collect()
}

/// Returns the same from the reports that the leader has received.
fn reported(cluster: &Cluster) -> Vec<ShardUsage> {
    let status = catena_client::status_at(&cluster.master(1).addr, WAIT_TIMEOUT);
    match with_client(cluster, async |_| status.await) {
        Ok(ProcessStatus::Master(master)) => master
            .chains
            .iter()
            .filter_map(|chain| chain.usage)
            .collect(),
        other => panic!("not a master's status: {other:?}"),
    }
}

fn idle(rows: u64) -> ShardUsage {
    ShardUsage {
        bytes: rows * ROW_BYTES,
        ..ShardUsage::default()
    }
}

#[test]
#[ignore = "slow"]
fn sizes_and_rates_reach_the_leader_and_the_command_line_and_follow_deletes() {
    let cluster = Cluster::start(&["--masters", "1", "--split-keys", "k/0100"]);
    fill(&cluster, 300);
    for usage in [listed, reported] {
        wait_until("one shard has writes, and the other reads", || {
            cluster.run(&["put", "k/0000", &"v".repeat(970)]).ended(0);
            cluster.run(&["get", "k/0200"]).ended(0);
            matches!(usage(&cluster)[..], [first, second]
                if first.writes_per_s > 0 && first.reads_per_s == 0 && second.reads_per_s > 0)
        });
    }
    let (node, connector) = (&cluster.node(1).addr, Connector::default());
    with_client(&cluster, async |client| {
        let sample = |shard| {
            connector.sample_shard_at(node, client.cluster(), ShardId::new(shard), WAIT_TIMEOUT)
        };
        wait_until("node 1 has applied its log", || {
            let applied = cluster.gauge(1, "catena_replica_size_bytes{shard=\"2\"}");
            applied == (200 * ROW_BYTES) as f64
        });
        let (_, profile) = sample(2).await.expect("a profile");
        assert!(profile.exact && profile.median().is_some_and(|key| key == "k/0200"));
        assert_eq!(sample(3).await.expect_err("no shard").code(), "not_found");
        let deleted = client.delete_range(ScanRange::prefix("k/02")).await;
        assert_eq!(deleted, Ok(100));
    });
    // The nodes' own probes go on, and must not count.
    for usage in [listed, reported] {
        wait_until("both shards are idle", || usage(&cluster) == [idle(100); 2]);
    }
    let table = cluster.run(&["status"]).ended(0).text();
    assert!(
        table.contains("WRITES/S") && table.contains("97.7 KiB"),
        "{table}"
    );
    let head = cluster.with_role(1, "head");
    assert!(cluster.gauge(head, "catena_replica_writes_total{shard=\"1\"}") > 100.0);
}

#[test]
#[ignore = "slow"]
fn neither_half_of_a_split_ever_shows_the_size_of_its_parent() {
    let cluster = Cluster::start(&["--masters", "1"]);
    fill(&cluster, 300);
    let sizes = |all: Vec<ShardUsage>| -> Vec<_> {
        all.iter().map(|usage| usage.bytes / ROW_BYTES).collect()
    };
    wait_until("the shard is measured", || {
        sizes(reported(&cluster)) == [300]
    });
    let split = ["chain", "split", "1", "--at", "k/0100", "--yes"];
    cluster.run(&split).ended(0);
    wait_until("both halves are measured", || {
        let seen = [listed, reported].map(|usage| sizes(usage(&cluster)));
        assert!(
            seen.iter().flatten().all(|rows| [100, 200].contains(rows)),
            "{seen:?}"
        );
        seen == [[100, 200]; 2]
    });
}
