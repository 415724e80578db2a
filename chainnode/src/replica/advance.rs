//! Work that follows every input: getting in sync (S2), advancing the commit point, sending on
//! links, replying and applying.

use bytes::Bytes;
use catena_proto::config::Role;
use catena_proto::ids::Seq;
use catena_proto::time::Mono;

use super::epoch::usage::Activity;
use super::{Apply, Event, Mutant, Outputs, Replica};

impl Replica {
    /// Does all work that the current state allows: committing, sending, replying, applying and
    /// arming timers. Idempotent.
    pub(super) fn advance(&mut self, now: Mono, out: &mut Outputs) {
        // The order lets one input take effect in one step: an expired lease wait can bring the
        // replica in sync, which can commit records, which can fork a child and release replies.
        self.update_pause();
        self.advance_deletion(out);
        self.advance_staging(out);
        let epoch = self.epoch();
        self.lease_waits
            .advance(now, epoch, &mut self.meta, &mut self.timers, out);
        self.advance_in_sync(out);
        self.advance_suffix();
        self.advance_commit();
        self.advance_floor(out);
        self.advance_splits(out);
        self.advance_take_over(now, out);
        // T10: this drops the records that a commit has closed, so it must follow the forks. A
        // child inherits those that were open at its split record.
        self.advance_transactions(now, out);
        self.advance_seal(now, out);
        // The steps above may have appended records, which leave in the same step.
        self.open_links(now, out);
        self.flush_down(out);
        self.flush_up(out);
        self.reply_committed(out);
        self.apply_committed(out);
        self.merges
            .expedite_last_records(self.positions.applying(), out);
        self.advance_clock(now);
        self.continue_expiry(now, out);
        self.update_freshness(now);
        self.arm_round(now, out);
        self.arm_retry(now, out);
    }

    /// Marks the replica in sync (S2) once its log is durable up to the barrier and any predecessor
    /// is in sync. No wait for an old lease may remain (R3), and `synced_for` must be durable first
    /// (S1).
    fn advance_in_sync(&mut self, out: &mut Outputs) {
        if self.sync.is_in_sync()
            || !self.lease_waits.is_empty()
            || self.is_fenced()
            || !self.serving_phase()
        {
            return;
        }
        let Some(member) = self.membership() else {
            return;
        };
        let barrier_met = match (self.role(), self.sync.barrier()) {
            (_, None) => false,
            (Some(Role::Head | Role::Solo), Some(barrier)) => {
                // M3: an unsynced head or solo never becomes in sync by itself.
                self.is_synced() && self.log.durable() >= barrier
            }
            (_, Some(barrier)) => {
                // Only an in-sync predecessor opens a link. Any state transfer must have finished.
                let is_complete = self.up.as_ref().is_some_and(|up| !up.is_transferring())
                    && self.state.is_complete();
                let reached = if self.has_mutant(Mutant::InSyncOnReceipt) {
                    self.log.last()
                } else {
                    self.log.durable()
                };
                // Transferred rows are not in the log, so they are durable only after a flush.
                let is_complete = is_complete && self.positions.flushed() >= self.log.start();
                // L2: if a crash brought records of an older epoch back, a successor that has this
                // epoch's records would take them for a fork.
                let is_complete = is_complete && !self.log.is_truncating();
                is_complete && (reached >= barrier || self.has_mutant(Mutant::NoBarrier))
            }
        };
        if !barrier_met {
            return;
        }
        // S1: the mark must be durable before anything relies on it. The completion of this write
        // is another input, which brings the replica in sync.
        if !self.is_synced() {
            let period = (member.disk, member.joined_epoch);
            self.meta.change(out, |meta| meta.synced_for = Some(period));
            if !self.has_mutant(Mutant::InSyncOnReceipt) {
                return;
            }
        }
        self.sync.enter();
        let event = Event::InSync {
            epoch: self.epoch(),
            joined_epoch: member.joined_epoch,
        };
        out.events.push(event);
    }

