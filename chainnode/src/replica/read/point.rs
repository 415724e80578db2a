//! The read path, as pure checks on a snapshot of the replica's state.
//!
//! A reader takes a [`ReadView`], calls [`ReadView::admit`], reads the overlay and the engine, and
//! calls [`ReadView::verify`] with a *fresh* view before it responds. A process that paused in
//! between therefore returns no stale data (rule R2). The simulation interleaves these as separate
//! steps.

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{KeyRange, Role};
use catena_proto::ids::{Epoch, Incarnation, LogTime, Seq};
use catena_proto::op::Row;
use catena_proto::time::Mono;

use crate::replica::condition::Condition;
use crate::replica::log::overlay::Overlay;
use crate::replica::mutant::ActiveMutant;
use crate::replica::transaction::Transactions;
use crate::replica::write::append_delta::AppendDeltas;
use crate::replica::{Mutant, Replica};

/// A snapshot of the replica's state that determines whether a read may be served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadView {
    /// The epoch in force.
    pub epoch: Epoch,
    /// The incarnation of this process.
    pub incarnation: Incarnation,
    /// Linearizable reads may be served before this time; [`Mono::ZERO`] without a lease.
    pub lease_until: Mono,
    /// True for the only member of a chain, which needs no lease.
    pub solo: bool,
    /// True for an in-sync, unfenced member of a serving chain whose commit point has reached the
    /// barrier (rule S2).
    pub barrier_passed: bool,
    /// The newest commit point known.
    pub commit: Seq,
    /// The state's applied position.
    pub applied: Seq,
    /// The log time, from which remaining TTLs are computed.
    pub log_time: LogTime,
    /// True if the replica is synced for its membership period (S1), not fenced, and not in a state
    /// transfer.
    pub whole: bool,
    /// The time up to which the replica is known to have every acknowledged write; `None` if it has
    /// not been up to date since startup.
    pub fresh_until: Option<Mono>,
}

/// The reason why a replica refuses a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadRefusal {
    /// The replica is not a member, not in sync, or behind the barrier.
    #[error("the replica is not in sync in this epoch")]
    NotInSync,
    /// The replica's lease has expired, or it never had one.
    #[error("the replica holds no lease")]
    NoLease,
    /// The epoch or incarnation changed during the read.
    #[error("the chain changed during the read")]
    Changed,
    /// The replica is not synced: it lacks committed records, or its state transfer is incomplete.
    #[error("the replica is not synced: its state has gaps")]
    NotWhole,
}

impl ReadView {
    /// Checks that a linearizable read may begin now.
    ///
    /// # Errors
    /// [`ReadRefusal`]. Another member or a retry may succeed.
    pub fn admit(&self, now: Mono) -> Result<(), ReadRefusal> {
        // S2: a lease alone is not enough. The commit point must also cover all that earlier epochs
        // have acknowledged.
        if !self.barrier_passed {
            return Err(ReadRefusal::NotInSync);
        }
        // R2: the lease is used strictly before its end.
        if !self.solo && now >= self.lease_until {
            return Err(ReadRefusal::NoLease);
        }
        Ok(())
    }

    /// Checks that a stale read, which needs no lease, may be served. It sees all records up to
    /// `commit`.
    ///
    /// # Errors
    /// [`ReadRefusal::NotWhole`]: an unsynced replica serves no reads, not even stale ones (S1).
    pub const fn admit_stale(&self) -> Result<(), ReadRefusal> {
        if self.whole {
            Ok(())
        } else {
            Err(ReadRefusal::NotWhole)
        }
    }

    /// Returns an upper bound on the age of any acknowledged write that this replica lacks; `None`
    /// if it has not been up to date since startup.
    #[must_use]
    pub fn lag(&self, now: Mono) -> Option<Duration> {
        if self.solo && self.barrier_passed {
            return Some(Duration::ZERO);
        }
        self.fresh_until.map(|until| now.since(until))
    }

    /// Checks that a read that began under `self` may respond now, under the view `after`.
    ///
    /// # Errors
    /// [`ReadRefusal`]. The result must be discarded.
    pub fn verify(&self, after: &Self, now: Mono) -> Result<(), ReadRefusal> {
        // R2: epoch and incarnation must be the same at the start and at the response.
        if after.epoch != self.epoch || after.incarnation != self.incarnation {
            return Err(ReadRefusal::Changed);
        }
        // R2: the process may have been paused during the read, for longer than its lease.
        after.admit(now)
    }
}

