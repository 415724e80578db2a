//! The parameters of a run, and the statistics of one that passed.

use std::collections::BTreeMap;

use super::faults::kinds::{Fault, Faults};
use super::mutants::AnyMutant;
use super::trace::Trace;

/// The source of chain configs in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigSource {
    /// There are no masters; a scripted source changes the configs at adversarial moments.
    Alone,
    /// Three masters that run the production state machine and control loop.
    Masters,
}

/// The parameters of a run, apart from its seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// The number of steps before all faults are healed.
    pub steps: u64,
    /// The source of chain configs; with `None` the seed decides.
    pub company: Option<ConfigSource>,
    /// The fault kinds that the seed may choose from.
    pub faults: Faults,
    /// The mutant to enable, if any.
    pub mutant: Option<AnyMutant>,
}

impl Setup {
    /// Creates a setup with all fault kinds, no mutant, and a config source chosen by the seed.
    #[must_use]
    pub fn new(steps: u64) -> Self {
        Self {
            steps,
            company: None,
            faults: Faults::default(),
            mutant: None,
        }
    }

    /// Returns the command line that reproduces the run of `seed`.
    #[must_use]
    pub fn command(&self, seed: u64) -> String {
        let masters = match self.company {
            None => "",
            Some(ConfigSource::Alone) => " --no-masters",
            Some(ConfigSource::Masters) => " --masters",
        };
        let mutant = self.mutant.map(|mutant| format!(" --mutant {mutant}"));
        format!(
            "catena jepsen sim --seeds {seed}..{} --steps {}{masters}{}{}",
            seed + 1,
            self.steps,
            self.faults.argument(),
            mutant.unwrap_or_default()
        )
    }
}

/// The statistics of a run that passed. Equal seeds and setups produce equal outcomes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Simulated time, in milliseconds.
    pub simulated_ms: u64,
    /// The number of nodes.
    pub nodes: u64,
    /// The number of shards, each with its own chain over the nodes.
    pub shards: u64,
    /// The number of committed records.
    pub committed: u64,
    /// The number of operations in the clients' history.
    pub operations: u64,
    /// The number of epochs created.
    pub epochs: u64,
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<Fault, u64>,
    /// A checksum of all commands and their transcript.
    pub digest: u32,
    /// The script of the run.
    pub trace: Trace,
}

impl Outcome {
    /// Adds the counts of an earlier run of the same seed.
    pub(super) fn after(mut self, earlier: Self) -> Self {
        self.simulated_ms += earlier.simulated_ms;
        self.committed += earlier.committed;
        self.operations += earlier.operations;
        self.epochs += earlier.epochs;
        for (kind, times) in earlier.faults {
            *self.faults.entry(kind).or_insert(0) += times;
        }
        self
    }
}
