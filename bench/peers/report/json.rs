//! The results as JSON, with every round and a description of the machine.

use std::process::Command;

use serde_json::{Value, json};

use super::results::{Metric, Results};
use super::{goals, loads};
use crate::args::Args;
use crate::systems::System;

pub(crate) fn all(results: &Results, args: &Args) -> Value {
    let loads = results.series().map(|series| {
        json!({"load": series.0, "system": series.1.name(), "runs": results.samples(series)})
    });
    let points = results.points.iter().map(|point| {
        let work = format!("{:?}", point.workload);
        json!({"work": work, "system": point.system.name(), "figures": point.sample})
    });
    let ycsb = loads::YCSB.map(|(workload, _)| {
        let name = workload.name();
        let against = |peer| results.ratio((name, System::Catena), (name, peer), Metric::Rate);
        json!({
            "load": name,
            "vs_etcd": against(System::Etcd),
            "vs_redis": against(System::Redis),
            "vs_valkey": against(System::Valkey),
        })
    });
    json!({
        "commit": command_output("git", &["rev-parse", "--short", "HEAD"]),
        "kernel": command_output("uname", &["-sr"]),
        "processor": processor(),
        "cores": std::thread::available_parallelism().map_or(0, usize::from),
        "memory_bytes": catena_platform::machine::memory_bytes(),
        "runs": args.runs,
        "seconds": args.seconds.as_secs_f64(),
        "keys": args.keys,
        "large_keys": args.large_keys,
        "large_memory_mib": args.large_memory_mib,
        "goals": goals::evaluate(results, args),
        "ycsb": ycsb,
        "loads": Vec::from_iter(loads),
        "points": Vec::from_iter(points),
    })
}

fn command_output(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn processor() -> Option<String> {
    let info = std::fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = info.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}
