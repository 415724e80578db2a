//! Checks that transactions are strictly serializable, in the order of their revisions, and that
//! each revision has exactly one cause.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use super::evaluate::evaluate;
use super::history::{Call, Event, Op, Outcome, Record, Response, Txn, json};
use super::leases::Leases;
use super::model::Model;

/// A recorded transaction.
type Request<'h> = (&'h Txn, &'h Call<Response>);

/// Checks all transactions, and adds the ends of leases that the revisions show to `leases`.
pub(super) fn check(
    records: &[Record],
    model: &Model<'_>,
    leases: &mut Leases,
    findings: &mut Findings,
) {
    let (mut unknown, mut finished) = (Vec::new(), Vec::new());
    let mut acknowledged = BTreeSet::new();
    for record in records {
        let Record::Txn { txn, call } = record else {
            continue;
        };
        match &call.outcome {
            Outcome::Unknown(_) => {
                unknown.push((txn, call));
                continue;
            }
            Outcome::Ok(response) => {
                if response.has_written() && !acknowledged.insert(response.revision) {
                    findings.add("two writes have one revision", || json(record));
                }
                check_response((txn, call), response, model, findings);
            }
            Outcome::Compacted if !named(txn.ops()).any(|named| named < call.compacted_max) => {
                findings.add("a read is refused without a compaction", || json(record));
            }
            _ => {}
        }
        finished.push((txn, call));
    }
    let mut causes = Causes::default();
    for (&revision, &events) in &model.changes {
        if acknowledged.contains(&revision) {
            continue;
        }
        let explains = |request: &Request<'_>| explains(*request, revision, events, model);
        let candidates = (0..unknown.len()).filter(|at| explains(&unknown[*at]));
        let candidates = Vec::from_iter(candidates);
        if let Some(id) = ended_lease(revision, events, model) {
            let time_ns = model.committed_by(revision);
            if candidates.is_empty() {
                leases.add_end(id, time_ns);
                continue;
            }
            if leases.may_have_ended(id, time_ns) {
                continue;
            }
        }
        if !causes.assign(revision, candidates) {
            let blamed = finished.iter().chain(&unknown).find(|op| explains(op));
            let kind = match blamed.map(|(_, call)| &call.outcome) {
                None => "a revision has no cause",
                Some(Outcome::Ok(_) | Outcome::Unknown(_)) => "a write took effect twice",
                Some(_) => "a failed write took effect",
            };
            findings.add(kind, || format!("{}, by {}", json(&events), json(&blamed)));
        }
    }
}

/// Returns the old revisions that some operations read.
fn named<'a>(ops: impl IntoIterator<Item = &'a Op>) -> impl Iterator<Item = i64> {
    ops.into_iter().filter_map(|op| match op {
        Op::Range { revision, .. } if *revision > 0 => Some(*revision),
        _ => None,
    })
}

fn check_response(
    request: Request<'_>,
    response: &Response,
    model: &Model<'_>,
    findings: &mut Findings,
) {
    let (txn, call) = request;
    let revision = response.revision;
    let read_at = revision - i64::from(response.has_written());
    let floor = model.revision_before(call.sent_ns);
    if read_at < floor {
        findings.add("a response is stale", || {
            format!("{} was sent after revision {floor}", json(&request))
        });
    }
    let branch = if response.succeeded {
        &txn.success
    } else {
        &txn.failure
    };
    if named(branch).any(|named| named < call.compacted_min) {
        findings.add("a compacted revision was read", || json(&request));
    }
    let before = model.state_at(read_at);
    let Some(before) = before.filter(|_| model.covers(read_at, revision)) else {
        return;
    };
    findings.operations += 1;
    let expected = evaluate(txn, before, revision, model);
    let mut replies = expected.replies.iter().zip(&response.replies);
    let is_right = expected.succeeded == response.succeeded
        && expected.replies.len() == response.replies.len()
        && replies
            .all(|(expected, reply)| expected.as_ref().is_none_or(|expected| expected == reply));
    if !is_right {
        findings.add("a response is wrong", || {
            format!("{}; expected {}", json(&request), json(&expected.replies))
        });
    }
    let events = model.changes.get(&revision).copied().unwrap_or_default();
    if response.has_written() && events != expected.events {
        findings.add("a write differs from its events", || {
            format!("{} has the events {}", json(&request), json(&events))
        });
    }
}

/// Returns true if a transaction, run at `revision`, would have had exactly these events.
fn explains((txn, call): Request<'_>, revision: i64, events: &[Event], model: &Model<'_>) -> bool {
    // This cheap test rules out nearly all.
    let may_cause = |event: &Event| {
        txn.ops().any(|op| match (op, &event.put) {
            (Op::Put { value, .. }, Some(kv)) => *value == kv.value,
            (Op::Delete(span), None) => span.contains(&event.key),
            _ => false,
        })
    };
    events.iter().all(may_cause)
        && model.revision_before(call.sent_ns) < revision
        && (model.state_at(revision - 1))
            .is_some_and(|before| evaluate(txn, before, revision, model).events == events)
}

/// Returns the lease of which a revision deletes all keys, if it does nothing else.
fn ended_lease(revision: i64, events: &[Event], model: &Model<'_>) -> Option<i64> {
    let lease_of = |event: &Event| match (&event.put, &event.previous) {
        (None, Some(previous)) if previous.lease != 0 => Some(previous.lease),
        _ => None,
    };
    let id = lease_of(events.first()?)?;
    let is_end = events.iter().all(|event| lease_of(event) == Some(id))
        && model.state_at(revision)?.values().all(|kv| kv.lease != id);
    is_end.then_some(id)
}

/// A matching of revisions with transactions of unknown outcome. Several deletions can explain one
/// revision, so an earlier choice may have to change.
#[derive(Default)]
struct Causes {
    candidates: BTreeMap<i64, Vec<usize>>,
    revision_of: BTreeMap<usize, i64>,
}

impl Causes {
    /// Gives `revision` a cause of its own. Returns false if that is impossible.
    fn assign(&mut self, revision: i64, candidates: Vec<usize>) -> bool {
        self.candidates.insert(revision, candidates);
        self.augment(revision, &mut BTreeSet::new())
    }

    fn augment(&mut self, revision: i64, tried: &mut BTreeSet<usize>) -> bool {
        for candidate in self.candidates[&revision].clone() {
            let other = self.revision_of.get(&candidate).copied();
            if tried.insert(candidate) && other.is_none_or(|other| self.augment(other, tried)) {
                self.revision_of.insert(candidate, revision);
                return true;
            }
        }
        false
    }
}
