//! History checkers: linearizability per key, and properties of scans, batches, watches, pipelines
//! and locks.
//!
//! `catena jepsen check` calls [`run_file`]; the simulation calls [`check_history`]. The checkers
//! must stay pure: no clock, files or randomness. A check is limited by steps and bytes, and one
//! that reaches a limit is *undecided*, never passed.
//!
//! | topic | modules |
//! |---|---|
//! | data model | [`operation`], [`history`], [`scan`] |
//! | formats | [`json_lines`] (Catena's own), [`edn_history`], [`jepsen_log`]; [`parse`] detects them |
//! | sequential specifications | [`model`], `key_state` |
//! | linearizability search | `search`, with `lineage`, `timeline`, `pruning` and `visited` |
//! | counterexamples | `shrink`, `violation_text` |
//! | checks without a search | [`page`] (snapshots), [`bank`] (atomicity), [`watch`], [`pipeline`], [`lock`], [`exactly_once`] |
//! | the histories of etcd clients, which have their own records | `etcd` |
//! | transactions across shards | `list_append` (strict serializability), `snapshots` (invariants) |
//! | the queues of Redis clients | `queue` |
//! | results | [`report`], [`property`] |
//! | all checks by name | [`specification`] |
//!
//! The search sees a batch as one operation per key, and a scan as one read per key.

pub(crate) mod etcd;
mod fixed_map;
pub(crate) mod format;
pub mod history;
mod linearizability;
pub(crate) mod list_append;
pub mod operation;
pub mod property;
pub(crate) mod queue;
pub mod report;
pub(crate) mod snapshots;
pub mod specification;
mod workload;

use bytes::Bytes;

use self::format::parse::{Format, ParseError};
pub use self::format::{
    edn_history, jepsen_log, json_batch, json_lines, json_scan, json_watch, parse,
};
use self::history::History;
pub use self::linearizability::model;
use self::linearizability::model::{KeyHistory, Model, ModelError};
pub use self::linearizability::search::{Exhausted, Limits};
use self::linearizability::search::{SearchResult, decide};
pub use self::list_append::format::to_elle_history;
use self::operation::{Operation, Outcome};
use self::report::{Report, UndecidedKey, Violation};
use self::specification::{CheckResult, Specification};
pub use self::workload::{bank, exactly_once, lock, page, pipeline, scan, watch};

/// The options of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The step and memory limits of the search. All keys of the history share the step limit.
    pub limits: Limits,
    /// The maximum number of steps for minimizing each violation.
    pub shrink_steps_max: u64,
    /// The number of violated keys that are minimized and shown; the rest are only counted.
    pub violations_shown_max: usize,
    /// The history's format; `None` detects it from the first line.
    pub format: Option<Format>,
}

impl Default for Options {
    /// Limits the search to about a minute and 1 GiB.
    fn default() -> Self {
        Self {
            limits: Limits {
                steps_max: 300_000_000,
                memory_bytes_max: 1 << 30,
            },
            shrink_steps_max: 40_000_000,
            violations_shown_max: 3,
            format: None,
        }
    }
}

/// The step limit per key in the first pass, so that one hard key cannot hide a violation in an
/// easy one.
const FIRST_ROUND_STEPS_MAX: u64 = 1_000_000;

/// A reason why a history could not be checked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The history could not be parsed.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// The history has an operation that the model does not support.
    #[error(transparent)]
    Model(#[from] ModelError),
}

/// Parses the text of a history file and checks it against `specification`.
///
/// # Errors
/// Fails if the text is not a valid history, or has an operation that the model does not support.
pub fn run_file(
    text: &str,
    specification: Specification,
    options: &Options,
) -> Result<CheckResult, CheckError> {
    let history = parse::parse(text, options.format)?;
    Ok(specification.check(&history, options)?)
}

/// Checks that each key of a history is linearizable.
///
/// # Errors
/// Fails if the history has an operation that the model does not support.
pub fn check_history(
    history: &History,
    model: Model,
    options: &Options,
) -> Result<Report, ModelError> {
    let mut report = Report::new(model, history);
    let (scanned, not_read) = match model {
        Model::Catena => scan::as_reads(history),
        // These models have their own meaning of an absent key, which differs from a scan's.
        Model::Register | Model::KvAppend | Model::Counter => {
            (Vec::new(), history.scans().len() as u64)
        }
    };
    report.reads_not_checked += not_read;
    let mut by_key = history.by_key();
    for read in &scanned {
        by_key.entry(&read.key).or_default().push(read);
    }
    let mut keys = Vec::new();
    for (key, mut operations) in by_key {
        operations.sort_by_key(|operation| operation.call);
        let ready = KeyHistory::new(model, &operations)?;
        keys.push(KeyCheck {
            key,
            operations,
            ready,
        });
    }
    let mut hard = Vec::new();
    for key in keys {
        hard.extend(key.check(FIRST_ROUND_STEPS_MAX, options, &mut report));
    }
    for (key, exhausted) in hard {
        let left = options.limits.steps_max.saturating_sub(report.steps);
        let give_up = !report.violations.is_empty() || left <= FIRST_ROUND_STEPS_MAX;
        let undecided = if give_up {
            Some((key, exhausted))
        } else {
            key.check(left, options, &mut report)
        };
        if let Some((key, exhausted)) = undecided {
            report.undecided.push(UndecidedKey {
                key: key.key.clone(),
                exhausted,
            });
        }
    }
    Ok(report)
}

struct KeyCheck<'a> {
    key: &'a Bytes,
    operations: Vec<&'a Operation>,
    ready: KeyHistory,
}

impl KeyCheck<'_> {
    /// Searches for a linearization of this key's operations, and adds any violation to `report`.
    /// Returns the key and the limit that was reached if the search is undecided.
    fn check(
        mut self,
        steps_max: u64,
        options: &Options,
        report: &mut Report,
    ) -> Option<(Self, Exhausted)> {
        let left = options.limits.steps_max.saturating_sub(report.steps);
        let limits = Limits {
            steps_max: steps_max.min(left),
            ..options.limits
        };
        let KeyHistory {
            contents,
            ops,
            initial,
        } = &mut self.ready;
        let before = report.steps;
        match decide(ops, *initial, contents, limits, &mut report.steps) {
            SearchResult::Linearizable => None,
            SearchResult::Undecided(exhausted) => Some((self, exhausted)),
            SearchResult::NotLinearizable => {
                if report.violations.len() < options.violations_shown_max.max(1) {
                    let limits = Limits {
                        steps_max: options.shrink_steps_max,
                        ..options.limits
                    };
                    let cost = report.steps - before;
                    let counterexample = report::shrink::shrink(&mut self.ready, limits, cost);
                    let contents = &mut self.ready.contents;
                    let violation =
                        Violation::new(self.key, &self.operations, counterexample, contents);
                    report.violations.push(violation);
                } else {
                    report.violations_not_shown += 1;
                }
                None
            }
        }
    }
}

/// The number of operations with each outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// The number of operations that were executed.
    pub ok: u64,
    /// The number of operations that were not executed.
    pub failed: u64,
    /// The number of operations that may or may not have been executed.
    pub unknown: u64,
}

impl OutcomeCounts {
    fn of(history: &History) -> Self {
        let mut counts = Self::default();
        for operation in history.operations() {
            match operation.outcome {
                Outcome::Ok(_) => counts.ok += 1,
                Outcome::Failed => counts.failed += 1,
                Outcome::Unknown => counts.unknown += 1,
            }
        }
        counts
    }
}
