//! The range deletes and restores that clients have recorded at this node. They go to the node's
//! log at once, and from here to the masters' events and into the backup.

use bytes::Bytes;
use catena_proto::audit;
use catena_proto::wire::RecordedOperation;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum operations in memory.
const OPERATIONS_MAX: usize = 128;
/// The silence after which an operation counts as abandoned by its client.
const SILENCE_MS_MAX: u64 = 30_000;

/// A bounded list of operations, oldest first.
#[derive(Debug, Default)]
pub(crate) struct AuditTrail {
    entries: Mutex<Vec<Entry>>,
    /// Notified when an operation ends.
    pub(crate) ended: Notify,
}

#[derive(Debug)]
struct Entry {
    operation: RecordedOperation,
    stage: Stage,
    is_sent: bool,
}

/// The stage of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Running,
    /// A `DeleteRange` call has returned this `next_key`, with which the client may call again.
    ContinuesAt(Bytes),
    Ended,
}

impl AuditTrail {
    /// Adds an operation, or updates the one with the same ID and actor.
    pub(crate) fn record(&self, mut operation: RecordedOperation, stage: Stage) {
        let mut entries = self.entries.lock();
        let known = entries
            .iter()
            .position(|entry| is_same(&entry.operation, &operation));
        let known = known.map(|at| entries.remove(at));
        if let Some(known) = &known {
            operation.started_ms = operation.started_ms.min(known.operation.started_ms);
        }
        let (actor, range) = (operation.actor.as_str(), operation.range.as_str());
        let actor = if actor.is_empty() { "anonymous" } else { actor };
        let (action, started_ms) = (audit::action(&operation), operation.started_ms);
        let has_ended = stage == Stage::Ended;
        if has_ended {
            tracing::info!(
                actor,
                action,
                range,
                started_ms,
                "{}",
                audit::describe(&operation)
            );
        } else if known.is_none() {
            tracing::info!(
                actor,
                action,
                range,
                started_ms,
                "an operation on a range has begun"
            );
        }
        // An operation that was sent as abandoned is sent again only if it ends after all.
        let is_sent = known.is_some_and(|known| {
            known.is_sent && (stage != Stage::Ended || known.stage == Stage::Ended)
        });
        entries.push(Entry {
            operation,
            stage,
            is_sent,
        });
        audit::trim(&mut entries, OPERATIONS_MAX, |entry| entry.operation.keys);
        if has_ended {
            self.ended.notify_one();
        }
    }

    /// Returns the unfinished range delete of `actor` that continues at `key`.
    pub(crate) fn continued_at(
        &self,
        actor: &str,
        key: &Bytes,
        now_ms: u64,
    ) -> Option<RecordedOperation> {
        let (entries, stage) = (self.entries.lock(), Stage::ContinuesAt(key.clone()));
        let mut open = entries
            .iter()
            .filter(|entry| entry.stage == stage && !entry.is_over(now_ms));
        let found = open.rfind(|entry| entry.operation.actor == actor);
        found.map(|entry| entry.operation.clone())
    }

    pub(crate) fn all(&self) -> Vec<RecordedOperation> {
        self.entries
            .lock()
            .iter()
            .map(|entry| entry.operation.clone())
            .collect()
    }

    /// Returns the largest operation that is over, and that the masters do not have yet.
    pub(crate) fn next_unsent(&self, now_ms: u64) -> Option<RecordedOperation> {
        let entries = self.entries.lock();
        let unsent = entries
            .iter()
            .rev()
            .filter(|entry| !entry.is_sent && entry.is_over(now_ms));
        let largest = unsent.max_by_key(|entry| entry.operation.keys);
        largest.map(|entry| entry.operation.clone())
    }

    pub(crate) fn mark_sent(&self, operation: &RecordedOperation) {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries
            .iter_mut()
            .find(|entry| entry.operation == *operation)
        {
            entry.is_sent = true;
        }
    }
}

impl Entry {
    fn is_over(&self, now_ms: u64) -> bool {
        self.stage == Stage::Ended || now_ms.abs_diff(self.operation.updated_ms) > SILENCE_MS_MAX
    }
}

fn is_same(a: &RecordedOperation, b: &RecordedOperation) -> bool {
    (a.id, &a.actor) == (b.id, &b.actor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(id: u64, keys: u64, at_ms: u64) -> RecordedOperation {
        RecordedOperation {
            id,
            keys,
            started_ms: at_ms,
            updated_ms: at_ms,
            ..RecordedOperation::default()
        }
    }

    #[test]
    fn an_operation_is_sent_when_it_is_abandoned_and_again_if_it_ends() {
        let trail = AuditTrail::default();
        trail.record(operation(1, 0, 1000), Stage::Running);
        assert_eq!(trail.next_unsent(2000), None);
        let abandoned = trail.next_unsent(40_000).expect("silent for too long");
        trail.mark_sent(&abandoned);
        trail.record(operation(1, 5, 50_000), Stage::Running);
        assert_eq!(trail.next_unsent(90_000), None);
        trail.record(operation(1, 9, 90_000), Stage::Ended);
        let ended = trail.next_unsent(90_000).expect("the end");
        assert_eq!((ended.started_ms, ended.keys), (1000, 9));
    }

    #[test]
    fn a_large_delete_among_many_small_ones_is_kept_and_sent_first() {
        let trail = AuditTrail::default();
        for id in 0..1000 {
            trail.record(
                operation(id, if id == 7 { 500 } else { 1 }, id),
                Stage::Ended,
            );
        }
        assert_eq!(trail.all().len(), OPERATIONS_MAX);
        assert_eq!(trail.next_unsent(1000).map(|next| next.id), Some(7));
    }
}
