//! The result of a live run, as text and JSON. [`super::report`] renders it as HTML.

use std::time::Duration;

use serde_json::{Value, json};

use super::testbed::Member;
use super::timeline::TimeSeries;
use super::verify::WorkloadResults;
use crate::check::report::Verdict;

/// A fault as it was executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultRecord {
    /// The kind's name, as in `--faults`.
    pub kind: String,
    /// A description of the fault and its victims.
    pub text: String,
    /// The start time, relative to the start of the run.
    pub from: Duration,
    /// The time at which the fault was healed.
    pub to: Option<Duration>,
    /// The reason why the fault was skipped, if it was.
    pub trouble: Option<String>,
}

/// The result of a check that runs after all faults are healed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalCheck {
    /// The guarantee that was checked. It identifies the check in the JSON output.
    pub promise: &'static str,
    /// True if the check passed.
    pub is_kept: bool,
    /// A description of what was observed.
    pub detail: String,
}

/// The result of a live run: its faults, statistics and check results.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The seed that repeats the run's random choices.
    pub seed: u64,
    /// The total duration, including checks.
    pub length: Duration,
    /// The time at which the last fault was healed.
    pub faults_until: Duration,
    /// True if the run was stopped early on request.
    pub is_cut_short: bool,
    /// Every process of the cluster.
    pub members: Vec<Member>,
    /// Operations and member states over time.
    pub record: TimeSeries,
    /// The faults, in order of their start.
    pub faults: Vec<FaultRecord>,
    /// The check result of each workload.
    pub standings: WorkloadResults,
    /// The checks that ran after all faults were healed.
    pub endings: Vec<FinalCheck>,
    /// Number of history segments.
    pub chapters: u64,
    /// The history files that are not linearizable or are undecided. The run keeps them for
    /// inspection.
    pub bad_histories: Vec<std::path::PathBuf>,
}

impl Summary {
    /// Returns the overall verdict: `Linearizable` only if every history and every final check
    /// passed.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let of = |verdict| {
            self.standings
                .values()
                .any(|standing| standing.verdict == verdict)
        };
        if of(Verdict::NotLinearizable) || self.endings.iter().any(|check| !check.is_kept) {
            Verdict::NotLinearizable
        } else if of(Verdict::Undecided) || self.standings.is_empty() {
            Verdict::Undecided
        } else {
            Verdict::Linearizable
        }
    }

    /// Returns the verdict as `good`, `bad` or `undecided`.
    #[must_use]
    pub fn result_name(&self) -> &'static str {
        match self.verdict() {
            Verdict::Linearizable => "good",
            Verdict::NotLinearizable => "bad",
            Verdict::Undecided => "undecided",
        }
    }

    /// Returns the number of executed faults of each kind.
    #[must_use]
    pub fn fault_counts(&self) -> std::collections::BTreeMap<&str, u64> {
        let mut counts = std::collections::BTreeMap::new();
        for fault in self.faults.iter().filter(|fault| fault.trouble.is_none()) {
            *counts.entry(fault.kind.as_str()).or_default() += 1;
        }
        counts
    }

    /// Formats the summary for a terminal: the verdict first, and any violations last.
    #[must_use]
    pub fn to_text(&self) -> String {
        let [reads, writes] = self.record.totals();
        let early = if self.is_cut_short {
            ", stopped early"
        } else {
            ""
        };
        let mut text = format!(
            "{}: seed {}, {:.0} s{early}\n\n",
            self.result_name(),
            self.seed,
            self.length.as_secs_f64()
        );
        for (name, stats) in [("reads", &reads), ("writes", &writes)] {
            let ms = |share| stats.latencies.quantile(share).unwrap_or(0.0) / 1e3;
            text += &format!(
                "  {name:<9} {} ok, {} failed, {} unknown; p50 {:.1} ms, p99 {:.1} ms\n",
                stats.ok,
                stats.failed,
                stats.unknown,
                ms(0.5),
                ms(0.99)
            );
        }
        let counts = self.fault_counts();
        let counts: Vec<String> = counts
            .iter()
            .map(|(kind, n)| format!("{n} {kind}"))
            .collect();
        let counts = if counts.is_empty() {
            "none".into()
        } else {
            counts.join(", ")
        };
        text += &format!("  faults    {counts}\n\n");
        let names = self.standings.keys().map(|workload| workload.name().len());
        let width = names.fold(9, usize::max);
        for (workload, result) in &self.standings {
            text += &format!(
                "  {:<width$} {}: {} operations on {} keys\n",
                workload.name(),
                result.verdict.name(),
                result.operations,
                result.keys
            );
        }
        for check in &self.endings {
            let mark = if check.is_kept { "ok    " } else { "FAILED" };
            text += &format!("  {mark}    {}: {}\n", check.promise, check.detail);
        }
        for shown in self.standings.values().flat_map(|result| &result.texts) {
            text += "\n";
            text += shown;
        }
        for path in &self.bad_histories {
            text += &format!("\nhistory kept: {}\n", path.display());
        }
        text
    }

    /// Returns the summary as one JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let [reads, writes] = self.record.totals();
        let stats = |stats: &super::timeline::OpStats| {
            json!({
                "ok": stats.ok, "failed": stats.failed, "unknown": stats.unknown,
                "p50_us": stats.latencies.quantile(0.5).map(f64::round),
                "p99_us": stats.latencies.quantile(0.99).map(f64::round),
            })
        };
        let standings = self.standings.iter().map(|(workload, result)| {
            let verdict = json!({
                "workload": workload.name(), "verdict": result.verdict.name(),
                "operations": result.operations, "keys": result.keys, "violations": result.texts,
            });
            verdict
        });
        let endings = self.endings.iter().map(|check| {
            json!({ "promise": check.promise, "kept": check.is_kept, "detail": check.detail })
        });
        let roles = self.record.roles.iter();
        let roles = roles.map(|(role, share)| json!({ "role": role, "percent": share.percent() }));
        json!({
            "result": self.result_name(),
            "seed": self.seed,
            "seconds": self.length.as_secs_f64().round(),
            "stopped_early": self.is_cut_short,
            "reads": stats(&reads),
            "writes": stats(&writes),
            "faults": self.fault_counts(),
            "verdicts": standings.collect::<Vec<_>>(),
            "endings": endings.collect::<Vec<_>>(),
            "availability": roles.collect::<Vec<_>>(),
            "bad_histories": self.bad_histories.iter().map(|path| path.display().to_string()).collect::<Vec<_>>(),
        })
    }
}
