//! The receiving end of a link: handshake and log truncation (L2), records and lease rounds (L3,
//! R1), and acknowledgements.

use catena_proto::config::Role;
use catena_proto::ids::{LinkId, NodeId, Seq};
use catena_proto::limits;
use catena_proto::message::{Body, CommitUp, Forward, Hello, Round, Shortage, Welcome};
use catena_proto::time::Mono;

use super::state_transfer::Transfer;
use crate::replica::log::window::{ForkPoint, Origins};
use crate::replica::{Event, Mutant, Outputs, Persist, Replica};

/// A follower acknowledges after this many bytes, so that the sender's window reopens in time.
const ACK_EVERY_BYTES: usize = limits::FORWARD_WINDOW_BYTES_MAX / 8;

/// Interval at which a learner reports its position even without changes. A source that lost the
/// link responds with `Unlink`.
const KEEPALIVE_EVERY: std::time::Duration = std::time::Duration::from_millis(500);

/// Length of a source's log, in records, from which an empty learner asks for a state transfer
/// although that log is complete. The state has each key once, and the log every write of it.
const REPLAY_RECORDS_MAX: u64 = 1 << 16;

/// The link to the predecessor, or to a learner's source.
#[derive(Clone, Debug)]
pub(in crate::replica) struct UpLink {
    pub(super) peer: NodeId,
    pub(super) link: LinkId,
    /// The position up to which all upstream members have durable logs. Restarts at 0 on each link
    /// (L3).
    watermark: Seq,
    /// The peer's commit point, as last reported.
    known_commit: Seq,
    pub(super) learner: bool,
    /// The time of a learner's last keepalive.
    keepalive_at: Mono,
    round_up: Option<Round>,
    sent_commit: Seq,
    sent_received: Seq,
    sent_durable: Seq,
    sent_shortage: Option<Shortage>,
    unacked_bytes: usize,
    /// True if the last `Commit` message may have been lost and must be resent.
    pub(super) dirty: bool,
    pub(super) transfer: Option<Transfer>,
}

impl UpLink {
    pub(in crate::replica) const fn watermark(&self) -> Seq {
        self.watermark
    }

    pub(in crate::replica) const fn known_commit(&self) -> Seq {
        self.known_commit
    }

    pub(in crate::replica) const fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }
}

/// The result of comparing the local log with a `Hello`.
enum LogMatch {
    /// The logs agree up to this position.
    Resume(Seq),
    /// The sender's log cannot bring this replica up to date, so a state transfer is needed.
    Transfer,
    /// The sender is behind this replica, and must retry later.
    Wait,
    /// The logs have forked in a way that truncation must not repair (L2).
    Fork(Seq, String),
}

impl Replica {
    /// L2: handles the `Hello` with which a predecessor or source opens a link.
    pub(in crate::replica) fn on_hello(
        &mut self,
        now: Mono,
        from: NodeId,
        hello: Hello,
        out: &mut Outputs,
    ) {
        if !self.may_follow(from, &hello, out) {
            return;
        }
        let newer = |up: &UpLink| {
            up.peer != from
                || up.link.incarnation != hello.link.incarnation
                || up.link.no <= hello.link.no
        };
        if !self.up.as_ref().is_none_or(newer) {
            return;
        }
        match self.compare_logs(&hello) {
            LogMatch::Resume(at) => {
                if at < self.log.last() {
                    self.truncate_log(at, out);
                    if !self.has_mutant(Mutant::CutKeepsLinkDown) {
                        // L2: a truncation closes our own downstream links.
                        self.down.clear();
                    }
                }
                self.link_up(now, from, &hello, None);
                self.welcome(from, &hello, at, false, out);
            }
            // The sender repeats its `Hello`.
            LogMatch::Transfer if !self.prepare_wipe(out) => {}
            LogMatch::Transfer => {
                let run = self.new_transfer(now, &hello);
                self.link_up(now, from, &hello, Some(run));
                self.welcome(from, &hello, Seq::ZERO, true, out);
                self.request_chunk(now, out);
                out.events.push(Event::Scan { done: false });
            }
            LogMatch::Wait => {}
            LogMatch::Fork(at, evidence) => {
                let body = Body::Fork {
                    link: hello.link,
                    at,
                    evidence: evidence.clone(),
                };
                self.send(from, body, out);
                self.fence(evidence, out);
            }
        }
    }

