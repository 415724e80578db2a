//! The order of the requests that wait at a head for locks or rows (rule T5).
//!
//! Requests are ordered by their age, not by their arrival here. An attempt that has waited in one
//! shard therefore does not wait as long again in the next, while it holds the locks of the first.
//! Each waiter names one blocker, and is looked at again only when that one has gone.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::internal::transaction::{LockSet, PreparePart};
use catena_proto::time::Mono;

use super::claims::Claims;
use super::io::{Rows, Sender};
use crate::replica::{Refusal, Submission};

/// A waiter's place in the queue. The lowest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The local time at which the request began.
    pub(super) since: Mono,
    pub(super) no: u64,
}

impl Rank {
    const FIRST: Self = Self {
        since: Mono::ZERO,
        no: 0,
    };
    pub(super) const LAST: Self = Self {
        since: Mono::from_nanos(u64::MAX),
        no: u64::MAX,
    };
}

/// The reason why a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Blocker {
    /// The prepare at this position holds a conflicting lock.
    Prepare(Seq),
    /// An older request waits for a conflicting lock.
    Waiter(Rank),
}

/// The action of a waiter once it has its locks.
#[derive(Clone, Debug)]
pub(super) enum Work {
    /// A write within this shard.
    Write(Submission),
    Prepare(Sender, PreparePart),
    /// The removal of a key, whose deadline was `expires` at the position `as_of`.
    Expiry {
        key: Bytes,
        expires: LogTime,
        as_of: Seq,
    },
    /// A reader's pause, which stays in the queue to block others (T12).
    Pause(Sender, u64),
}

#[derive(Clone, Debug)]
pub(super) struct Waiter {
    pub(super) work: Work,
    pub(super) locks: LockSet,
    /// The time at which it stops waiting.
    pub(super) until: Mono,
    /// The memory of `work`, in bytes.
    pub(super) bytes: usize,
    /// The result of its last read, until it is used.
    pub(super) rows: Option<Result<Rows, Refusal>>,
    /// The number of its reads.
    pub(super) reads: usize,
    /// The applied position at which its search of ranges began, while that is outstanding.
    pub(super) search_from: Option<Seq>,
    /// True once `until` has been extended for a search.
    pub(super) has_searched: bool,
    /// `None` while it reads, or is about to run.
    blocker: Option<Blocker>,
}

impl Waiter {
    pub(super) const fn new(work: Work, locks: LockSet, until: Mono, bytes: usize) -> Self {
        Self {
            work,
            locks,
            until,
            bytes,
            rows: None,
            reads: 0,
            search_from: None,
            has_searched: false,
            blocker: None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    waiters: BTreeMap<Rank, Waiter>,
    pub(super) claims: Claims<Rank>,
    blocked: BTreeSet<(Blocker, Rank)>,
    /// The waiters whose blocker has gone, or whose rows have arrived.
    woken: BTreeSet<Rank>,
    searches: BTreeSet<(Seq, Rank)>,
    bytes: usize,
}

impl Queue {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn oldest_search(&self) -> Option<Seq> {
        self.searches.first().map(|(from, _)| *from)
    }

    pub(super) fn get(&self, rank: Rank) -> Option<&Waiter> {
        self.waiters.get(&rank)
    }

    /// Returns the waiters for which `is_wanted` holds.
    pub(super) fn find(&self, is_wanted: impl Fn(&Waiter) -> bool) -> Vec<Rank> {
        let found = self.waiters.iter().filter(|(_, waiter)| is_wanted(waiter));
        found.map(|(rank, _)| *rank).collect()
    }

    pub(super) fn insert(&mut self, rank: Rank, waiter: Waiter) {
        self.claims.insert(rank, &waiter.locks);
        self.bytes += waiter.bytes;
        self.searches
            .extend(waiter.search_from.map(|from| (from, rank)));
        self.waiters.insert(rank, waiter);
    }

    /// Removes a waiter. [`Self::wake`] must follow, unless it is inserted again.
    pub(super) fn remove(&mut self, rank: Rank) -> Option<Waiter> {
        let mut waiter = self.waiters.remove(&rank)?;
        self.claims.remove(rank, &waiter.locks);
        self.bytes -= waiter.bytes;
        self.woken.remove(&rank);
        if let Some(from) = waiter.search_from.take() {
            self.searches.remove(&(from, rank));
        }
        if let Some(blocker) = waiter.blocker.take() {
            self.blocked.remove(&(blocker, rank));
        }
        Some(waiter)
    }

    /// Removes a waiter for good.
    pub(super) fn cancel(&mut self, rank: Rank) -> Option<Waiter> {
        self.wake(Blocker::Waiter(rank));
        self.remove(rank)
    }

    pub(super) fn block(&mut self, rank: Rank, blocker: Blocker) {
        if let Some(waiter) = self.waiters.get_mut(&rank) {
            // The rows count toward no limit, and the wait may outdate them.
            (waiter.blocker, waiter.rows, waiter.reads) = (Some(blocker), None, 0);
            self.blocked.insert((blocker, rank));
            if let Some(from) = waiter.search_from.take() {
                self.searches.remove(&(from, rank));
            }
        }
    }

    /// Wakes the waiters of a blocker that has gone.
    pub(super) fn wake(&mut self, gone: Blocker) {
        let its_own = (gone, Rank::FIRST)..=(gone, Rank::LAST);
        for (_, rank) in self.blocked.extract_if(its_own, |_| true) {
            self.woken.insert(rank);
        }
    }

    pub(super) fn on_rows(&mut self, rank: Rank, rows: Result<Rows, Refusal>) {
        if let Some(waiter) = self.waiters.get_mut(&rank) {
            waiter.rows = Some(rows);
            self.woken.insert(rank);
        }
    }

    pub(super) fn next_woken(&mut self) -> Option<Rank> {
        self.woken.pop_first()
    }

    /// Returns all waiters in order.
    pub(super) fn into_waiters(self) -> impl Iterator<Item = Waiter> {
        self.waiters.into_values()
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::{NodeId, ShardId};

    use super::*;

    #[test]
    fn a_waiter_that_is_blocked_again_keeps_nothing_of_its_reads() {
        let (node, shard) = (NodeId::new(1), ShardId::new(1));
        let work = Work::Pause(Sender { node, shard }, 1);
        let waiter = Waiter {
            reads: 3,
            search_from: Some(Seq::new(5)),
            ..Waiter::new(work, LockSet::default(), Mono::ZERO, 0)
        };
        let mut queue = Queue::default();
        queue.insert(Rank::LAST, waiter);
        queue.on_rows(Rank::LAST, Err(Refusal::ReadAgain));
        assert_eq!(queue.oldest_search(), Some(Seq::new(5)));
        queue.block(Rank::LAST, Blocker::Prepare(Seq::new(7)));
        let waiter = queue.get(Rank::LAST).expect("it waits");
        assert_eq!((waiter.rows.is_some(), waiter.reads), (false, 0));
        assert_eq!(queue.oldest_search(), None);
    }
}
