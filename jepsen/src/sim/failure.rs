//! The report of a failed run, with the command that reproduces it.

use serde_json::{Value, json};

use super::setup::Setup;
use super::trace::Trace;

/// The longest script that a report prints; `--trace` prints longer ones.
const SCRIPT_LINES_SHOWN_MAX: usize = 150;

/// A run that violated a rule.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}: {rule}; repeat it: {}", self.setup.command(self.seed))]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// The other parameters of the run.
    pub setup: Setup,
    /// The name of the violated rule.
    pub rule: String,
    /// The details of the violation.
    pub what: String,
    /// The script of the run or, after [`Failure::shrunk`], a shorter one that violates the same
    /// rule.
    pub trace: Trace,
}

impl Failure {
    /// Replaces the script with the shortest one found that violates the same rule.
    #[must_use]
    pub fn shrunk(self) -> Self {
        Self {
            trace: self.trace.shrunk(self.setup.mutant, &self.rule),
            ..self
        }
    }

    /// Returns the details and the script, each line indented by two spaces.
    #[must_use]
    pub fn details(&self) -> String {
        let lines = self.trace.lines().len();
        let script = if lines <= SCRIPT_LINES_SHOWN_MAX {
            self.trace.to_script()
        } else {
            format!(
                "{lines} commands; use `--trace {}` instead of `--seeds` to print them",
                self.seed
            )
        };
        let text = format!("{}\n{script}", self.what.trim_end());
        let lines = text.lines().map(|line| format!("  {line}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns the report as a JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        json!({
            "seed": self.seed,
            "steps": self.setup.steps,
            "mutant": self.setup.mutant.map(super::mutants::AnyMutant::name),
            "rule": self.rule,
            "what": self.what,
            "script": self.trace.lines(),
            "repeat": self.setup.command(self.seed),
        })
    }
}