    /// Returns true if the `Hello` comes from the node we should follow, and is addressed to this
    /// disk (C4).
    fn may_follow(&self, from: NodeId, hello: &Hello, out: &mut Outputs) -> bool {
        let Some(chain) = self.chain() else {
            return false;
        };
        let refused = |why: &str, out: &mut Outputs| {
            out.events.push(Event::PeerRefused {
                from,
                why: why.to_owned(),
            });
            false
        };
        let any_disk = self.has_mutant(Mutant::DiskIdIgnored);
        if hello.to_disk != self.id.disk && !any_disk {
            return refused("Hello is addressed to another disk of this node (C4)", out);
        }
        if chain.member(from, hello.from_disk).is_none() && !any_disk {
            return refused("Hello comes from a disk that is not a member (C4)", out);
        }
        if hello.last < hello.retained_after || hello.origins.is_empty() {
            return refused("Hello has an inconsistent log range", out);
        }
        match self.role() {
            Some(Role::Middle | Role::Tail) => {
                !hello.learner
                    && chain
                        .predecessor(self.id.node)
                        .is_some_and(|m| m.node == from)
            }
            Some(Role::Head | Role::Solo) => false,
            None => hello.learner && self.learner.is_wanted(),
        }
    }

    /// Compares the local log with the sender's (L2), without changing any state.
    fn compare_logs(&self, hello: &Hello) -> LogMatch {
        let kept = self.commit().max(self.state.applied());
        // A synced member has all committed records, so only other replicas may need a transfer.
        let may_transfer = !self.is_synced();
        if self.state.is_invalid() && may_transfer {
            return LogMatch::Transfer;
        }
        let theirs = Origins::new(hello.origins.clone(), hello.retained_after);
        let by_epoch_only = self.has_mutant(Mutant::IdentityByEpochAndSeq);
        let fork = self
            .log
            .origins
            .fork(self.log.last(), &theirs, hello.last, |a, b| {
                a == b || (by_epoch_only && a.epoch == b.epoch)
            });
        match fork {
            ForkPoint::Agreed { at, mine, theirs } => {
                if at < kept {
                    if hello.learner && theirs.is_none() {
                        // A source with a shorter log is only lagging, not forked.
                        return LogMatch::Wait;
                    }
                    if self.has_mutant(Mutant::CutBelowCommit) {
                        return LogMatch::Resume(at);
                    }
                    return LogMatch::Fork(
                        at,
                        self.fork_evidence(at, hello, "below the local commit point"),
                    );
                }
                if let (Some(mine), Some(theirs)) = (mine, theirs)
                    && theirs.epoch < mine.epoch
                    && self.is_synced()
                {
                    return LogMatch::Fork(
                        at,
                        self.fork_evidence(
                            at,
                            hello,
                            "and the predecessor's next record is from an older epoch",
                        ),
                    );
                }
                if self.state.is_partial() {
                    if at < self.state.applied() || self.is_synced() {
                        return LogMatch::Wait;
                    }
                    return LogMatch::Transfer;
                }
                let is_empty = self.log.last() == Seq::ZERO && kept == Seq::ZERO;
                // A transfer from a source that has applied nothing leaves the learner empty.
                let is_new = is_empty && !self.learner.has_transferred();
                if hello.learner && is_new && hello.last.get() > REPLAY_RECORDS_MAX {
                    return LogMatch::Transfer;
                }
                LogMatch::Resume(at)
            }
            ForkPoint::Below { known } if known <= kept => LogMatch::Fork(
                known,
                self.fork_evidence(known, hello, "at or below the local commit point"),
            ),
            ForkPoint::Below { .. } | ForkPoint::Apart if may_transfer && hello.last >= kept => {
                LogMatch::Transfer
            }
            ForkPoint::Below { .. } | ForkPoint::Apart if hello.learner => LogMatch::Wait,
            ForkPoint::Below { known: at } => LogMatch::Fork(
                at,
                self.fork_evidence(at, hello, "and nothing earlier is retained"),
            ),
            ForkPoint::Apart => {
                let at = self.log.last();
                LogMatch::Fork(
                    at,
                    self.fork_evidence(at, hello, "and the logs share no position"),
                )
            }
        }
    }

