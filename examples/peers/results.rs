//! The collected samples, formatted as Markdown tables and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::Command;

use catena_bench::Workload;
use serde_json::{Value, json};

use crate::BoxError;
use crate::load::Sample;
use crate::servers::System;

/// One point of a plot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    pub(crate) workload: Workload,
    pub(crate) system: System,
    pub(crate) sample: Sample,
}

/// The samples of all runs of all scenarios.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// Names in the order in which they were measured.
    names: Vec<&'static str>,
    runs: BTreeMap<(&'static str, System), Vec<Sample>>,
    pub(crate) points: Vec<Point>,
}

/// Returns the minimum, median and maximum of one metric.
fn spread(runs: &[Sample], of: impl Fn(&Sample) -> f64) -> [f64; 3] {
    sorted(runs.iter().map(of).collect())
}

fn sorted(mut all: Vec<f64>) -> [f64; 3] {
    all.sort_by(f64::total_cmp);
    match all.len() {
        0 => [0.0; 3],
        len => [all[0], all[len / 2], all[len - 1]],
    }
}

impl Results {
    /// Adds one run.
    pub(crate) fn add(&mut self, name: &'static str, system: System, sample: Sample) {
        if !self.names.contains(&name) {
            self.names.push(name);
        }
        self.runs.entry((name, system)).or_default().push(sample);
    }

    /// Returns the median of one metric, or 0 if the scenario was not run.
    pub(crate) fn median(
        &self,
        name: &'static str,
        system: System,
        of: impl Fn(&Sample) -> f64,
    ) -> f64 {
        let runs = self.runs.get(&(name, system));
        spread(runs.map_or(&[], Vec::as_slice), of)[1]
    }

    /// Formats a Markdown table of medians, with the minimum and maximum of the throughput.
    pub(crate) fn table(&self) -> String {
        let mut out = String::from(
            "| load | system | ops/s: median (min–max) | p50 µs | p99 µs | server CPU µs | client CPU µs | errors |\n|---|---|--:|--:|--:|--:|--:|--:|\n",
        );
        for name in &self.names {
            for ((_, system), runs) in self.runs.iter().filter(|((of, _), _)| of == name) {
                let [min, median, max] = spread(runs, |f| f.per_second);
                let of = |metric: fn(&Sample) -> f64| spread(runs, metric)[1];
                // Writing into a string does not fail.
                let _ = writeln!(
                    out,
                    "| {name} | {} | {median:.0} ({min:.0}–{max:.0}) | {:.0} | {:.0} | {:.1} | {:.1} | {} |",
                    system.name(),
                    of(|f| f.p50_us),
                    of(|f| f.p99_us),
                    of(|f| f.server_cpu_us),
                    of(|f| f.client_cpu_us),
                    runs.iter().map(|f| f.errors).sum::<u64>(),
                );
            }
        }
        out
    }

    /// Formats the ratios of Catena's metrics to the others' from the same run, which cancels
    /// noise.
    pub(crate) fn ratios(&self) -> String {
        let mut out = String::from(
            "| load | against | rate: median (min–max) | p50: median (min–max) | p99: median (min–max) |\n|---|---|--:|--:|--:|\n",
        );
        for name in &self.names {
            let Some(ours) = self.runs.get(&(*name, System::Catena)) else {
                continue;
            };
            for peer in [System::Etcd, System::Redis] {
                let Some(theirs) = self.runs.get(&(*name, peer)) else {
                    continue;
                };
                // A throughput ratio needs successful operations from one system, a latency
                // ratio from both.
                let cell = |of: fn(&Sample) -> f64, nonzero_min: usize| {
                    let pairs = ours.iter().zip(theirs).map(|(a, b)| (of(a), of(b)));
                    let ratios = pairs.filter(|(a, b)| {
                        usize::from(*a > 0.0) + usize::from(*b > 0.0) >= nonzero_min
                    });
                    let ratios: Vec<f64> = ratios.map(|(a, b)| a / b).collect();
                    if ratios.is_empty() {
                        return "–".to_owned();
                    }
                    let [min, median, max] = sorted(ratios);
                    format!("{median:.2} × ({min:.2}–{max:.2})")
                };
                let cells = [
                    cell(|f| f.per_second, 1),
                    cell(|f| f.p50_us, 2),
                    cell(|f| f.p99_us, 2),
                ];
                // Writing into a string does not fail.
                let _ = writeln!(out, "| {name} | {} | {} |", peer.name(), cells.join(" | "));
            }
        }
        out
    }

    /// Formats all samples as JSON, with a description of the machine and the commit.
    pub(crate) fn json(&self, count: usize) -> Result<String, BoxError> {
        let one = |f: &Sample| {
            json!({
                "per_second": f.per_second, "p50_us": f.p50_us, "p99_us": f.p99_us,
                "server_cpu_us": f.server_cpu_us, "client_cpu_us": f.client_cpu_us, "errors": f.errors,
            })
        };
        let loads: Vec<Value> = self
            .names
            .iter()
            .flat_map(|name| self.runs.iter().filter(move |((of, _), _)| of == name))
            .map(|((name, system), runs)| {
                let runs: Vec<Value> = runs.iter().map(one).collect();
                json!({"load": name, "system": system.name(), "runs": runs})
            })
            .collect();
        let points: Vec<Value> = self
            .points
            .iter()
            .map(|p| json!({"work": format!("{:?}", p.workload), "system": p.system.name(), "figures": one(&p.sample)}))
            .collect();
        let all = json!({
            "commit": command_output("git", &["rev-parse", "--short", "HEAD"]),
            "kernel": command_output("uname", &["-sr"]),
            "processor": processor(),
            "cores": std::thread::available_parallelism().map_or(0, usize::from),
            "runs": count, "loads": loads, "points": points,
        });
        Ok(serde_json::to_string_pretty(&all)? + "\n")
    }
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
