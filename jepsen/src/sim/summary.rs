//! What many runs did, together.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

use super::failure::Failure;
use super::fault_kinds::Fault;
use super::random_run::{Outcome, Setup, simulate};

/// What runs of many seeds did.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Seeds that were run.
    pub seeds: u64,
    /// Seeds that broke something.
    pub failed: u64,
    /// Shards in the seeds that held.
    pub shards: u64,
    /// Simulated time of the seeds that held, in milliseconds.
    pub simulated_ms: u64,
    /// Records committed in them.
    pub committed: u64,
    /// Client operations in them.
    pub operations: u64,
    /// Epochs made in them.
    pub epochs: u64,
    /// Faults in them, by kind.
    pub faults: BTreeMap<Fault, u64>,
}

/// Runs the seeds one after the other.
///
/// # Errors
/// The first failure.
pub fn run(seeds: Range<u64>, setup: &Setup) -> Result<Summary, Box<Failure>> {
    let mut summary = Summary::default();
    for seed in seeds {
        summary.record(&simulate(seed, setup)?);
    }
    Ok(summary)
}

impl Summary {
    /// A seed held.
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

    /// A seed broke something.
    pub const fn record_failure(&mut self) {
        self.seeds += 1;
        self.failed += 1;
    }

    /// A few lines for people.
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

    /// The same for scripts.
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
