//! The delivery of a home's decisions, until all keys are acknowledged (rules T7, T9).
//!
//! This state is only in the head's memory. A new head builds it again from the open decisions.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::time::Mono;
use catena_proto::transaction::{AttemptId, Decision, LogPosition, TransactionBody, Verdict};

use crate::replica::mutant::ActiveMutant;
use crate::replica::transaction::io::TransactionOutput;
use crate::replica::transaction::participant::REPEAT_EVERY;
use crate::replica::{Mutant, Outputs};

/// The open decisions that this head works on.
#[derive(Clone, Debug, Default)]
pub(in crate::replica::transaction) struct Resolutions {
    pending: BTreeMap<AttemptId, Resolution>,
    /// The decisions whose keys are all acknowledged, with the positions of the acknowledgments.
    complete: BTreeMap<AttemptId, Vec<LogPosition>>,
}

/// The delivery of one decision to the shards of its transaction.
#[derive(Clone, Debug)]
pub(super) struct Resolution {
    verdict: Verdict,
    /// The keys that no shard has acknowledged.
    remaining: Vec<KeyRange>,
    resolves: Vec<LogPosition>,
    repeat_at: Mono,
}

impl Resolution {
    pub(super) fn new(decision: &Decision, position: LogPosition, repeat_at: Mono) -> Self {
        Self {
            verdict: committed(decision, position),
            remaining: decision
                .parts
                .iter()
                .map(|(span, _)| span.clone())
                .collect(),
            resolves: Vec::new(),
            repeat_at,
        }
    }

    /// Records an acknowledgment. If it covers only a part of a range, returns the rest. A split
    /// has moved those keys to a shard that has not been sent the `Resolve` yet.
    pub(super) fn acknowledge(&mut self, range: &KeyRange, position: LogPosition) -> Vec<KeyRange> {
        let covered = self
            .remaining
            .extract_if(.., |span| span.overlap(range).is_some());
        let covered: Vec<KeyRange> = covered.collect();
        self.resolves.extend(covered.first().map(|_| position));
        let before = KeyRange {
            start: Bytes::new(),
            end: Some(range.start.clone()),
        };
        let after = range.end.clone().map(|start| KeyRange { start, end: None });
        let outside = |span: &KeyRange| {
            [
                span.overlap(&before),
                after.as_ref().and_then(|after| span.overlap(after)),
            ]
        };
        let left: Vec<KeyRange> = covered.iter().flat_map(outside).flatten().collect();
        self.remaining.extend_from_slice(&left);
        left
    }

    pub(super) const fn verdict(&self) -> Verdict {
        self.verdict
    }

    /// Returns a `Resolve` for each range that no shard has acknowledged.
    pub(super) fn messages(&self, attempt: AttemptId) -> impl Iterator<Item = TransactionOutput> {
        self.remaining
            .iter()
            .map(move |range| self.message(attempt, range))
    }

    fn message(&self, attempt: AttemptId, range: &KeyRange) -> TransactionOutput {
        let verdict = self.verdict;
        TransactionOutput::Send {
            key: range.start.clone(),
            body: TransactionBody::Resolve { attempt, verdict },
        }
    }
}

impl Resolutions {
    pub(super) fn insert(&mut self, attempt: AttemptId, resolution: Resolution) {
        if resolution.remaining.is_empty() {
            self.complete.insert(attempt, resolution.resolves);
        } else {
            self.pending.insert(attempt, resolution);
        }
    }

    pub(super) fn contains(&self, attempt: AttemptId) -> bool {
        self.pending.contains_key(&attempt) || self.complete.contains_key(&attempt)
    }

    /// Adds a decision that needs no acknowledgment here.
    pub(super) fn insert_complete(&mut self, attempt: AttemptId) {
        self.complete.insert(attempt, Vec::new());
    }

    /// Removes a decision whose keys are all acknowledged, and returns the positions of its
    /// resolves.
    pub(super) fn pop_complete(&mut self) -> Option<(AttemptId, Vec<LogPosition>)> {
        self.complete.pop_first()
    }

    /// T9: counts a shard's acknowledgment for `range`.
    pub(in crate::replica::transaction) fn on_resolved(
        &mut self,
        attempt: AttemptId,
        range: &KeyRange,
        position: LogPosition,
        mutant: ActiveMutant,
        out: &mut Outputs,
    ) {
        let Some(mut resolution) = self.pending.remove(&attempt) else {
            return;
        };
        // T9: keys are counted, not shards. After a split, the parent's acknowledgment does not
        // cover the child, which has its own copy of the locks.
        for left in resolution.acknowledge(range, position) {
            if mutant.is(Mutant::ForgetBeforeCovered) {
                resolution.remaining.retain(|range| *range != left);
            } else {
                out.transactions.push(resolution.message(attempt, &left));
            }
        }
        self.insert(attempt, resolution);
    }

    /// Repeats each overdue `Resolve` whose decision is at or before `committed`.
    pub(super) fn repeat(&mut self, now: Mono, committed: Seq, out: &mut Outputs) {
        for (attempt, resolution) in &mut self.pending {
            let is_committed = matches!(resolution.verdict,
            Verdict::Committed { decision, .. } if decision.seq <= committed);
            if is_committed && resolution.repeat_at <= now {
                resolution.repeat_at = now.plus(REPEAT_EVERY);
                for range in &resolution.remaining {
                    // The silence may mean that the shard has another head by now.
                    out.transactions
                        .push(TransactionOutput::Locate(range.start.clone()));
                    out.transactions.push(resolution.message(*attempt, range));
                }
            }
        }
    }
}

/// Returns the verdict of the decision at `position`, which an earlier head may have logged.
pub(super) const fn committed(decision: &Decision, position: LogPosition) -> Verdict {
    Verdict::Committed {
        branch: decision.branch,
        decision: LogPosition {
            // T2: an attempt is decided in the epoch in which it began.
            epoch: decision.attempt.origin.epoch,
            ..position
        },
    }
}
