//! What a thousand puts cost a node is counted, not timed: syncs, and writes to files and sockets. Many clients have to
//! share them, in one shard and over several.

use std::collections::BTreeMap;

use crate::harness::{Cluster, Process};

/// So many times what was measured: a slow machine makes other groups, not other costs.
const MARGIN: f64 = 4.0;

/// What a node has done since its start.
#[derive(Clone, Copy, Debug)]
struct Done {
    syncs: f64,
    writes: f64,
}

fn done(cluster: &Cluster, node: &Process) -> Done {
    let metrics = cluster.page(node.id, "/metrics");
    let syncs = metrics
        .lines()
        .find_map(|line| line.strip_prefix("catena_log_sync_seconds_count "));
    let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid)).expect("it runs");
    let io: BTreeMap<&str, &str> = io
        .lines()
        .filter_map(|line| line.split_once(": "))
        .collect();
    let number = |text: &str| text.parse::<f64>().expect("a number");
    Done {
        syncs: number(syncs.expect("it counts syncs")),
        writes: number(io["syscw"]),
    }
}

/// Puts of 64 clients; no node may have done more for a thousand of them than `most`.
#[track_caller]
fn costs_at_most(shards: &str, most: Done) {
    let cluster = Cluster::start(&["--shards", shards]);
    let nodes = &cluster.ready().nodes;
    let before: Vec<Done> = nodes.iter().map(|node| done(&cluster, node)).collect();
    let load = [
        "--workload",
        "put",
        "--spread",
        "--clients",
        "64",
        "--connections",
        "1",
    ];
    let length = ["--keys", "10000", "--seconds", "2"];
    let told = cluster.json(&[&["bench"], &load[..], &length].concat());
    // A first second is not counted, so each comes out a little dearer than it was.
    let thousands = told["ops"].as_f64().expect("a number") / 1000.0;
    assert!(thousands > 0.5, "{told}");
    for (node, before) in nodes.iter().zip(before) {
        let after = done(&cluster, node);
        for (what, used, most) in [
            ("syncs", after.syncs - before.syncs, most.syncs),
            ("writes", after.writes - before.writes, most.writes),
        ] {
            let each = used / thousands;
            assert!(
                each < MARGIN * most,
                "{each} {what}, {} at most",
                MARGIN * most
            );
        }
    }
}

#[test]
fn clients_of_one_shard_share_syncs_and_writes() {
    costs_at_most(
        "1",
        Done {
            syncs: 20.0,
            writes: 120.0,
        },
    );
}

#[test]
fn clients_of_many_shards_share_them_too() {
    costs_at_most(
        "16",
        Done {
            syncs: 105.0,
            writes: 520.0,
        },
    );
}

#[test]
fn bench_tells_what_separate_clients_and_an_idle_cluster_take() {
    let cluster = Cluster::start(&[]);
    let idle = cluster.json(&["bench", "--idle", "--seconds", "1"]);
    assert!(idle["server_cpu_percent"].is_number(), "{idle}");
    assert!(idle["server_memory_peak_mib"].as_u64() > Some(0), "{idle}");
    let own = cluster.json(&[
        "bench",
        "--own-connections",
        "--clients",
        "5",
        "--seconds",
        "2",
    ]);
    assert_eq!(own["connections_per_node"], 5, "{own}");
    assert!(own["ops"].as_u64() > Some(0), "{own}");
}
