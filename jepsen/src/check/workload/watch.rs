//! Checks that a watch delivers exactly the committed changes, each once and in order.
//!
//! These are the guarantees that etcd documents for its watches: ordered, unique, reliable and
//! atomic. Every change carries its `seq`, so no search is needed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::watch::{KeyChange, WatchChange};

use super::page::created_version;
use crate::check::history::History;
use crate::check::operation::{Op, Operation, Outcome, Process, Response};
use crate::check::property::PropertyReport;

/// Everything that one watch of a shard delivered, across all its reconnections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRecord {
    /// The client that ran the watch.
    pub process: Process,
    /// The watched key prefix.
    pub prefix: Bytes,
    /// The sequence number after which the watch started.
    pub after: Seq,
    /// The sequence number up to which the watch delivered all changes.
    pub to: Seq,
    /// The changes, in delivery order.
    pub changes: Vec<WatchChange>,
}

/// A violation of the guarantees of a watch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchViolation {
    /// A committed change was not delivered.
    #[error("lost: {0:?}")]
    Lost(Box<WatchChange>),
    /// A change was delivered twice, or is not after the start position.
    #[error("duplicated: {0:?}")]
    Doubled(Box<WatchChange>),
    /// An older change was delivered after a newer one.
    #[error("out of order: {0:?} came after seq {1}")]
    OutOfOrder(Box<WatchChange>, Seq),
    /// A delivered change was never committed.
    #[error("never committed: {0:?}")]
    Invented(Box<WatchChange>),
}

/// Compares the changes that a watch delivered after position `after` with the changes committed to
/// the same keys. For a delivered change that is not in `committed`, `maybe` returns true if a
/// write with an unknown outcome could have made it.
///
/// # Errors
/// Returns the first violation.
pub fn check(
    after: Seq,
    delivered: &[WatchChange],
    committed: &[WatchChange],
    maybe: impl Fn(&WatchChange) -> bool,
) -> Result<(), WatchViolation> {
    let certain: BTreeMap<(Seq, &Bytes), &KeyChange> =
        committed.iter().map(|c| (name(c), &c.now)).collect();
    let mut seen = BTreeSet::new();
    let mut last = after;
    for change in delivered {
        if change.seq <= after || !seen.insert(name(change)) {
            return Err(WatchViolation::Doubled(Box::new(change.clone())));
        }
        if change.seq < last {
            return Err(WatchViolation::OutOfOrder(Box::new(change.clone()), last));
        }
        last = change.seq;
        let happened = match certain.get(&name(change)) {
            Some(now) => **now == change.now,
            None => maybe(change),
        };
        if !happened {
            return Err(WatchViolation::Invented(Box::new(change.clone())));
        }
    }
    match committed
        .iter()
        .find(|change| !seen.contains(&name(change)))
    {
        Some(lost) => Err(WatchViolation::Lost(Box::new(lost.clone()))),
        None => Ok(()),
    }
}

/// Checks every watch of a history against its writes. The watched keys must be written only by
/// operations that record the version and determine the new value: `put`, `cas`, `incr` and
/// `delete`.
#[must_use]
pub fn check_history(history: &History) -> PropertyReport {
    let mut report = PropertyReport::new("watch", "changes delivered to watches");
    for watched in history.watches() {
        report.looked_at += watched.changes.len() as u64;
        let operations = history.operations().iter();
        let watches = |operation: &&Operation| operation.key.starts_with(&watched.prefix);
        let operations: Vec<&Operation> = operations.filter(watches).collect();
        let certain = operations.iter().filter_map(|operation| certain(operation));
        let while_watched =
            |change: &WatchChange| change.seq > watched.after && change.seq <= watched.to;
        let mut certain: Vec<WatchChange> = certain.filter(while_watched).collect();
        certain.sort_by_key(|change| change.seq);
        let maybe = |change: &WatchChange| operations.iter().any(|o| could_have_made(o, change));
        if let Err(violation) = check(watched.after, &watched.changes, &certain, maybe) {
            let WatchRecord { process, .. } = watched;
            report.add(format!("the watch of {process}: {violation}\n"));
        }
    }
    report
}

/// Returns the change that an operation certainly made.
fn certain(operation: &Operation) -> Option<WatchChange> {
    let now = match (&operation.op, &operation.outcome) {
        (Op::Put { value } | Op::Cas { value, .. }, Outcome::Ok(Response::Written { .. })) => {
            KeyChange::Put(value.clone())
        }
        (Op::Incr { .. }, Outcome::Ok(Response::Counted { value, .. })) => {
            KeyChange::Put(value.as_ref()?.to_string().into())
        }
        (Op::Delete, Outcome::Ok(Response::Deleted { .. })) => KeyChange::Deleted,
        _ => return None,
    };
    Some(WatchChange {
        seq: created_version(operation)?,
        key: operation.key.clone(),
        now,
        previous: None,
    })
}

