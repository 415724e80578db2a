//! What came of a run, for people and for programs; [`super::report`] draws it.

use std::time::Duration;

use serde_json::{Value, json};

use super::testbed::Member;
use super::timeline::TimeSeries;
use super::verify::WorkloadResults;
use crate::check::report::Verdict;

#[doc(hidden)]
pub use crate::compat::harness::summary::*;

/// A fault that was carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultRecord {
    /// Its name on the command line.
    pub kind: String,
    /// What it did, to whom.
    pub text: String,
    /// When it began, from the start of the run.
    pub from: Duration,
    /// When it was healed.
    pub to: Option<Duration>,
    /// Why it could not be carried out, if it could not.
    pub trouble: Option<String>,
}

/// Something that has to hold once everything is healed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinalCheck {
    /// What was promised.
    pub promise: &'static str,
    /// Whether it holds.
    pub is_kept: bool,
    /// What was seen.
    pub detail: String,
}

/// A whole run.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The seed that repeats its choices.
    pub seed: u64,
    /// How long it took, checks included.
    pub length: Duration,
    /// When the last fault was healed.
    pub faults_until: Duration,
    /// Whether somebody asked it to stop early.
    pub is_cut_short: bool,
    /// Every process of the cluster.
    pub members: Vec<Member>,
    /// Operations and sightings over time.
    pub record: TimeSeries,
    /// In the order in which they began.
    pub faults: Vec<FaultRecord>,
    /// A verdict for each workload.
    pub standings: WorkloadResults,
    /// What was looked at after the healing.
    pub endings: Vec<FinalCheck>,
    /// How many histories were written.
    pub chapters: u64,
    /// Those that are not linearizable, or undecided; they are kept.
    pub bad_histories: Vec<std::path::PathBuf>,
}

impl Summary {
    /// The worst of everything: `Linearizable` only if every promise was kept.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let of = |verdict| self.standings.values().any(|it| it.verdict == verdict);
        if of(Verdict::NotLinearizable) || self.endings.iter().any(|ending| !ending.is_kept) {
            Verdict::NotLinearizable
        } else if of(Verdict::Undecided) || self.standings.is_empty() {
            Verdict::Undecided
        } else {
            Verdict::Linearizable
        }
    }

    /// The verdict in one word.
    #[must_use]
    pub fn result_name(&self) -> &'static str {
        match self.verdict() {
            Verdict::Linearizable => "good",
            Verdict::NotLinearizable => "bad",
            Verdict::Undecided => "undecided",
        }
    }

    /// How many faults were carried out, by kind.
    #[must_use]
    pub fn fault_counts(&self) -> std::collections::BTreeMap<&str, u64> {
        let mut counts = std::collections::BTreeMap::new();
        for fault in self.faults.iter().filter(|fault| fault.trouble.is_none()) {
            *counts.entry(fault.kind.as_str()).or_default() += 1;
        }
        counts
    }

    /// Some lines for a terminal: the verdict first, and last whatever is wrong.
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
        for (name, side) in [("reads", &reads), ("writes", &writes)] {
            let ms = |share| side.latencies.quantile(share).unwrap_or(0.0) / 1e3;
            text += &format!(
                "  {name:<9} {} ok, {} failed, {} unknown; p50 {:.1} ms, p99 {:.1} ms\n",
                side.ok,
                side.failed,
                side.unknown,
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
        for (workload, standing) in &self.standings {
            text += &format!(
                "  {:<9} {}: {} operations on {} keys\n",
                workload.name(),
                standing.verdict.name(),
                standing.operations,
                standing.keys
            );
        }
        for ending in &self.endings {
            let kept = if ending.is_kept { "kept  " } else { "BROKEN" };
            text += &format!("  {kept}    {}: {}\n", ending.promise, ending.detail);
        }
        for shown in self.standings.values().flat_map(|standing| &standing.texts) {
            text += "\n";
            text += shown;
        }
        for path in &self.bad_histories {
            text += &format!("\nkept: {}\n", path.display());
        }
        text
    }

    /// The same as one JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let [reads, writes] = self.record.totals();
        let side = |side: &super::timeline::OpStats| {
            json!({
                "ok": side.ok, "failed": side.failed, "unknown": side.unknown,
                "p50_us": side.latencies.quantile(0.5).map(f64::round),
                "p99_us": side.latencies.quantile(0.99).map(f64::round),
            })
        };
        let standings = self.standings.iter().map(|(workload, standing)| {
            let verdict = json!({
                "workload": workload.name(), "verdict": standing.verdict.name(),
                "operations": standing.operations, "keys": standing.keys, "violations": standing.texts,
            });
            verdict
        });
        let endings = self.endings.iter().map(|ending| {
            json!({ "promise": ending.promise, "kept": ending.is_kept, "detail": ending.detail })
        });
        let roles = self.record.roles.iter();
        let roles = roles.map(|(role, share)| json!({ "role": role, "percent": share.percent() }));
        json!({
            "result": self.result_name(),
            "seed": self.seed,
            "seconds": self.length.as_secs_f64().round(),
            "stopped_early": self.is_cut_short,
            "reads": side(&reads),
            "writes": side(&writes),
            "faults": self.fault_counts(),
            "verdicts": standings.collect::<Vec<_>>(),
            "endings": endings.collect::<Vec<_>>(),
            "availability": roles.collect::<Vec<_>>(),
            "bad_histories": self.bad_histories.iter().map(|path| path.display().to_string()).collect::<Vec<_>>(),
        })
    }
}
