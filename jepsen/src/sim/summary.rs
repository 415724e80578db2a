//! Runs a range of seeds and aggregates their statistics.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

use super::failure::Failure;
use super::faults::kinds::Fault;
use super::random_run::simulate;
use super::setup::{Outcome, Setup};

/// The totals of many runs. All fields except `seeds` and `failed` count only the runs that passed.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The number of seeds that violated a rule.
    pub failed: u64,
    /// The total number of shards over all runs.
    pub shards: u64,
    /// The simulated time, in milliseconds.
    pub simulated_ms: u64,
    /// The number of committed records.
    pub committed: u64,
    /// The number of client operations.
    pub operations: u64,
    /// The number of epochs created.
    pub epochs: u64,
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<Fault, u64>,
}

/// Runs the seeds sequentially.
///
/// # Errors
/// Returns the first failure.
pub fn run(seeds: Range<u64>, setup: &Setup) -> Result<Summary, Box<Failure>> {
    let mut summary = Summary::default();
    for seed in seeds {
        summary.record(&simulate(seed, setup)?);
    }
    Ok(summary)
}

impl Summary {
    /// Adds the statistics of a run that passed.
    pub fn record(&mut self, outcome: &Outcome) {
        self.seeds += 1;
        self.shards += outcome.shards;
        self.simulated_ms += outcome.simulated_ms;
        self.committed += outcome.committed;
        self.operations += outcome.operations;
        self.epochs += outcome.epochs;
        for (kind, times) in &outcome.faults {
            *self.faults.entry(*kind).or_insert(0) += times;
        }
    }

    /// Counts a run that failed.
    pub const fn record_failure(&mut self) {
        self.seeds += 1;
        self.failed += 1;
    }

    /// Formats the totals as text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let faults = self
            .faults
            .iter()
            .map(|(kind, times)| format!("{times} {kind}"));
        let seconds = self.simulated_ms / 1_000;
        format!(
            "{} seeds, {} failed; {} shards; {}:{:02}:{:02} h simulated, {} records committed, {} client operations, {} epochs\nfaults: {}",
            self.seeds,
            self.failed,
            self.shards,
            seconds / 3_600,
            seconds / 60 % 60,
            seconds % 60,
            self.committed,
            self.operations,
            self.epochs,
            faults.collect::<Vec<_>>().join(", ")
        )
    }

    /// Returns the totals as a JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let faults = self.faults.iter().map(|(kind, times)| (kind.name(), times));
        json!({
            "seeds": self.seeds,
            "failed": self.failed,
            "shards": self.shards,
            "simulated_ms": self.simulated_ms,
            "committed": self.committed,
            "operations": self.operations,
            "epochs": self.epochs,
            "faults": faults.collect::<BTreeMap<_, _>>(),
        })
    }
}