/// The overlay's state of a key when a read arrives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyState {
    /// The overlay has no effect on the key, so the engine has the result.
    InEngine,
    /// The newest committed row, or `None` if the key is deleted. No newer write is pending.
    Committed(Option<Row>),
    /// Like `Committed`, for a long value given as append deltas. The base may be in the engine.
    Pieces(AppendDeltas),
    /// An uncommitted write or a lock is pending: wait until this position is committed and no
    /// prepare up to it locks the key (T11), then look again. If the write is truncated instead,
    /// the view's epoch or the overlay shows that.
    WaitFor(Seq),
}

/// The positions at which a linearizable read looks up its keys.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) struct ReadPoint {
    last: Seq,
    commit: Seq,
    pub(in crate::replica) readable: Seq,
    log_time: LogTime,
    mutant: ActiveMutant,
}

impl ReadPoint {
    #[inline]
    pub(in crate::replica) fn key_state(
        self,
        key: &[u8],
        overlay: &Overlay,
        transactions: &Transactions,
    ) -> KeyState {
        // T11: the transaction may be decided and its client may have the reply, although this
        // shard has not seen the resolve.
        if transactions.is_locked(key, self.last, self.mutant) {
            return KeyState::WaitFor(self.last);
        }
        match overlay.key_state(key, self.readable, self.log_time) {
            KeyState::WaitFor(_) if self.mutant.is(Mutant::ReadIgnoresPending) => {
                overlay.committed(key, self.commit, self.log_time)
            }
            found => found,
        }
    }
}

impl Replica {
    /// Returns the state that a read checks. Take a fresh one for [`ReadView::verify`].
    #[must_use]
    pub fn read_view(&self) -> ReadView {
        let (condition, has_keys) = (self.condition(), self.may_serve_keys());
        let has_passed = match condition {
            Condition::InSync => {
                self.sync.has_passed(self.commit()) || self.has_mutant(Mutant::NoBarrier)
            }
            Condition::Fenced | Condition::Outside | Condition::Creating { .. } => false,
            Condition::LeaseWait { .. } | Condition::StateTransfer => false,
            Condition::Unsynced | Condition::Synced => false,
        };
        ReadView {
            epoch: self.epoch(),
            incarnation: self.id.incarnation,
            lease_until: self.rounds.lease().until(),
            // A lease keeps a chain from committing without the reader. A solo member commits by
            // itself, and M2 never removes it, so it needs none.
            solo: self.role() == Some(Role::Solo),
            // S2: before the barrier, the commit point may be below a write that an earlier epoch
            // has acknowledged.
            barrier_passed: has_passed && has_keys && self.knows_withheld_keys(),
            commit: self.commit(),
            applied: self.applied(),
            log_time: self.clock.newest(),
            // S1: a stale read may be old, but must be a state that the shard has had. An unsynced
            // replica may have gaps.
            whole: condition.has_all_committed()
                && self.state.is_complete()
                && has_keys
                // Transferred rows may be newer than the commit point until the log catches up with
                // them.
                && self.state.merge_until() <= self.commit(),
            fresh_until: self.sync.fresh_until().or_else(|| {
                self.has_mutant(Mutant::AgeFromStart)
                    .then(|| self.rounds.promises().started())
            }),
        }
    }

    /// F1: returns the position after which a record keeps the linearizable reads of its keys
    /// waiting. A withheld record does so like an uncommitted one.
    #[inline]
    pub(crate) fn readable(&self) -> Seq {
        if self.has_mutant(Mutant::ReadShowsWithheld) {
            return self.commit();
        }
        self.disclosed()
    }

    /// Looks `key` up in the overlay, for a linearizable read.
    #[must_use]
    pub fn key_state(&self, key: &[u8]) -> KeyState {
        self.read_point()
            .key_state(key, &self.overlay, &self.transactions)
    }

    #[inline]
    pub(in crate::replica) fn read_point(&self) -> ReadPoint {
        ReadPoint {
            last: self.last(),
            commit: self.commit(),
            readable: self.readable(),
            log_time: self.clock.newest(),
            mutant: self.mutant,
        }
    }

