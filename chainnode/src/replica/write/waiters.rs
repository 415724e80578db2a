//! The clients that wait at the head for their records to be committed.

use std::collections::VecDeque;

use catena_proto::ids::Seq;
use catena_proto::limits;
use catena_proto::limits::batch_overhead_bytes;
use catena_proto::op::{Found, Outcome};

use crate::replica::{Refusal, Reply, ReplyTo};

/// An evaluated request: its record's position, its outcome and the rows it read.
pub(in crate::replica) type PendingReply = (Seq, Outcome, Found);

#[derive(Clone, Debug)]
struct Waiter {
    seq: Seq,
    to: ReplyTo,
    outcome: Outcome,
    found: Found,
}

#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Waiters {
    /// In the order of their positions, and of their arrival within one.
    queue: VecDeque<Waiter>,
    /// The size of the rows in `queue`, in bytes.
    found_bytes: usize,
}

impl Waiters {
    pub(in crate::replica) fn is_full(&self) -> bool {
        self.queue.len() > limits::PENDING_RECORDS_MAX
    }

    pub(in crate::replica) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(in crate::replica) const fn found_bytes(&self) -> usize {
        self.found_bytes
    }

    pub(in crate::replica) fn push(&mut self, to: ReplyTo, (seq, outcome, found): PendingReply) {
        self.found_bytes += size_of_rows(&found);
        let waiter = Waiter {
            seq,
            to,
            outcome,
            found,
        };
        if self.queue.back().is_none_or(|last| last.seq <= seq) {
            self.queue.push_back(waiter);
        } else {
            // A retry waits for an earlier record.
            let at = self.queue.partition_point(|other| other.seq <= seq);
            self.queue.insert(at, waiter);
        }
    }

    /// Replies to the clients whose records are at or before `last`.
    pub(in crate::replica) fn reply_up_to(&mut self, last: Seq, replies: &mut Vec<Reply>) {
        while let Some(waiter) = self.queue.pop_front_if(|first| first.seq <= last) {
            self.found_bytes -= size_of_rows(&waiter.found);
            replies.push(Reply::done(waiter.to, waiter.outcome, waiter.found));
        }
    }

    /// Reports to all clients that their outcome is unknown, because this replica has stopped being
    /// the head. Other members may still commit their records.
    pub(in crate::replica) fn interrupt(&mut self, replies: &mut Vec<Reply>) {
        self.found_bytes = 0;
        let waiters = self.queue.drain(..);
        replies.extend(waiters.map(|waiter| Reply::refused(waiter.to, Refusal::Interrupted)));
    }
}

fn size_of_rows(found: &Found) -> usize {
    let rows = found.as_deref().unwrap_or_default();
    let values = rows.iter().flatten().map(|row| row.value.len());
    batch_overhead_bytes(rows.len()) + values.sum::<usize>()
}
