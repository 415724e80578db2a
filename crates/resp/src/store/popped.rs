//! The IDs of the jobs that a listener has popped recently, and whose next push looks like a producer's.
//!
//! A message of Celery's protocol 1 counts its retries only in its body, which may be pickled or
//! compressed. Sidekiq's scheduler enqueues a due job as any client does. The IDs of the jobs that a worker
//! has left unstarted are kept here too.

use std::hash::BuildHasher;

use bytes::Bytes;

use super::Executor;
use crate::commands::Call;
use crate::reply::Reply;
use crate::transaction::{Unit, id_in_protocol_1, sidekiq_id};

impl Executor {
    /// Takes the reply of a blocking command.
    pub(crate) fn note_popped(&self, call: &Call, reply: &Reply) {
        if let Reply::Array(items) = reply
            && let [_, Reply::Bulk(message)] = &items[..]
            && let Some(id) = id_in_protocol_1(message)
        {
            self.remember(call.rows().next(), id);
        }
    }

    /// Takes the `job` that `unit` has fetched.
    pub(crate) fn note_fetched(&self, unit: &Unit, job: &[u8]) {
        if let Some(id) = sidekiq_id(job) {
            self.remember(unit.first_row(), id);
        }
    }

    /// Returns false if the ID was remembered already.
    pub(crate) fn remember(&self, row: Option<&Bytes>, id: &[u8]) -> bool {
        let queues = &self.store.0.queues;
        let (digest, ids) = (queues.hasher.hash_one(id), &mut queues.of(row).popped);
        let is_new = !ids.contains(digest);
        ids.insert(digest);
        is_new
    }

    /// Returns true if [`Self::mark_retry`] would mark `push`.
    pub(crate) fn is_retry(&self, push: Call) -> bool {
        let mut unit = Unit::Call(push);
        self.mark_retry(&mut unit);
        matches!(unit, Unit::Call(push) if push.is_retry)
    }

    pub(crate) fn mark_retry(&self, unit: &mut Unit) {
        unit.mark_retry(|row: &Bytes, id| {
            let queues = &self.store.0.queues;
            let digest = queues.hasher.hash_one(id);
            queues.of(Some(row)).popped.contains(digest)
        });
    }
}
