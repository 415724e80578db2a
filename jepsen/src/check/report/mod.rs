//! The result of a linearizability check, as data, text and JSON.

pub(super) mod shrink;
pub(super) mod violation_text;

use bytes::Bytes;
use serde_json::{Value, json};

use self::shrink::Counterexample;
use super::OutcomeCounts;
use super::format::json_bytes::to_json;
use super::history::History;
use super::linearizability::content::{ContentId, Contents};
use super::linearizability::model::Model;
use super::linearizability::search::Exhausted;
use super::operation::{DisplayBytes, Operation, Outcome};

/// The verdict on an entire history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Every key is linearizable.
    Linearizable,
    /// At least one key is not linearizable.
    NotLinearizable,
    /// No violation was found, but the search reached a limit for at least one key. This is not a
    /// pass.
    Undecided,
}

impl Verdict {
    /// Returns the verdict as it is printed.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::NotLinearizable => "not linearizable",
            Self::Undecided => "undecided",
        }
    }
}

/// The role of an operation in a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The operation is part of the contradiction.
    Needed,
    /// The operation of the contradiction that returned last; the earlier ones make its response
    /// impossible.
    Unexplained,
    /// A related write that does not resolve the contradiction, even if it took effect at any time
    /// after its call, or never.
    Optional,
}

/// An operation of a violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The operation as recorded.
    pub operation: Operation,
    /// The operation's role in the violation.
    pub role: Role,
}

/// A key that is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The key whose operations were checked.
    pub key: Bytes,
    /// The number of operations on this key in the history.
    pub operations: usize,
    /// The contradicting operations and the related writes, in call order.
    pub rows: Vec<Row>,
    /// The number of related writes that are omitted from `rows`.
    pub optional_more: usize,
    /// The values that the key could have had when the unexplained operation took effect, if they
    /// could be determined. The inner `None` means absent.
    pub could_hold: Option<Vec<Option<Bytes>>>,
    /// True if the contradiction is minimal: no single operation can be dropped from it.
    pub is_least: bool,
}

impl Violation {
    pub(super) fn new(
        key: &Bytes,
        operations: &[&Operation],
        counterexample: Option<Counterexample>,
        contents: &mut Contents,
    ) -> Self {
        let mut violation = Self {
            key: key.clone(),
            operations: operations.len(),
            rows: Vec::new(),
            optional_more: 0,
            could_hold: None,
            is_least: false,
        };
        let Some(counterexample) = counterexample else {
            return violation;
        };
        let row = |index: &usize, role| {
            let operation = (*operations.get(*index)?).clone();
            let role = match role {
                Role::Needed if Some(*index) == counterexample.unexplained => Role::Unexplained,
                role => role,
            };
            Some(Row { operation, role })
        };
        let needed = counterexample
            .needed
            .iter()
            .filter_map(|index| row(index, Role::Needed));
        let optional = counterexample
            .optional
            .iter()
            .filter_map(|index| row(index, Role::Optional));
        violation.rows = needed.chain(optional).collect();
        violation.rows.sort_by_key(|row| row.operation.call);
        violation.optional_more = counterexample.optional_more;
        violation.is_least = counterexample.is_least;
        violation.could_hold = counterexample.could_hold.map(|held| {
            held.into_iter()
                .map(|content| (content != ContentId::ABSENT).then(|| contents.bytes(content)))
                .collect()
        });
        violation
    }

    fn to_json(&self) -> Value {
        let rows: Vec<Value> = self
            .rows
            .iter()
            .map(|row| {
                let operation = &row.operation;
                json!({
                    "process": operation.process.get(),
                    "op": operation.op.to_string(),
                    "outcome": outcome_text(&operation.outcome),
                    "call": operation.call.get(),
                    "end": operation.end.map(super::operation::EventIndex::get),
                    "call_time": operation.call_time_ns,
                    "end_time": operation.end_time_ns,
                    "role": match row.role {
                        Role::Needed => "needed",
                        Role::Unexplained => "unexplained",
                        Role::Optional => "optional",
                    },
                })
            })
            .collect();
        let held = self.could_hold.as_ref().map(|held| -> Vec<Value> {
            held.iter()
                .map(|value| value.as_ref().map_or(Value::Null, |value| to_json(value)))
                .collect()
        });
        json!({
            "key": to_json(&self.key),
            "operations": self.operations,
            "window": rows,
            "optional_more": self.optional_more,
            "could_hold": held,
            "least": self.is_least,
        })
    }
}

