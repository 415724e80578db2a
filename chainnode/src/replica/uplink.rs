//! The follower's end of a link: handshake and cut (L2), records and rounds (L3, R1), scan (M4).

use catena_proto::config::Role;
use catena_proto::ids::{LinkId, NodeId, Seq};
use catena_proto::limits;
use catena_proto::message::{Body, CommitUp, Forward, Hello, Round, Shortage, Welcome};
use catena_proto::time::Mono;

use super::log::{ForkPoint, Origins};
use super::state_transfer::Transfer;
use super::{Event, Mutant, Outputs, Persist, Replica};

/// A follower says what it received after this many bytes, so that the sender's window opens in time.
const ACK_EVERY_BYTES: usize = limits::FORWARD_WINDOW_BYTES_MAX / 8;

/// A learner says at this pace what it holds, news or not: a source that lost the link answers that it is gone.
const KEEPALIVE_EVERY: std::time::Duration = std::time::Duration::from_millis(500);

/// The link to the predecessor, or to a learner's source.
#[derive(Clone, Debug)]
pub(super) struct UpLink {
    pub(super) peer: NodeId,
    pub(super) link: LinkId,
    /// Everybody above is durable up to here; from 0 on each link (L3).
    pub(super) watermark: Seq,
    /// The peer's commit point, as far as it told.
    pub(super) known_commit: Seq,
    pub(super) learner: bool,
    /// When a learner last let its source know that it is there.
    keepalive_at: Mono,
    round_up: Option<Round>,
    sent_commit: Seq,
    sent_received: Seq,
    sent_durable: Seq,
    sent_shortage: Option<Shortage>,
    unacked_bytes: usize,
    /// Something sent may be lost: say it all again.
    pub(super) dirty: bool,
    pub(super) transfer: Option<Transfer>,
}

/// What the handshake makes of a Hello.
enum LogMatch {
    /// The logs agree up to here.
    Resume(Seq),
    /// The log cannot bring us there.
    Transfer,
    /// The sender is behind us; it shall come again.
    Wait,
    /// A real fork (L2).
    Fork(Seq, String),
}

