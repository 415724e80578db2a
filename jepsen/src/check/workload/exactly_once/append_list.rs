//! Checks that a key's final value contains every acknowledged append exactly once, in an order
//! consistent with real time.
//!
//! The idea is that of Jepsen's `set-full` checker and Elle's list-append. Every appended item is
//! unique and ends with a separator, at which the final value is split:
//!
//! - an acknowledged item appears once, and one with an unknown outcome at most once;
//! - a failed item, or one that was never appended, does not appear;
//! - an item that was acknowledged before another was invoked precedes it.

use std::collections::BTreeMap;

use crate::check::operation::{DisplayBytes, Op, Operation, Outcome};

/// A reason why the appends cannot have produced the final value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AppendListError {
    /// An item is not unique or does not end with its only separator, so the check is impossible.
    #[error(
        "the item {0} is repeated or malformed: the workload must give each append a unique \
         item that ends with the separator"
    )]
    NotUnique(String),
    /// An acknowledged item is missing.
    #[error("the acknowledged item {0} is not in the final value: an acknowledged append was lost")]
    Lost(String),
    /// An item appears more than once.
    #[error("the item {0} is in the final value more than once: a retry was executed again")]
    Doubled(String),
    /// An item appears although its append failed.
    #[error("the item {0} is in the final value, but its append definitely failed")]
    FailedButThere(String),
    /// The value contains bytes that no client appended.
    #[error("the final value contains {0}, which no client appended")]
    Foreign(String),
    /// The order of two items contradicts real time.
    #[error(
        "the item {later} precedes {earlier}, which was acknowledged before {later} was appended"
    )]
    OutOfOrder {
        /// The item that was acknowledged first.
        earlier: String,
        /// The item that was invoked afterward.
        later: String,
    },
}

/// Checks `last`, the value of one key read after every append has completed or been abandoned.
///
/// Other operations are ignored: the key must have been absent or empty initially, and never
/// overwritten.
///
/// # Errors
/// Returns the first violation.
pub fn check<'a>(
    operations: impl IntoIterator<Item = &'a Operation>,
    last: &[u8],
    separator: u8,
) -> Result<(), AppendListError> {
    let mut appended: BTreeMap<&[u8], &Operation> = BTreeMap::new();
    for operation in operations {
        let Op::Append { value } = &operation.op else {
            continue;
        };
        let item: &[u8] = value;
        let single = item.iter().position(|byte| *byte == separator) == item.len().checked_sub(1);
        if !single || appended.insert(item, operation).is_some() {
            return Err(AppendListError::NotUnique(quoted_item(item)));
        }
    }
    let mut positions: BTreeMap<&[u8], usize> = BTreeMap::new();
    let mut in_order: Vec<(&[u8], &Operation)> = Vec::new();
    for item in last.split_inclusive(|byte| *byte == separator) {
        let operation = appended
            .get(item)
            .ok_or_else(|| AppendListError::Foreign(quoted_item(item)))?;
        if operation.outcome == Outcome::Failed {
            return Err(AppendListError::FailedButThere(quoted_item(item)));
        }
        if positions.insert(item, in_order.len()).is_some() {
            return Err(AppendListError::Doubled(quoted_item(item)));
        }
        in_order.push((item, operation));
    }
    for (item, operation) in &appended {
        if matches!(operation.outcome, Outcome::Ok(_)) && !positions.contains_key(item) {
            return Err(AppendListError::Lost(quoted_item(item)));
        }
    }
    check_order(&in_order)
}

/// Checks that no item was invoked after an item that follows it was acknowledged.
fn check_order(in_order: &[(&[u8], &Operation)]) -> Result<(), AppendListError> {
    let mut earliest: Option<(&[u8], crate::check::operation::EventIndex)> = None;
    for (item, operation) in in_order.iter().rev() {
        if let Some((earlier, end)) = earliest
            && end < operation.call
        {
            return Err(AppendListError::OutOfOrder {
                earlier: quoted_item(earlier),
                later: quoted_item(item),
            });
        }
        if let (Outcome::Ok(_), Some(end)) = (&operation.outcome, operation.end)
            && earliest.is_none_or(|(_, other)| end < other)
        {
            earliest = Some((item, end));
        }
    }
    Ok(())
}

fn quoted_item(item: &[u8]) -> String {
    DisplayBytes(item).to_string()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::check::history::History;
    use crate::check::operation::{Process, Response};

    /// Returns a history of four sequential appends: `a` and `b` are acknowledged, `c` fails, and
    /// `d` has an unknown outcome.
    fn history() -> History {
        let written = Outcome::Ok(Response::Written { version: None });
        let mut history = History::new();
        for (item, outcome) in [
            ("a;", written.clone()),
            ("b;", written),
            ("c;", Outcome::Failed),
            ("d;", Outcome::Unknown),
        ] {
            let process = Process::new(0);
            let op = Op::Append {
                value: Bytes::from_static(item.as_bytes()),
            };
            history
                .invoke(process, Bytes::from_static(b"k"), op, None)
                .expect("an idle process");
            history
                .complete(process, outcome, None)
                .expect("an operation in flight");
        }
        history
    }

    #[test]
    fn an_item_with_an_unknown_outcome_is_optional() {
        for last in ["a;b;", "a;b;d;"] {
            assert_eq!(check(history().operations(), last.as_bytes(), b';'), Ok(()));
        }
    }

    #[test]
    fn lost_duplicated_failed_foreign_and_reordered_items_are_detected() {
        let quoted = |text: &str| format!("{text:?}");
        for (last, error) in [
            ("a;", AppendListError::Lost(quoted("b;"))),
            ("a;b;a;", AppendListError::Doubled(quoted("a;"))),
            ("a;b;c;", AppendListError::FailedButThere(quoted("c;"))),
            ("a;b;x;", AppendListError::Foreign(quoted("x;"))),
            ("a;b;d", AppendListError::Foreign(quoted("d"))),
            (
                "b;a;",
                AppendListError::OutOfOrder {
                    earlier: quoted("a;"),
                    later: quoted("b;"),
                },
            ),
        ] {
            assert_eq!(
                check(history().operations(), last.as_bytes(), b';'),
                Err(error),
                "{last}"
            );
        }
    }

    #[test]
    fn a_workload_that_repeats_an_item_is_rejected() {
        let history = history();
        let twice = history.operations().iter().chain(history.operations());
        assert!(matches!(
            check(twice, b"", b';'),
            Err(AppendListError::NotUnique(_))
        ));
    }
}