/// A key for which the search reached a limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UndecidedKey {
    /// The key whose operations were checked.
    pub key: Bytes,
    /// The limit that was reached.
    pub exhausted: Exhausted,
}

impl UndecidedKey {
    const fn why(&self) -> &'static str {
        match self.exhausted {
            Exhausted::Steps => {
                "the search ran out of steps: raise the limit, or record fewer operations per key"
            }
            Exhausted::Memory => {
                "the search ran out of memory: raise the limit, or record fewer operations per key"
            }
        }
    }
}

/// The result of a linearizability check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The model that the history was checked against.
    pub model: Model,
    /// The number of keys in the history.
    pub keys: usize,
    /// The number of operations with each outcome.
    pub outcomes: OutcomeCounts,
    /// The number of scans and watches that were not checked.
    pub reads_not_checked: u64,
    /// The number of search steps.
    pub steps: u64,
    /// The keys that are not linearizable.
    pub violations: Vec<Violation>,
    /// The number of further keys that are not linearizable.
    pub violations_not_shown: usize,
    /// The keys for which the search reached a limit.
    pub undecided: Vec<UndecidedKey>,
}

impl Report {
    pub(super) fn new(model: Model, history: &History) -> Self {
        Self {
            model,
            keys: history.by_key().len(),
            outcomes: OutcomeCounts::of(history),
            reads_not_checked: history.reads_not_checked(),
            steps: 0,
            violations: Vec::new(),
            violations_not_shown: 0,
            undecided: Vec::new(),
        }
    }

    /// Returns the verdict on the entire history. A violation takes precedence over an undecided
    /// key.
    #[must_use]
    pub const fn verdict(&self) -> Verdict {
        if !self.violations.is_empty() {
            Verdict::NotLinearizable
        } else if !self.undecided.is_empty() {
            Verdict::Undecided
        } else {
            Verdict::Linearizable
        }
    }

    /// Formats the verdict on the first line, followed by the details. Ends with a newline.
    #[must_use]
    pub fn to_text(&self) -> String {
        let OutcomeCounts {
            ok,
            failed,
            unknown,
        } = self.outcomes;
        let mut text = format!(
            "{}\n  model {}, {}, {} ok, {failed} failed, {unknown} unknown\n",
            self.verdict().name(),
            self.model,
            counted(self.keys, "key", "keys"),
            counted(ok, "operation", "operations"),
        );
        if self.reads_not_checked > 0 {
            text += &format!(
                "  {} not checked\n",
                counted(
                    self.reads_not_checked,
                    "scan or watch was",
                    "scans and watches were"
                )
            );
        }
        for violation in &self.violations {
            text += "\n";
            text += &violation_text::violation(violation);
        }
        if self.violations_not_shown > 0 {
            text += &format!(
                "\n{} not linearizable\n",
                counted(self.violations_not_shown, "more key is", "more keys are")
            );
        }
        for undecided in &self.undecided {
            text += &format!(
                "\nkey {}: {}\n",
                DisplayBytes(&undecided.key),
                undecided.why()
            );
        }
        text
    }

    /// Returns the report as a JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let violations: Vec<Value> = self.violations.iter().map(Violation::to_json).collect();
        let undecided: Vec<Value> = self
            .undecided
            .iter()
            .map(|undecided| json!({ "key": to_json(&undecided.key), "why": undecided.why() }))
            .collect();
        json!({
            "verdict": self.verdict().name(),
            "model": self.model.name(),
            "keys": self.keys,
            "ok": self.outcomes.ok,
            "failed": self.outcomes.failed,
            "unknown": self.outcomes.unknown,
            "reads_not_checked": self.reads_not_checked,
            "steps": self.steps,
            "violations": violations,
            "violations_not_shown": self.violations_not_shown,
            "undecided": undecided,
        })
    }
}

/// Formats an outcome as its response, `failed` or `unknown`.
pub(super) fn outcome_text(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Ok(response) => response.to_string(),
        Outcome::Failed => "failed".to_owned(),
        Outcome::Unknown => "unknown".to_owned(),
    }
}

/// Formats a count with the words that agree with it.
fn counted(count: impl std::fmt::Display, one: &str, many: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { many })
}
