//! A run that broke something: what, and how to see it again.

use serde_json::{Value, json};

use super::random_run::Setup;
use super::trace::Trace;

/// Longest script that a failure's text shows; a longer one is told by `--trace`.
const SCRIPT_LINES_SHOWN_MAX: usize = 150;

/// A run that broke something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}: {rule}; repeat it: {}", self.setup.command(self.seed))]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The run, besides its seed.
    pub setup: Setup,
    /// The broken rule.
    pub rule: String,
    /// What was seen.
    pub what: String,
    /// The run, or the shortest part of it that was found to break the same rule.
    pub trace: Trace,
}

impl Failure {
    /// With the shortest script that was found that breaks the same rule.
    #[must_use]
    pub fn shrunk(self) -> Self {
        Self {
            trace: self.trace.shrunk(self.setup.mutant, &self.rule),
            ..self
        }
    }

    /// What was seen, and the script; each line begins with two spaces.
    #[must_use]
    pub fn details(&self) -> String {
        let lines = self.trace.lines().len();
        let script = match lines <= SCRIPT_LINES_SHOWN_MAX {
            true => self.trace.to_script(),
            false => format!(
                "{lines} commands; `--trace {}` in the place of `--seeds` shows them",
                self.seed
            ),
        };
        let text = format!("{}\n{script}", self.what.trim_end());
        let lines = text.lines().map(|line| format!("  {line}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    /// The same for scripts.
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