    /// Returns true if a read of `key` that got [`KeyState::WaitFor`] with `seq` may now take the
    /// committed state. It waits for no later write or lock, or a hot key could never be read.
    #[inline]
    pub(crate) fn is_settled(&self, key: &[u8], seq: Seq) -> bool {
        self.readable() >= seq && !self.is_locked(key, seq)
    }

    /// Looks up the committed state of `key` in the overlay and ignores pending writes, for a stale
    /// read.
    #[must_use]
    pub fn committed_state(&self, key: &[u8]) -> KeyState {
        self.overlay
            .committed(key, self.commit(), self.clock.newest())
    }

    /// Returns the newest uncommitted record that touches `range`. A scan must wait for it.
    #[must_use]
    pub fn range_wait(&self, range: &KeyRange) -> Option<Seq> {
        if self.has_mutant(Mutant::ScanIgnoresPending) {
            return None;
        }
        self.overlay.range_wait(range, self.readable())
    }

    /// Returns the first key in scan order that an uncommitted record touches. A page that ends
    /// before it need not wait, because it implies nothing about the later keys.
    pub(crate) fn first_pending(&self, range: &KeyRange, reverse: bool) -> Option<Bytes> {
        let mut keys = self.overlay.pending_keys(range, self.readable());
        let first = if self.has_mutant(Mutant::PageChecksNewestPending) {
            keys.next()
        } else if reverse {
            keys.max()
        } else {
            keys.min()
        };
        first.map(Bytes::copy_from_slice)
    }

    /// Returns the committed state of each key in `range` that the engine may lack, in key order.
    #[must_use]
    pub fn overlay_range(&self, range: &KeyRange) -> Vec<(Bytes, KeyState)> {
        self.overlay
            .range(range, self.commit(), self.clock.newest())
    }

    /// Returns true if the overlay still has every record after `applied`, so that it completes an
    /// engine view taken at that position or later.
    #[must_use]
    pub fn overlay_covers(&self, applied: Seq) -> bool {
        self.overlay.covers(applied)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view() -> ReadView {
        ReadView {
            epoch: Epoch::new(3),
            incarnation: Incarnation::new(9),
            lease_until: Mono::from_millis(500),
            solo: false,
            barrier_passed: true,
            commit: Seq::new(7),
            applied: Seq::new(7),
            log_time: LogTime::new(70),
            whole: true,
            fresh_until: Some(Mono::from_millis(500)),
        }
    }

    #[test]
    fn a_read_is_refused_if_the_lease_expires_before_or_during_it() {
        let v = view();
        assert_eq!(v.admit(Mono::from_millis(499)), Ok(()));
        assert_eq!(v.admit(Mono::from_millis(500)), Err(ReadRefusal::NoLease));
        assert_eq!(
            v.verify(&v, Mono::from_millis(500)),
            Err(ReadRefusal::NoLease)
        );
    }

    #[test]
    fn a_result_is_discarded_if_epoch_or_incarnation_changed() {
        let v = view();
        let now = Mono::from_millis(1);
        let newer = ReadView {
            epoch: Epoch::new(4),
            ..v
        };
        assert_eq!(v.verify(&newer, now), Err(ReadRefusal::Changed));
        let restarted = ReadView {
            incarnation: Incarnation::new(10),
            ..v
        };
        assert_eq!(v.verify(&restarted, now), Err(ReadRefusal::Changed));
    }

    #[test]
    fn lag_counts_from_the_last_fresh_time_or_is_unknown() {
        let v = view();
        assert_eq!(v.lag(Mono::from_millis(400)), Some(Duration::ZERO));
        let late = v.lag(Mono::from_millis(700));
        assert_eq!(late, Some(Duration::from_millis(200)));
        let restarted = ReadView {
            fresh_until: None,
            ..v
        };
        assert_eq!(restarted.lag(Mono::from_millis(1)), None);
    }

    #[test]
    fn a_solo_member_needs_its_barrier_but_no_lease() {
        let v = ReadView {
            solo: true,
            lease_until: Mono::ZERO,
            ..view()
        };
        assert_eq!(v.admit(Mono::from_millis(1)), Ok(()));
        let behind = ReadView {
            barrier_passed: false,
            ..v
        };
        assert_eq!(
            behind.admit(Mono::from_millis(1)),
            Err(ReadRefusal::NotInSync)
        );
    }
}