    /// Advances the commit point. The tail commits up to the minimum of its durable position and
    /// the watermark; a follower adopts its upstream peer's commit point.
    fn advance_commit(&mut self) {
        let durable = self.log.durable();
        // What is committed upstream is committed everywhere, and the handshake has made this log a
        // prefix of the peer's (L2). A log that a state transfer will replace has no such proof.
        if let Some(up) = self.up.as_ref().filter(|up| !up.is_transferring()) {
            self.positions.commit_to(up.known_commit().min(durable));
        }
        // R3: a former member may still serve reads under an old lease, and would miss a write that
        // committed now. S1: an unsynced log may lack committed records.
        if !self.sync.is_in_sync() || !self.lease_waits.is_empty() {
            return;
        }
        let own = if self.has_mutant(Mutant::CommitWithoutOwnSync) {
            self.log.last()
        } else {
            durable
        };
        let reached = match (self.role(), &self.up) {
            (Some(Role::Solo), _) => durable,
            // Members sync in parallel, so the tail's own sync proves nothing about its
            // predecessors. The watermark does.
            (Some(Role::Tail), Some(up)) => own.min(up.watermark()),
            // The head and the middle members learn of commits from their successors.
            _ => Seq::ZERO,
        };
        // M4: a transferred row proves that its record was committed. After a restart this may be
        // the only proof: a successor that needs a transfer gets none until these records are
        // applied here, and nothing commits without that successor.
        let copied = self.state.merge_until().min(durable);
        let reached = self.committable(reached).max(copied);
        self.positions.commit_to(reached);
    }

    /// X1: decides after each step of the head how much longer log time runs.
    fn advance_clock(&mut self, now: Mono) {
        if !self.is_head() {
            return;
        }
        let has_committed = self.clock.observe_commit(self.disclosed());
        let is_ready = self.disclosed() == self.last() && self.write_refusal().is_none();
        if is_ready || self.has_mutant(Mutant::TtlCountsOutage) {
            let round = self.settings.round_every(Activity::Idle);
            self.clock.run_while_ready(now, round);
        } else if has_committed && self.head_refusal().is_none() && self.floor_refusal().is_none() {
            self.clock.run_after_commit(now);
        } else {
            // X1: a write is in flight, or the head refuses writes. If no commit follows soon, no
            // client can renew a TTL, so that time must not count against it.
            self.clock.stop_soon(now);
        }
    }

    /// Extends `fresh_until`. No write is acknowledged without this member while it holds a lease,
    /// or at any time if it is solo.
    fn update_freshness(&mut self, now: Mono) {
        let view = self.read_view();
        let until = if view.solo { now } else { view.lease_until };
        if view.barrier_passed && until > Mono::ZERO {
            self.sync.extend_freshness(until);
        }
    }

    /// Sends newly committed records to the engine, in order.
    fn apply_committed(&mut self, out: &mut Outputs) {
        if self.commit() <= self.positions.applying() {
            return;
        }
        // L2: committed records are never truncated, so their undo entries can go.
        self.sessions.commit(self.commit());
        // P4, J5: the engine must get a split or merge record between the records around it, and
        // nothing from a child before it has applied the fork.
        if self.ancestry.is_forking() || !self.apply_forks(out) || !self.apply_merge(out) {
            return;
        }
        if self.state.is_complete() {
            let end = self.meta.newest().and_then(|meta| meta.data_end.clone());
            self.apply_up_to(self.applicable(), end, out);
        }
    }

    /// Returns the last position that the engine may get, unless a split or merge record follows.
    #[inline]
    pub(super) fn applicable(&self) -> Seq {
        if self.seal().is_some() {
            // J7: a seal can become void even after its commit, so the engine never gets it. The
            // left shard waits for all other records, even withheld ones.
            return self.before_seal(self.commit());
        }
        // M4: transferred rows are already as new as `merge_until`.
        // F5: a staged copy is read from the engine, and must include the withheld records.
        let needed = self.down.needed_positions().map(|(_, needed)| needed);
        let forced = needed.fold(self.state.merge_until(), Seq::max);
        self.settled().max(forced.min(self.commit()))
    }

    /// Sends the engine the records up to `last`, for the keys before `data_end`.
    pub(super) fn apply_up_to(&mut self, last: Seq, data_end: Option<Bytes>, out: &mut Outputs) {
        if last <= self.positions.applying() {
            return;
        }
        // Everything above `applying` is in memory, since only applied groups are released.
        let groups = self
            .log
            .read(self.positions.applying(), last, usize::MAX)
            .unwrap_or_default();
        if let Some(last) = groups.last().map(|group| group.last) {
            self.positions.on_sent(last);
            out.apply.push(Apply::Groups {
                groups,
                merge_until: self.state.merge_until(),
                data_end,
                foreign: self.splits.foreign().to_vec(),
            });
        }
    }
}
