//! What was measured, as a table for people and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::Command;

use serde_json::{Value, json};

use crate::Failed;
use crate::load::{Figures, Work};
use crate::servers::System;

/// One point of a plot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    pub(crate) work: Work,
    pub(crate) system: System,
    pub(crate) figures: Figures,
}

/// Every run of every load.
#[derive(Debug, Default)]
pub(crate) struct Results {
    /// Names in the order in which they were measured.
    names: Vec<&'static str>,
    runs: BTreeMap<(&'static str, System), Vec<Figures>>,
    pub(crate) points: Vec<Point>,
}

/// Minimum, median and maximum.
fn spread(runs: &[Figures], of: impl Fn(&Figures) -> f64) -> [f64; 3] {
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
    pub(crate) fn add(&mut self, name: &'static str, system: System, figures: Figures) {
        if !self.names.contains(&name) {
            self.names.push(name);
        }
        self.runs.entry((name, system)).or_default().push(figures);
    }

    /// The median of one figure; 0 where nothing was measured.
    pub(crate) fn median(
        &self,
        name: &'static str,
        system: System,
        of: impl Fn(&Figures) -> f64,
    ) -> f64 {
        let runs = self.runs.get(&(name, system));
        spread(runs.map_or(&[], Vec::as_slice), of)[1]
    }

    /// A table in Markdown: each figure as its median, rates also with minimum and maximum.
    pub(crate) fn table(&self) -> String {
        let mut out = String::from(
            "| load | system | a second: median (min–max) | p50 µs | p99 µs | server CPU µs | client CPU µs | errors |\n|---|---|--:|--:|--:|--:|--:|--:|\n",
        );
        for name in &self.names {
            for ((_, system), runs) in self.runs.iter().filter(|((of, _), _)| of == name) {
                let [least, median, most] = spread(runs, |f| f.per_second);
                let of = |figure: fn(&Figures) -> f64| spread(runs, figure)[1];
                // Writing into a string does not fail.
                let _ = writeln!(
                    out,
                    "| {name} | {} | {median:.0} ({least:.0}–{most:.0}) | {:.0} | {:.0} | {:.1} | {:.1} | {} |",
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

    /// Catena's figures divided by the others' of the same run: what disturbed one has disturbed both.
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
                // A round in which nobody answered says nothing about rates, and one in which one did not, nothing about latencies.
                let cell = |of: fn(&Figures) -> f64, least: usize| {
                    let pairs = ours.iter().zip(theirs).map(|(a, b)| (of(a), of(b)));
                    let told = pairs
                        .filter(|(a, b)| usize::from(*a > 0.0) + usize::from(*b > 0.0) >= least);
                    let told: Vec<f64> = told.map(|(a, b)| a / b).collect();
                    if told.is_empty() {
                        return "–".to_owned();
                    }
                    let [least, median, most] = sorted(told);
                    format!("{median:.2} × ({least:.2}–{most:.2})")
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

    /// Everything, with the machine and the commit.
    pub(crate) fn json(&self, count: usize) -> Result<String, Failed> {
        let one = |f: &Figures| {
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
            .map(|p| json!({"work": format!("{:?}", p.work), "system": p.system.name(), "figures": one(&p.figures)}))
            .collect();
        let all = json!({
            "commit": said("git", &["rev-parse", "--short", "HEAD"]),
            "kernel": said("uname", &["-sr"]),
            "processor": processor(),
            "cores": std::thread::available_parallelism().map_or(0, usize::from),
            "runs": count, "loads": loads, "points": points,
        });
        Ok(serde_json::to_string_pretty(&all)? + "\n")
    }
}

fn said(program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new(program).args(arguments).output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn processor() -> Option<String> {
    let info = std::fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = info.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}
