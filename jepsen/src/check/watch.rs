//! A watch tells what was committed: each change once, in order, nothing lost and nothing that never happened.
//!
//! These are the guarantees that etcd states for its watches (ordered, unique, reliable, atomic). A watch names
//! each change by its `seq`, so no search is needed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::ids::Seq;
use catena_proto::watch::{KeyNow, WatchChange};

use super::history::History;
use super::operation::{Op, Operation, Outcome, Process, Response};
use super::page::version_made;
use super::property::PropertyReport;

#[doc(hidden)]
pub use crate::compat::check_watch::*;

/// All that a watch of one shard's keys told, over however many connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRecord {
    /// Who watched.
    pub process: Process,
    /// What the keys begin with.
    pub prefix: Bytes,
    /// It began after this position.
    pub after: Seq,
    /// It was told everything up to this one.
    pub to: Seq,
    /// The changes, in the order in which they were told.
    pub changes: Vec<WatchChange>,
}

/// What is wrong with what a watch told.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchViolation {
    /// A change was committed and never told.
    #[error("lost: {0:?}")]
    Lost(Box<WatchChange>),
    /// A change was told again.
    #[error("doubled: {0:?}")]
    Doubled(Box<WatchChange>),
    /// An older change came after a newer one.
    #[error("out of order: {0:?} came after seq {1}")]
    OutOfOrder(Box<WatchChange>, Seq),
    /// A change was told that nobody ever committed.
    #[error("never happened: {0:?}")]
    Invented(Box<WatchChange>),
}

/// Holds what a watch told, in its order, to what was committed of the same keys meanwhile. It had been told everything up to
/// `after`. `maybe` says of a change that nobody is sure of whether it can have happened.
///
/// # Errors
/// The first flaw.
pub fn check(
    after: Seq,
    told: &[WatchChange],
    committed: &[WatchChange],
    maybe: impl Fn(&WatchChange) -> bool,
) -> Result<(), WatchViolation> {
    let certain: BTreeMap<(Seq, &Bytes), &KeyNow> =
        committed.iter().map(|c| (name(c), &c.now)).collect();
    let mut seen = BTreeSet::new();
    let mut last = after;
    for change in told {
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

/// Holds every watch of a history to the writes in it. Their keys must be written with versions, by operations that tell
/// the new value: `put`, `cas`, `incr`, `delete`.
#[must_use]
pub fn check_history(history: &History) -> PropertyReport {
    let mut report = PropertyReport::new("watch", "changes told to watches");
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
        let maybe = |change: &WatchChange| operations.iter().any(|o| may_be(o, change));
        if let Err(flaw) = check(watched.after, &watched.changes, &certain, maybe) {
            let WatchRecord { process, .. } = watched;
            report.add(format!("the watch of {process}: {flaw}\n"));
        }
    }
    report
}

/// The change that an operation made for certain.
fn certain(operation: &Operation) -> Option<WatchChange> {
    let now = match (&operation.op, &operation.outcome) {
        (Op::Put { value } | Op::Cas { value, .. }, Outcome::Ok(Response::Written { .. })) => {
            KeyNow::Put(value.clone())
        }
        (Op::Incr { .. }, Outcome::Ok(Response::Counted { value, .. })) => {
            KeyNow::Put(value.as_ref()?.to_string().into())
        }
        (Op::Delete, Outcome::Ok(Response::Deleted { .. })) => KeyNow::Deleted,
        _ => return None,
    };
    Some(WatchChange {
        seq: version_made(operation)?,
        key: operation.key.clone(),
        now,
        previous: None,
    })
}

/// Whether an operation whose outcome nobody knows can have made a change.
fn may_be(operation: &Operation, change: &WatchChange) -> bool {
    let told = match (&operation.op, &change.now) {
        (Op::Put { value } | Op::Cas { value, .. }, KeyNow::Put(now)) => value == now,
        (Op::Incr { .. }, KeyNow::Put(_)) | (Op::Delete, KeyNow::Deleted) => true,
        _ => false,
    };
    told && operation.key == change.key && operation.outcome == Outcome::Unknown
}

const fn name(change: &WatchChange) -> (Seq, &Bytes) {
    (change.seq, &change.key)
}

#[cfg(test)]
mod tests {
    use catena_proto::watch::KeyNow;

    use super::*;

    fn change(seq: u64, key: &'static str, value: &'static str) -> WatchChange {
        WatchChange {
            seq: Seq::new(seq),
            key: Bytes::from_static(key.as_bytes()),
            now: KeyNow::Put(Bytes::from_static(value.as_bytes())),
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

    fn judged(told: &[WatchChange]) -> Result<(), WatchViolation> {
        let maybe = |change: &WatchChange| change.key == "unsure";
        check(Seq::new(3), told, &committed(), maybe)
    }

    #[test]
    fn what_was_committed_is_told_once_and_in_order() {
        assert_eq!(judged(&committed()), Ok(()));
        let mut told = committed();
        told.insert(2, change(5, "unsure", "x"));
        assert_eq!(judged(&told), Ok(()));
    }

    #[test]
    fn a_history_is_held_to_its_writes() {
        let history = |told: &str| {
            let text = format!(
                r#"{{"type":"invoke","process":0,"op":"put","key":"w/a","value":"1"}}
{{"type":"ok","process":0,"version":5}}
{{"type":"invoke","process":0,"op":"put","key":"w/a","value":"2"}}
{{"type":"info","process":0}}
{{"type":"invoke","process":0,"op":"delete","key":"w/a"}}
{{"type":"ok","process":0,"deleted":true,"version":8}}
{{"type":"ok","process":1,"op":"watch","prefix":"w/","after":4,"to":9,"changes":[{told}]}}
"#
            );
            let history = crate::check::json_lines::parse(&text).expect("a history");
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
    fn each_flaw_has_its_name() {
        let [a, b, c] = [0, 1, 2].map(|at| committed()[at].clone());
        let lost = judged(&[a.clone(), c.clone()]);
        assert_eq!(lost, Err(WatchViolation::Lost(b.clone().into())));
        let doubled = judged(&[a.clone(), a.clone(), b.clone(), c.clone()]);
        assert_eq!(doubled, Err(WatchViolation::Doubled(a.clone().into())));
        let old = change(3, "a", "0");
        assert_eq!(
            judged(std::slice::from_ref(&old)),
            Err(WatchViolation::Doubled(old.into()))
        );
        let swapped = judged(&[a.clone(), c, b.clone()]);
        assert_eq!(
            swapped,
            Err(WatchViolation::OutOfOrder(b.into(), Seq::new(6)))
        );
        for invented in [change(4, "a", "9"), change(5, "a", "1")] {
            let told = judged(std::slice::from_ref(&invented));
            assert_eq!(told, Err(WatchViolation::Invented(invented.into())));
        }
    }
}
