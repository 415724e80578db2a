//! The result of an ageing run, as text and as JSON.

use std::time::Duration;

use serde::Serialize;

use super::Plan;
use super::verdict::{Check, Observations, Outcome, Unit};

/// The result of an ageing run. Its serialized form is the command's JSON output.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    result: Outcome,
    seed: u64,
    seconds: u64,
    disk_bytes: u64,
    checks: Vec<Check>,
    #[serde(flatten)]
    observations: Observations,
}

impl Summary {
    pub(super) fn new(plan: &Plan, elapsed: Duration, observations: Observations) -> Self {
        Self {
            result: observations.outcome(),
            seed: plan.seed,
            seconds: elapsed.as_secs(),
            disk_bytes: plan.disk_bytes,
            checks: observations.checks(),
            observations,
        }
    }

    /// Returns the verdict on the run: good, bad or undecided.
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        self.result
    }

    /// Returns lines for a terminal: the verdict, the work done, and each check with its bound.
    #[must_use]
    pub fn to_text(&self) -> String {
        let Observations { writes, peak, .. } = &self.observations;
        let result = match (self.result, self.observations.undecided_because()) {
            (Outcome::Good, _) => "good".into(),
            (Outcome::Bad, _) => "bad".into(),
            (Outcome::Undecided, why) => format!("undecided ({})", why.unwrap_or_default()),
        };
        let (seed, seconds) = (self.seed, self.seconds);
        let phases = self.observations.phases.len();
        let rows = self.observations.checkpoints.iter();
        let rows: u64 = rows.map(|point| point.rows_compared).sum();
        let mut lines = vec![
            format!("{result}: seed {seed}, {seconds} s, {phases} phases, {rows} rows compared\n"),
            format!(
                "  writes  {} acknowledged, {} failed ({} on a full disk), {} unknown",
                writes.acknowledged, writes.failed, writes.refused, writes.unknown
            ),
            format!(
                "  keys    {} put ({}), {} deleted",
                writes.keys_put,
                mib(writes.value_bytes),
                writes.keys_deleted
            ),
            format!(
                "  peak    state {}, log {}, on disks of {}\n",
                mib(peak.state_bytes),
                mib(peak.log_bytes),
                mib(self.disk_bytes)
            ),
            check_line("", "CHECK", "WORST", "BOUND", "WHERE"),
        ];
        lines.extend(self.checks.iter().map(|check| {
            let mark = if check.passed { "ok" } else { "FAILED" };
            let [observed, bound] = [check.observed, check.bound].map(|n| amount(n, check.unit));
            check_line(mark, check.check, &observed, &bound, &check.detail)
        }));
        lines.join("\n")
    }
}

fn check_line(mark: &str, check: &str, observed: &str, bound: &str, detail: &str) -> String {
    let line = format!("  {mark:<7} {check:<19} {observed:>11} {bound:>11}  {detail}");
    line.trim_end().to_owned()
}

fn amount(number: u64, unit: Unit) -> String {
    match unit {
        Unit::Count => number.to_string(),
        Unit::Bytes => mib(number),
        Unit::Us => format!("{:.1} ms", number as f64 / 1e3),
        Unit::Ms => format!("{:.1} s", number as f64 / 1e3),
    }
}

pub(super) fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
