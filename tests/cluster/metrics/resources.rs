//! The metrics of the engine, the cache and the process agree with what the test did and with what
//! the kernel reports.

use std::net::TcpStream;
use std::time::SystemTime;

use catena_proto::wire::kv_client::KvClient;
use catena_proto::wire::{GetRequest, Stale};
use catena_testkit::wait_until;

use super::Samples;
use super::requests::channel;
use crate::cluster::storage::compaction::{KEYS, VALUE_BYTES, fill, wait_applied, with_client};
use crate::harness::Cluster;
use crate::harness::nodes::memory_kib;

/// Reads `key` three times: on a pipe, and with a linearizable and a stale unary call. Returns the
/// increase of the cache's hits and misses.
fn read_three_times(cluster: &Cluster, key: &'static str) -> [f64; 2] {
    let node = cluster.node(1);
    let before = Samples::of(node);
    with_client(cluster, async |client| {
        client.get(key).await.expect("read").expect("present");
        let mut kv = KvClient::new(channel(node));
        for stale in [None, Some(Stale::default())] {
            let (header, key) = (None, key.into());
            let read = kv.get(GetRequest { header, key, stale }).await;
            read.expect("read");
        }
    });
    let after = Samples::of(node);
    ["catena_cache_hits_total", "catena_cache_misses_total"]
        .map(|name| after.get(name) - before.get(name))
}

#[test]
fn flushes_compactions_and_cache_hits_are_counted() {
    let cluster = Cluster::start(&["--nodes", "1"]);
    let node = cluster.node(1);
    fill(&cluster, &["a/"]);
    cluster.run(&["put", "small", "1"]).ended(0);
    wait_applied(&cluster, 1);
    let filled = (KEYS * VALUE_BYTES) as f64;
    let before = Samples::of(node);
    let stored = before.get("catena_memtable_bytes") + before.get("catena_state_bytes");
    assert!((filled..1.5 * filled).contains(&stored), "{stored}");

    cluster.json(&["node", "compact", "1"]);
    let after = Samples::of(node);
    let increase = |name| after.get(name) - before.get(name);
    assert!(after.get("catena_memtable_bytes") < filled / 10.0);
    assert_eq!(after.get("catena_state_sorted_runs"), 1.0);
    assert!(after.get("catena_memtable_flushes_total") >= 1.0);
    assert_eq!(increase("catena_compactions_total"), 1.0);
    let written = increase("catena_compaction_written_bytes_total");
    assert!((filled..1.1 * filled).contains(&written), "{written}");
    assert!(increase("catena_compaction_seconds_total") > 0.0);
    assert_eq!(after.get("catena_write_stall_seconds_total"), 0.0);
    let stages = [
        ("driver", "driver"),
        ("log", "log"),
        ("apply", "apply"),
        ("flush", "apply"),
        ("compaction", "compaction"),
    ];
    let stages = stages.map(|(stage, thread)| {
        let labels = format!("stage={stage:?},thread={thread:?}");
        after.get(&format!("catena_stage_cpu_seconds_total{{{labels}}}"))
    });
    assert!(stages.iter().all(|seconds| *seconds > 0.0), "{stages:?}");
    // The kernel rounds both parts of the process's time down to a tick.
    assert!(stages.iter().sum::<f64>() <= cpu_seconds(node.pid) + 0.02);
    assert_eq!(after.get("catena_workers"), 4.0, "as the harness has set");

    // The large values have left the memtable, and only a read adds one to the row cache.
    assert_eq!(read_three_times(&cluster, "small"), [3.0, 0.0]);
    assert_eq!(read_three_times(&cluster, "a/1"), [2.0, 1.0]);
}

fn unix_seconds() -> f64 {
    let since = SystemTime::UNIX_EPOCH.elapsed();
    since.expect("a time after 1970").as_secs_f64()
}

/// Returns the CPU time of a process in seconds.
fn cpu_seconds(pid: u32) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("a process");
    let times = stat.split(' ').skip(13).take(2);
    let ticks: f64 = times
        .map(|ticks| ticks.parse::<f64>().expect("ticks"))
        .sum();
    ticks / 100.0
}

#[test]
fn nodes_and_masters_report_their_process_and_build() {
    let began = unix_seconds();
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let started = began - 2.0..unix_seconds() + 1.0;
    let build = cluster.json(&["version"]);
    let (version, profile) = (&build["version"], &build["profile"]);
    let build = format!("catena_build_info{{version={version},profile={profile}}}");
    let files_max = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    for process in [cluster.node(1), cluster.master(1)] {
        let pid = process.pid;
        let (cpu_before, samples) = (cpu_seconds(pid), Samples::of(process));
        let cpu = samples.get("process_cpu_seconds_total");
        let cpu_bounds = cpu_before - 0.001..cpu_seconds(pid) + 0.001;
        assert!(cpu_bounds.contains(&cpu), "{cpu} {cpu_bounds:?}");
        assert_eq!(samples.get(&build), 1.0);
        assert!(started.contains(&samples.get("process_start_time_seconds")));
        for (name, field, unit) in [
            ("process_resident_memory_bytes", "VmRSS", 1024.0),
            ("process_virtual_memory_bytes", "VmSize", 1024.0),
            ("process_threads", "Threads", 1.0),
        ] {
            wait_until(&format!("{name} is within 5% of {field}"), || {
                let actual = memory_kib(pid, field) as f64 * unit;
                (Samples::of(process).get(name) / actual - 1.0).abs() < 0.05
            });
        }
        let limit = Some(samples.get("process_max_fds") as u64);
        assert!([files_max.current, files_max.maximum].contains(&limit));

        let connect = |_| TcpStream::connect(&process.addr).expect("connected");
        let _connections: Vec<TcpStream> = (0..20).map(connect).collect();
        wait_until("the number of descriptors is right", || {
            let listed = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("a process");
            // The scrape adds its connection, and the descriptor that lists the others.
            let actual = listed.count() as f64 + 2.0;
            actual > 20.0 && Samples::of(process).get("process_open_fds") == actual
        });
    }
}