    fn fork_evidence(&self, at: Seq, hello: &Hello, what: &str) -> String {
        format!(
            "rule L2: in epoch {} the logs of node {} (ends at {}, committed {}) and of its \
             predecessor (holds {}..{}) diverge after {at}, {what}",
            self.epoch(),
            self.id.node,
            self.log.last(),
            self.commit(),
            hello.retained_after,
            hello.last,
        )
    }

    fn link_up(&mut self, now: Mono, from: NodeId, hello: &Hello, transfer: Option<Transfer>) {
        let end = self.log.last();
        self.catch_up
            .begin(now, end, hello.last, transfer.is_some());
        self.learner.on_link();
        self.up = Some(UpLink {
            peer: from,
            link: hello.link,
            watermark: Seq::ZERO,
            known_commit: if transfer.is_some() {
                Seq::ZERO
            } else {
                hello.commit
            },
            learner: hello.learner,
            keepalive_at: now,
            round_up: None,
            sent_commit: Seq::ZERO,
            sent_received: Seq::ZERO,
            sent_durable: Seq::ZERO,
            sent_shortage: None,
            unacked_bytes: 0,
            dirty: true,
            transfer,
        });
        if self.role().is_some() && !self.sync.is_in_sync() {
            // S2: the end of the predecessor's log at this handshake.
            self.sync.set_barrier(Some(hello.last));
        }
    }

    fn welcome(
        &self,
        to: NodeId,
        hello: &Hello,
        resume_after: Seq,
        scan_wanted: bool,
        out: &mut Outputs,
    ) {
        let welcome = Welcome {
            link: hello.link,
            incarnation: self.id.incarnation,
            disk: self.id.disk,
            resume_after,
            scan_wanted,
        };
        self.send(to, Body::Welcome(welcome), out);
    }

    /// Handles records, the watermark and lease rounds from upstream.
    pub(in crate::replica) fn on_forward(
        &mut self,
        now: Mono,
        from: NodeId,
        forward: Forward,
        out: &mut Outputs,
    ) {
        let on_link = |up: &UpLink| up.peer == from && up.link == forward.link;
        if !self.up.as_ref().is_some_and(on_link) {
            // L3: frames of other links are dropped, and the sender learns that its link is gone.
            return self.send(from, Body::Unlink { link: forward.link }, out);
        }
        for group in forward.groups {
            if group.last <= self.log.last() {
                continue;
            }
            let (first, last) = (group.first, self.log.last());
            let refused = match group.check() {
                Ok(()) if first == last.next() => None,
                Ok(()) => Some(format!(
                    "records starting at {first} do not follow the log's end at {last}"
                )),
                Err(error) => Some(error.to_string()),
            };
            if let Some(why) = refused {
                out.events.push(Event::PeerRefused { from, why });
                self.up = None;
                return self.send(from, Body::Unlink { link: forward.link }, out);
            }
            if !self.can_follow(&group) {
                self.leave_history(out);
                return self.send(from, Body::Unlink { link: forward.link }, out);
            }
            if let Some(up) = &mut self.up {
                up.unacked_bytes += group.weight();
            }
            self.catch_up.on_records(group.weight(), group.last);
            out.persist.push(Persist::Append(group.clone()));
            self.push_group(group);
        }
        if let Some(up) = &mut self.up {
            up.watermark = up.watermark.max(forward.watermark);
            up.known_commit = up.known_commit.max(forward.commit);
        }
        if let Some(round) = forward.round {
            self.on_round_down(now, round, forward.link);
        }
        if let Some(round) = forward.completed {
            self.lease.complete(round);
        }
    }

