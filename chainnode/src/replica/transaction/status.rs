//! The locks of a replica as reads see them (rules T11, T12), and as operators do.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;
use catena_proto::transaction::{LockMode, Prepare};

use super::Transactions;
use crate::replica::mutant::ActiveMutant;
use crate::replica::{Mutant, Replica};
use crate::space::quota::Allowances;

/// Counters of the work of a replica as a head, since its process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TransactionCounts {
    /// Transactions whose outcome it has logged as their home.
    pub(crate) decided: u64,
    /// Attempts that it has aborted for a conflict or an unavailable shard.
    pub(crate) aborted_attempts: u64,
    /// Requests that have waited for a lock.
    pub(crate) lock_waits: u64,
    /// Turns that it has granted.
    pub(crate) turns: u64,
    /// Those of them that have run out without a batch.
    pub(crate) expired_turns: u64,
}

/// The transactions of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TransactionStatus {
    /// Prepares that hold locks.
    pub(crate) prepares: usize,
    /// Decisions that wait for acknowledgments.
    pub(crate) decisions: usize,
    /// The size of both, in bytes.
    pub(crate) open_bytes: usize,
    /// Transactions that it coordinates.
    pub(crate) attempts: usize,
    /// Requests that wait for a lock or for rows.
    pub(crate) waiters: usize,
    /// On a head, how long it has seen its oldest lock, and the home key of that transaction.
    pub(crate) oldest_lock: Option<(Duration, Bytes)>,
    pub(crate) counts: TransactionCounts,
}

impl Transactions {
    /// Sets room aside for each prepare that has no resolve in the log, also of an earlier head.
    pub(in crate::replica) fn keep_room(&self, allowances: &mut Allowances) {
        let open = self.table.prepares().filter(|seq| self.table.is_open(*seq));
        for prepare in open.filter_map(|seq| self.table.prepare_at(seq)) {
            for effect in prepare.effects.iter().flatten() {
                allowances.on_prepared(effect);
            }
        }
    }
}

impl Replica {
    /// T11: returns true if a prepare at or before `up_to` may still change `key`. It does until
    /// its resolve is committed.
    #[inline]
    pub(crate) fn is_locked(&self, key: &[u8], up_to: Seq) -> bool {
        self.transactions.is_locked(key, up_to, self.mutant)
    }

    /// Like [`Self::is_locked`], for a range. Returns its first such key, or its last if `reverse`.
    pub(crate) fn locked_key(&self, range: &KeyRange, up_to: Seq, reverse: bool) -> Option<&Bytes> {
        let locks = self.transactions.table.locks.exclusive_in(range);
        let mut keys = locks
            .filter(|(_, seq)| self.transactions.blocks_reads(*seq, up_to, self.mutant))
            .map(|(key, _)| key);
        if reverse {
            keys.next_back()
        } else {
            keys.next()
        }
    }

    /// T12: returns the first key in scan order that keeps a page from being read at the commit
    /// point. A page may end before it.
    ///
    /// A later prepare does not count: its vote leaves only after every member knows its commit.
    pub(crate) fn page_obstacle(&self, range: &KeyRange, reverse: bool) -> Option<&Bytes> {
        if self.has_mutant(Mutant::PageIgnoresLock) {
            return None;
        }
        self.locked_key(range, self.commit(), reverse)
    }

    /// Returns the shard that must act to release the exclusive lock on `key`.
    pub(crate) fn awaited_for_key(&self, key: &[u8]) -> ShardId {
        let table = &self.transactions.table;
        table.awaited_shard(table.locks.exclusive_on(key).min(), self.tenure())
    }

    /// Returns the prepares whose resolves are not committed.
    pub(crate) fn open_prepares(&self) -> impl Iterator<Item = &Prepare> {
        let table = &self.transactions.table;
        table.prepares().filter_map(|seq| table.prepare_at(seq))
    }

    /// Returns true if the log has the resolve of one of [`Self::open_prepares`].
    pub(crate) fn has_logged_resolve(&self, prepare: &Prepare) -> bool {
        let table = &self.transactions.table;
        table
            .prepare(prepare.attempt)
            .is_none_or(|(seq, _)| !table.is_open(seq))
    }

    /// Returns the keys of this shard that a prepare may change.
    pub(crate) fn changed_keys<'a>(
        &'a self,
        prepare: &'a Prepare,
    ) -> impl Iterator<Item = &'a Bytes> {
        let locks = prepare.locks.keys.iter();
        let changed = locks.filter(|(key, mode)| {
            *mode == LockMode::Exclusive && self.config.accepts_key(key, self.mutant)
        });
        changed.map(|(key, _)| key)
    }

    pub(crate) fn transaction_status(&self, now: Mono) -> TransactionStatus {
        let (table, head) = (&self.transactions.table, &self.transactions.head);
        let coordinator = &self.transactions.coordinator;
        TransactionStatus {
            prepares: table.prepares().len(),
            decisions: table.decisions().len(),
            open_bytes: table.bytes(),
            attempts: coordinator.attempts().len(),
            waiters: head.queue.len(),
            oldest_lock: head.lock_ages.oldest(now, table),
            counts: TransactionCounts {
                aborted_attempts: coordinator.aborted_attempts(),
                ..self.transactions.counts
            },
        }
    }
}

impl Transactions {
    /// See [`Replica::is_locked`].
    #[inline]
    pub(in crate::replica) fn is_locked(
        &self,
        key: &[u8],
        up_to: Seq,
        mutant: ActiveMutant,
    ) -> bool {
        let blocks = |seq| self.blocks_reads(seq, up_to, mutant);
        !self.table.is_empty() && self.table.locks.exclusive_on(key).any(blocks)
    }

    fn blocks_reads(&self, prepare: Seq, up_to: Seq, mutant: ActiveMutant) -> bool {
        prepare <= up_to
            && !mutant.is(Mutant::ReadIgnoresLock)
            && (!mutant.is(Mutant::ReadTrustsUncommittedRelease) || self.table.is_open(prepare))
    }
}
