//! Checks the history of etcd clients: transactions, watches and leases.
//!
//! Revisions order the writes, so no search is needed. One complete watch, the *reference*, gives
//! the state at every revision. Each of its revisions must have a cause, and every response must
//! agree with it.
//!
//! | module | job |
//! |---|---|
//! | `history` | the records, and their lines in a history file |
//! | `model` | the state at each revision, and the time by which a client knew of it |
//! | `evaluate` | the result of a transaction on a state |
//! | `transactions`, `watches`, `leases` | the checks |

mod evaluate;
pub(crate) mod history;
mod leases;
mod model;
#[cfg(test)]
mod tests;
mod transactions;
mod watches;

use std::collections::BTreeMap;

use self::history::Record;
use self::leases::Leases;
pub(crate) use self::leases::OVERDUE_SECONDS_MAX;
use self::model::Model;

/// The result of a check.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// Number of responses that were compared with the model.
    pub(crate) operations: u64,
    /// Number of keys that were changed.
    pub(crate) keys: u64,
    /// The number of violations of each kind, and the details of the first.
    violations: BTreeMap<&'static str, (u64, String)>,
}

impl Findings {
    fn add(&mut self, kind: &'static str, details: impl FnOnce() -> String) {
        let violations = self.violations.entry(kind);
        violations.or_insert_with(|| (0, details())).0 += 1;
    }

    /// Describes each kind of violation that was found.
    pub(crate) fn texts(&self) -> Vec<String> {
        let violations = self.violations.iter();
        violations
            .map(|(kind, (count, first))| format!("etcd: {kind} ({count} in all): {first}\n"))
            .collect()
    }
}

/// Checks the records of one segment.
pub(crate) fn check(records: &[Record]) -> Findings {
    let mut findings = Findings::default();
    let model = Model::replay(records, &mut findings);
    let mut leases = Leases::new(records);
    transactions::check(records, &model, &mut leases, &mut findings);
    watches::check(records, &model, &mut findings);
    leases.check(records, &model, &mut findings);
    for record in records {
        if let Record::Unexpected(what) = record {
            findings.add("an unexpected response", || what.clone());
        }
    }
    findings
}
