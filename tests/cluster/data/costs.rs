//! Per-node cost of a thousand puts, counted rather than timed: fsyncs, and writes to files and
//! sockets. Batching must amortize both across clients, within a shard and across shards. Also the
//! SDK's cost of one get.

use std::collections::BTreeMap;

use crate::harness::{Cluster, Process};

/// The allowed multiple of the measured cost, because batch sizes vary with the machine's speed.
const MARGIN: f64 = 4.0;

/// A node's I/O counters since it started.
#[derive(Clone, Copy, Debug)]
struct IoCounts {
    syncs: f64,
    writes: f64,
}

fn io_counts(cluster: &Cluster, node: &Process) -> IoCounts {
    let metrics = cluster.http_get(node.id, "/metrics").body;
    let syncs = metrics
        .lines()
        .find_map(|line| line.strip_prefix("catena_log_sync_seconds_count "));
    let io =
        std::fs::read_to_string(format!("/proc/{}/io", node.pid)).expect("the process is running");
    let io: BTreeMap<&str, &str> = io
        .lines()
        .filter_map(|line| line.split_once(": "))
        .collect();
    let number = |text: &str| text.parse::<f64>().expect("a number");
    IoCounts {
        syncs: number(syncs.expect("the fsync count is exported")),
        writes: number(io["syscw"]),
    }
}

/// Runs puts from 64 clients, and asserts that no node's cost per thousand reaches `MARGIN` times
/// `baseline`.
#[track_caller]
fn assert_cost(shards: &str, baseline: IoCounts) {
    let cluster = Cluster::start(&["--shards", shards]);
    let nodes = &cluster.ready().nodes;
    let before: Vec<IoCounts> = nodes.iter().map(|node| io_counts(&cluster, node)).collect();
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
    let report = cluster.json(&[&["bench"], &load[..], &length].concat());
    // `bench` does not count the puts of its first second, so the cost is slightly overestimated.
    let thousands = report["ops"].as_f64().expect("a number") / 1000.0;
    assert!(thousands > 0.5, "{report}");
    for (node, before) in nodes.iter().zip(before) {
        let after = io_counts(&cluster, node);
        for (what, used, baseline) in [
            ("syncs", after.syncs - before.syncs, baseline.syncs),
            ("writes", after.writes - before.writes, baseline.writes),
        ] {
            let each = used / thousands;
            assert!(
                each < MARGIN * baseline,
                "{each} {what} per thousand puts; the limit is {}",
                MARGIN * baseline
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn clients_of_one_shard_share_syncs_and_writes() {
    assert_cost(
        "1",
        IoCounts {
            syncs: 20.0,
            writes: 120.0,
        },
    );
}

#[test]
#[ignore = "slow"]
fn clients_of_many_shards_share_syncs_and_writes() {
    assert_cost(
        "16",
        IoCounts {
            syncs: 105.0,
            writes: 520.0,
        },
    );
}

/// A pipe over HTTP/2 takes three tasks, and allocates several more times for each frame.
#[test]
fn a_quiet_client_has_one_task_for_all_its_pipes_and_a_lone_get_allocates_little() {
    const GETS: u64 = 600;
    let cluster = Cluster::start(&[]);
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    let endpoints = vec![cluster.node(1).addr.clone()];
    let client = runtime.block_on(catena_client::Client::connect(
        endpoints,
        Default::default(),
    ));
    let (client, tasks) = (
        client.expect("connected"),
        runtime.metrics().num_alive_tasks(),
    );
    runtime.block_on(client.put("key", "value")).expect("a put");
    let gets = || {
        runtime.block_on(async {
            for _ in 0..GETS {
                assert!(client.get("key").await.expect("a get").is_some());
            }
        });
    };
    // This visits every member.
    gets();
    let each = allocation_counter::measure(gets).count_total / GETS;
    let added = runtime.metrics().num_alive_tasks().saturating_sub(tasks);
    assert!(each <= 2 && added == 0, "{each} allocations, {added} tasks");
}

#[test]
#[ignore = "slow"]
fn bench_measures_an_idle_cluster_and_separate_connections() {
    let cluster = Cluster::start(&[]);
    let idle = cluster.json(&["bench", "--idle", "--seconds", "1"]);
    assert!(idle["server_cpu_percent"].is_number(), "{idle}");
    assert!(idle["server_memory_peak_mib"].as_u64() > Some(0), "{idle}");
    let own = cluster.json(&[
        "bench",
        "--own-connections",
        "--timeline",
        "--clients",
        "5",
        "--seconds",
        "2",
    ]);
    assert_eq!(own["connections_per_node"], 5, "{own}");
    assert!(own["ops"].as_u64() > Some(0), "{own}");
    let timeline: Vec<u64> = serde_json::from_value(own["timeline"].clone()).expect("counts");
    assert_eq!(timeline.len(), 2, "{own}");
    let counted = timeline.iter().sum();
    assert!(counted > 0 && Some(counted) <= own["ops"].as_u64(), "{own}");
}