    /// Handles a lease round from upstream (R1): promises to respect its lease and, if the round is
    /// new here, forwards it to the successor or, at the tail, sends it back upstream.
    fn on_round_down(&mut self, now: Mono, round: Round, via: LinkId) {
        if std::time::Duration::from_millis(u64::from(round.lease_ms)) > limits::LEASE_MAX {
            return;
        }
        self.promise(now, round);
        if !self.lease.on_down(now, round, via) {
            return;
        }
        if self.has_mutant(Mutant::LeaseBeforeCompletion) {
            self.lease.complete(round);
        }
        match self.role() {
            Some(Role::Middle) => self.forward_round(round),
            Some(Role::Tail) => self.return_round(round),
            Some(Role::Head | Role::Solo) | None => {}
        }
    }

    /// Returns a round upstream, on the link on which it arrived.
    pub(in crate::replica) fn return_round(&mut self, round: Round) {
        let via = self.lease.on_up(round).flatten();
        if let Some(up) = self.up.as_mut().filter(|up| Some(up.link) == via) {
            up.round_up = Some(round);
        }
    }

    /// Sends any new commit point, received and durable positions, and lease round upstream.
    pub(in crate::replica) fn flush_up(&mut self, out: &mut Outputs) {
        let commit = self.commit().min(self.log.last());
        let (received, durable) = (self.log.last(), self.log.durable());
        let shortage = self.shortage();
        let Some(up) = &mut self.up else { return };
        let has_update = up.dirty
            || shortage != up.sent_shortage
            || up.round_up.is_some()
            || (!up.learner && commit > up.sent_commit)
            || (up.learner && durable > up.sent_durable);
        if !has_update && up.unacked_bytes < ACK_EVERY_BYTES {
            return;
        }
        // Backpressure: the window stays closed while the engine lags, which bounds memory.
        // Uncommitted records do not count as lag. All of them may be needed to reach the barrier,
        // and nothing commits before that.
        let lag_max = 2 * self.memory.pending;
        let received = match self.log.exceeds(self.state.applied(), commit, lag_max) {
            true => up.sent_received,
            false => received,
        };
        if !has_update && received <= up.sent_received {
            return;
        }
        up.dirty = false;
        up.sent_shortage = shortage;
        if received > up.sent_received {
            up.unacked_bytes = 0;
        }
        (up.sent_commit, up.sent_received, up.sent_durable) = (commit, received, durable);
        let body = CommitUp {
            link: up.link,
            // A learner has no influence on the commit point.
            commit: if up.learner { Seq::ZERO } else { commit },
            received,
            durable,
            round: up.round_up.take(),
            shortage,
        };
        let peer = up.peer;
        self.send(peer, Body::Commit(body), out);
    }

    /// M4: makes a learner resend its position. A source that lost the link through a broken stream
    /// or a restart has forgotten the learner, and would not notify it.
    pub(in crate::replica) fn send_keepalive(&mut self, now: Mono) {
        let due = |up: &&mut UpLink| up.learner && now.since(up.keepalive_at) >= KEEPALIVE_EVERY;
        if let Some(up) = self.up.as_mut().filter(due) {
            up.keepalive_at = now;
            up.dirty = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::op::{Command, WriteOp};

    use crate::replica::{Input, MemoryBudget};
    use crate::sim::{World, execute};

    #[test]
    fn uncommitted_records_never_close_the_window() {
        let mut world = World::default();
        let play = |world: &mut World, lines: &[&str]| {
            for line in lines {
                execute(world, line).expect("a valid command");
            }
        };
        play(&mut world, &["nodes 1,2", "chain 1,2", "crash 2"]);
        let (key, value) = ("k".into(), "v".into());
        let op = WriteOp::Put { value };
        world.submit(1, None, Command::Write { key, op });
        play(&mut world, &["run 100", "restart 2"]);
        world.step(
            2,
            Input::Room(MemoryBudget {
                pending: 0,
                kept: 0,
            }),
        );
        // Node 2 receives the record, but nothing is synced, so it cannot commit.
        let round = ["tick 100", "deliver 1->2 all", "deliver 2->1 all"];
        play(&mut world, &round.repeat(5));
        let transcript = world.take_transcript();
        assert!(transcript.contains("commit=0 received=1"), "{transcript}");
    }
}