impl Replica {
    /// L2: a predecessor or source begins a link.
    pub(super) fn on_hello(&mut self, now: Mono, from: NodeId, hello: Hello, out: &mut Outputs) {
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
                        // L2: a cut breaks our own link downwards.
                        self.down.clear();
                    }
                }
                self.link_up(now, from, &hello, None);
                self.welcome(from, &hello, at, false, out);
            }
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

    /// Is the sender of this Hello the one we are to follow, and are we the ones it means (C4)?
    fn may_follow(&self, from: NodeId, hello: &Hello, out: &mut Outputs) -> bool {
        let Some(chain) = &self.chain else {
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
            return refused("its Hello is for another disk of this node (C4)", out);
        }
        if chain.member(from, hello.from_disk).is_none() && !any_disk {
            return refused("its Hello names a disk that is no member (C4)", out);
        }
        if hello.last < hello.retained_after || hello.origins.is_empty() {
            return refused("its Hello contradicts itself", out);
        }
        match self.role() {
            Some(Role::Middle | Role::Tail) => {
                !hello.learner
                    && chain
                        .predecessor(self.id.node)
                        .is_some_and(|m| m.node == from)
            }
            Some(Role::Head | Role::Solo) => false,
            None => hello.learner && self.learn,
        }
    }

    /// Compares the logs (L2). Nothing changes here.
    fn compare_logs(&self, hello: &Hello) -> LogMatch {
        let kept = self.commit.max(self.state.applied);
        // Whoever is synced for this stint has all that is committed; a scan is for the others.
        let may_transfer = !self.is_synced();
        if self.transfer_needed && may_transfer {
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
                        // A source that knows of less than we do is not wrong, only late.
                        return LogMatch::Wait;
                    }
                    if self.has_mutant(Mutant::CutBelowCommit) {
                        return LogMatch::Resume(at);
                    }
                    return LogMatch::Fork(
                        at,
                        self.fork_evidence(at, hello, "below what is committed here"),
                    );
                }
                if let (Some(mine), Some(theirs)) = (mine, theirs)
                    && theirs.epoch < mine.epoch
                    && self.is_synced()
                {
                    return LogMatch::Fork(
                        at,
                        self.fork_evidence(at, hello, "with an older epoch's record above"),
                    );
                }
                if self.state.scan.is_some() {
                    if at < self.state.applied || self.is_synced() {
                        return LogMatch::Wait;
                    }
                    return LogMatch::Transfer;
                }
                LogMatch::Resume(at)
            }
            ForkPoint::Below { known } if known <= kept => LogMatch::Fork(
                known,
                self.fork_evidence(known, hello, "at or below what is committed here"),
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
            "rule L2: in epoch {} the logs of node {} (ends at {}, committed {}) and of its predecessor \
             (holds {}..{}) part after {at}, {what}",
            self.epoch(),
            self.id.node,
            self.log.last(),
            self.commit,
            hello.retained_after,
            hello.last,
        )
    }

    fn link_up(&mut self, now: Mono, from: NodeId, hello: &Hello, transfer: Option<Transfer>) {
        let end = self.log.last();
        self.catch_up
            .begin(now, end, hello.last, transfer.is_some());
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
        if self.role().is_some() && !self.in_sync {
            // S2: the end of the predecessor's log at this handshake.
            self.barrier = Some(hello.last);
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

    /// Records, watermark and rounds come down.
    pub(super) fn on_forward(
        &mut self,
        now: Mono,
        from: NodeId,
        forward: Forward,
        out: &mut Outputs,
    ) {
        let on_link = |up: &UpLink| up.peer == from && up.link == forward.link;
        if !self.up.as_ref().is_some_and(on_link) {
            // L3: frames of other ids are dropped; the sender learns that its link is gone.
            return self.send(from, Body::Unlink { link: forward.link }, out);
        }
        for group in forward.groups {
            if group.last <= self.log.last() {
                continue;
            }
            let (first, last) = (group.first, self.log.last());
            let refused = match group.check() {
                Ok(()) if first == last.next() => None,
                Ok(()) => Some(format!("records from {first} on do not follow {last}")),
                Err(error) => Some(error.to_string()),
            };
            if let Some(why) = refused {
                out.events.push(Event::PeerRefused { from, why });
                self.up = None;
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

    /// R1: promise, and pass the round on at the first sighting, on the link that exists now, or turn it round at the tail.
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

    /// The round goes up the link that it came down on.
    pub(super) fn return_round(&mut self, round: Round) {
        let via = self.lease.on_up(round).flatten();
        if let Some(up) = self.up.as_mut().filter(|up| Some(up.link) == via) {
            up.round_up = Some(round);
        }
    }

    /// Says upwards what is new: the commit point, what was received, what is durable, a round.
    pub(super) fn flush_up(&mut self, out: &mut Outputs) {
        let commit = self.commit.min(self.log.last());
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
        // The window stays shut while the engine lags: memory is bounded by what the sender may send. What is not
        // committed is no lag, and has to come: it may take all of it to reach the barrier, and nothing is committed before.
        let lag_max = 2 * self.memory.pending;
        let received = match self.log.exceeds(self.state.applied, commit, lag_max) {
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
            // A learner has no say in what is committed.
            commit: if up.learner { Seq::ZERO } else { commit },
            received,
            durable,
            round: up.round_up.take(),
            shortage,
        };
        let peer = up.peer;
        self.send(peer, Body::Commit(body), out);
    }

    /// M4: a source that gave the link up (its stream broke, it restarted) has forgotten us, and will not say so by itself.
    pub(super) fn send_keepalive(&mut self, now: Mono) {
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
    fn what_is_not_committed_never_shuts_the_window() {
        let mut world = World::default();
        let play = |world: &mut World, lines: &[&str]| {
            for line in lines {
                execute(world, line).expect("a command");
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
        // It gets the record, and nothing is synced: it cannot be committed.
        let round = ["tick 100", "deliver 1->2 all", "deliver 2->1 all"];
        play(&mut world, &round.repeat(5));
        let transcript = world.take_transcript();
        assert!(transcript.contains("commit=0 received=1"), "{transcript}");
    }
}