/// Returns true if `operation` has an unknown outcome and could have made `change`.
fn could_have_made(operation: &Operation, change: &WatchChange) -> bool {
    let matches = match (&operation.op, &change.now) {
        (Op::Put { value } | Op::Cas { value, .. }, KeyChange::Put(now)) => value == now,
        (Op::Incr { .. }, KeyChange::Put(_)) | (Op::Delete, KeyChange::Deleted) => true,
        _ => false,
    };
    matches && operation.key == change.key && operation.outcome == Outcome::Unknown
}

const fn name(change: &WatchChange) -> (Seq, &Bytes) {
    (change.seq, &change.key)
}

#[cfg(test)]
mod tests {
    use catena_proto::watch::KeyChange;

    use super::*;

    fn change(seq: u64, key: &'static str, value: &'static str) -> WatchChange {
        WatchChange {
            seq: Seq::new(seq),
            key: Bytes::from_static(key.as_bytes()),
            now: KeyChange::Put(Bytes::from_static(value.as_bytes())),
            previous: None,
        }
    }

    fn committed() -> Vec<WatchChange> {
        vec![
            change(4, "a", "1"),
            change(4, "b", "1"),
            change(6, "a", "2"),
        ]
    }

    fn check_delivered(delivered: &[WatchChange]) -> Result<(), WatchViolation> {
        let maybe = |change: &WatchChange| change.key == "unsure";
        check(Seq::new(3), delivered, &committed(), maybe)
    }

    #[test]
    fn committed_changes_in_order_pass() {
        assert_eq!(check_delivered(&committed()), Ok(()));
        let mut delivered = committed();
        delivered.insert(2, change(5, "unsure", "x"));
        assert_eq!(check_delivered(&delivered), Ok(()));
    }

    #[test]
    fn watches_are_checked_against_the_writes_of_the_history() {
        let history = |delivered: &str| {
            let text = format!(
                r#"{{"type":"invoke","process":0,"op":"put","key":"w/a","value":"1"}}
{{"type":"ok","process":0,"version":5}}
{{"type":"invoke","process":0,"op":"put","key":"w/a","value":"2"}}
{{"type":"info","process":0}}
{{"type":"invoke","process":0,"op":"delete","key":"w/a"}}
{{"type":"ok","process":0,"deleted":true,"version":8}}
{{"type":"ok","process":1,"op":"watch","prefix":"w/","after":4,"to":9,"changes":[{delivered}]}}
"#
            );
            let history = crate::check::format::json_lines::parse(&text).expect("a history");
            check_history(&history).breaches
        };
        let [first, maybe, last] = [
            r#"{"seq":5,"key":"w/a","value":"1"}"#,
            r#"{"seq":7,"key":"w/a","value":"2"}"#,
            r#"{"seq":8,"key":"w/a","value":null}"#,
        ];
        assert!(history(&format!("{first},{last}")).is_empty());
        assert!(history(&format!("{first},{maybe},{last}")).is_empty());
        for bad in [
            first.to_owned(),
            format!("{last},{first}"),
            format!("{first},{first},{last}"),
        ] {
            assert_eq!(history(&bad).len(), 1, "{bad}");
        }
    }

    #[test]
    fn each_kind_of_violation_is_classified() {
        let [a, b, c] = [0, 1, 2].map(|at| committed()[at].clone());
        let lost = check_delivered(&[a.clone(), c.clone()]);
        assert_eq!(lost, Err(WatchViolation::Lost(b.clone().into())));
        let doubled = check_delivered(&[a.clone(), a.clone(), b.clone(), c.clone()]);
        assert_eq!(doubled, Err(WatchViolation::Doubled(a.clone().into())));
        let old = change(3, "a", "0");
        assert_eq!(
            check_delivered(std::slice::from_ref(&old)),
            Err(WatchViolation::Doubled(old.into()))
        );
        let swapped = check_delivered(&[a.clone(), c, b.clone()]);
        assert_eq!(
            swapped,
            Err(WatchViolation::OutOfOrder(b.into(), Seq::new(6)))
        );
        for invented in [change(4, "a", "9"), change(5, "a", "1")] {
            let delivered = check_delivered(std::slice::from_ref(&invented));
            assert_eq!(delivered, Err(WatchViolation::Invented(invented.into())));
        }
    }
}
