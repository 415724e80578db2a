//! The sending end of a link: a predecessor, or a learner's source (rules L2 to L4, R1, M4).

use std::collections::VecDeque;
use std::time::Duration;

use catena_proto::config::Role;
use catena_proto::ids::{DiskId, LinkId, NodeId, Seq};
use catena_proto::limits;
use catena_proto::message::{Body, CommitUp, Forward, Hello, Round, Welcome};
use catena_proto::record::Group;
use catena_proto::time::Mono;

use crate::replica::io::Activity;
use crate::replica::log::window as log;
use crate::replica::{Event, LogRead, Mutant, Outputs, Replica, Timer};

/// Learners that one replica serves at a time. Further learners retry until a link is free.
const LEARNERS_MAX: usize = 4;

/// A link to the successor or to a learner.
#[derive(Clone, Debug)]
struct DownLink {
    peer: NodeId,
    disk: DiskId,
    link: LinkId,
    learner: bool,
    /// True once the follower has sent `Welcome`: its log has been truncated and records may be
    /// sent.
    live: bool,
    /// The follower's first `Welcome`: its resume position, and whether it needs a state transfer.
    welcomed: (Seq, bool),
    /// True while the follower is in a state transfer, during which no records are sent.
    transferring: bool,
    /// The log end named in our `Hello`.
    hello_last: Seq,
    hello_at: Option<Mono>,
    sent: Seq,
    in_flight: VecDeque<(Seq, usize)>,
    in_flight_bytes: usize,
    /// True while a disk read of the log is in flight for this link.
    reading: bool,
    sent_watermark: Seq,
    sent_commit: Seq,
    sent_completed: Option<Round>,
    round: Option<Round>,
    /// The follower's durable position, as last reported.
    durable: Seq,
}

/// The links to the successor and to learners.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct DownLinks {
    /// At most one link to each peer. That to the successor comes first.
    links: Vec<DownLink>,
    /// The number of links that this incarnation has opened. It never falls, so no two of its links
    /// have the same ID (L3).
    opened: u64,
}

impl DownLinks {
    /// Closes all links.
    pub(in crate::replica) fn clear(&mut self) {
        self.links.clear();
    }

    pub(in crate::replica) fn has_successor(&self) -> bool {
        self.links.first().is_some_and(|d| !d.learner)
    }

    /// Returns true if the handshake with the successor is complete.
    pub(in crate::replica) fn has_live_successor(&self) -> bool {
        self.links.first().is_some_and(|d| !d.learner && d.live)
    }

    /// Returns each learner with its durable position.
    pub(in crate::replica) fn learners(&self) -> impl Iterator<Item = (NodeId, Seq)> {
        let learners = self.links.iter().filter(|d| d.learner);
        learners.map(|d| (d.peer, d.durable))
    }

    /// Returns the peers that have not responded to `Hello`.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = NodeId> {
        self.links.iter().filter(|d| !d.live).map(|d| d.peer)
    }

    /// Returns true if `peer` is in a state transfer on `link`.
    pub(super) fn is_transferring(&self, peer: NodeId, link: LinkId) -> bool {
        (self.links.iter()).any(|d| d.peer == peer && d.link == link && d.transferring)
    }
}

impl Replica {
    /// Opens the link to the successor as soon as that is allowed (S1, R3).
    pub(in crate::replica) fn open_links(&mut self, now: Mono, out: &mut Outputs) {
        let is_last = matches!(self.role(), Some(Role::Tail | Role::Solo));
        if is_last || !self.may_replicate() || self.down.has_successor() {
            return;
        }
        let successor = self
            .chain()
            .and_then(|c| c.successor(self.id.node))
            .copied();
        if let Some(member) = successor {
            let link = self.make_link(member.node, member.disk, false);
            self.down.links.insert(0, link);
            self.send_hello(now, member.node, out);
        }
    }

    /// Returns true if this member and `successor` are in sync and hold the two ends of one live
    /// link.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn replicates_to(&self, successor: &Self) -> bool {
        let down = self.down.links.first().filter(|d| d.live && !d.learner);
        let ends = down.zip(successor.up.as_ref());
        self.sync.is_in_sync()
            && successor.sync.is_in_sync()
            && ends.is_some_and(|(down, up)| down.link == up.link)
    }

    fn may_replicate(&self) -> bool {
        let unsynced = self.has_mutant(Mutant::UnsyncedSource) && self.lease_waits.is_empty();
        (self.sync.is_in_sync() || unsynced)
            && self.role().is_some()
            && self.serving_phase()
            && !self.is_fenced()
    }

    fn make_link(&mut self, peer: NodeId, disk: DiskId, learner: bool) -> DownLink {
        self.down.opened += 1;
        let link = LinkId {
            incarnation: self.id.incarnation,
            no: self.down.opened,
        };
        DownLink {
            peer,
            disk,
            link,
            learner,
            live: false,
            welcomed: (Seq::ZERO, false),
            transferring: false,
            hello_last: Seq::ZERO,
            hello_at: None,
            sent: Seq::ZERO,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            reading: false,
            sent_watermark: Seq::ZERO,
            sent_commit: Seq::ZERO,
            sent_completed: None,
            round: None,
            durable: Seq::ZERO,
        }
    }

    fn find_down(&self, peer: NodeId) -> Option<usize> {
        self.down.links.iter().position(|d| d.peer == peer)
    }

    pub(super) fn send_hello(&mut self, now: Mono, to: NodeId, out: &mut Outputs) {
        let Some(at) = self.find_down(to) else { return };
        let uncommitted =
            !self.down.links[at].learner || self.has_mutant(Mutant::LearnerUncommitted);
        let last = if uncommitted {
            self.log.last()
        } else {
            self.commit()
        };
        let retained_after = self.log.sendable_after().min(last);
        let origins = self
            .log
            .origins
            .from(retained_after)
            .into_iter()
            .filter(|s| s.first <= last)
            .collect();
        let down = &mut self.down.links[at];
        down.hello_at = Some(now);
        down.hello_last = last;
        let hello = Hello {
            link: down.link,
            learner: down.learner,
            from_disk: self.id.disk,
            to_disk: down.disk,
            retained_after,
            last,
            commit: self.positions.commit(),
            origins,
        };
        self.send(to, Body::Hello(hello), out);
        self.timers
            .arm(Timer::Retry, now.plus(limits::RETRY_INTERVAL), out);
    }

    /// Repeats an unanswered `Hello` at once, because the peer has just reached our epoch.
    pub(in crate::replica) fn resend_hello(&mut self, now: Mono, to: NodeId, out: &mut Outputs) {
        if self
            .find_down(to)
            .is_some_and(|at| !self.down.links[at].live)
        {
            self.send_hello(now, to, out);
        }
    }

    pub(in crate::replica) fn on_welcome(
        &mut self,
        now: Mono,
        from: NodeId,
        welcome: Welcome,
        out: &mut Outputs,
    ) {
        let Some(at) = self.find_down(from) else {
            return;
        };
        let base = self.log.sendable_after();
        let any_disk = self.has_mutant(Mutant::DiskIdIgnored);
        let down = &mut self.down.links[at];
        if down.link != welcome.link {
            return;
        }
        let requested = (welcome.resume_after, welcome.scan_wanted);
        if down.live {
            if down.welcomed != requested {
                // Our `Hello` arrived twice, and the follower followed another source in between.
                // Start a new link (L3).
                let link = down.link;
                self.on_link_lost(from);
                self.send(from, Body::Unlink { link }, out);
            }
            return;
        }
        let in_log = welcome.scan_wanted
            || (welcome.resume_after >= base.min(down.hello_last)
                && welcome.resume_after <= down.hello_last);
        if (welcome.disk != down.disk && !any_disk) || !in_log {
            let why = format!("cannot resume its log after {}", welcome.resume_after);
            out.events.push(Event::PeerRefused { from, why });
            return;
        }
        down.live = true;
        down.welcomed = requested;
        down.transferring = welcome.scan_wanted;
        down.sent = welcome.resume_after;
        let learner = down.learner;
        if !welcome.scan_wanted {
            if learner {
                self.log_pins.begin(now, from, welcome.resume_after);
            } else {
                self.log_pins.release(from);
            }
        }
        out.events.push(Event::LinkUp { to: from, learner });
        if !learner && self.role() == Some(Role::Head) {
            // A new link carries a round at once: leases need not wait for the timer.
            self.lease.on_response();
            self.start_round(now);
        }
    }

    /// R1: the head starts a lease round on the current link.
    pub(in crate::replica) fn start_round(&mut self, now: Mono) {
        if self.role() != Some(Role::Head) || !self.down.has_live_successor() {
            return;
        }
        let configured_ms = self.settings.lease_ms(self.activity(now));
        // The longest interval between two rounds of an active chain, plus half for jitter.
        let renewal = self.settings.round_every(Activity::Quiet) * 3 / 2;
        let lease_ms = self.lease.length_ms(configured_ms, renewal);
        if self.has_mutant(Mutant::PromisesToSilentMember) {
            self.lease.on_response();
        }
        let round = self.lease.start(now, self.id.incarnation, lease_ms);
        self.promise(now, round);
        if self.has_mutant(Mutant::LeaseBeforeCompletion) {
            self.lease.complete(round);
        }
        self.forward_round(round);
    }

    /// Queues a round on the current link to the successor, or drops it if there is none (R1).
    pub(in crate::replica) fn forward_round(&mut self, round: Round) {
        if let Some(down) = self.down.links.first_mut().filter(|d| !d.learner && d.live) {
            down.round = Some(round);
        }
    }

    /// Handles a follower's commit point, acknowledgement and returning lease round.
    pub(in crate::replica) fn on_commit(
        &mut self,
        now: Mono,
        from: NodeId,
        commit: CommitUp,
        out: &mut Outputs,
    ) {
        let Some(at) = self.find_down(from) else {
            let outside = self.chain().is_some_and(|c| c.position(from).is_none());
            if outside {
                // M4: the learner uses a link that no longer exists here, and must request a new
                // one.
                self.send(from, Body::Unlink { link: commit.link }, out);
            }
            return;
        };
        let down = &mut self.down.links[at];
        if down.link != commit.link || !down.live {
            return;
        }
        down.durable = down.durable.max(commit.durable);
        while down
            .in_flight
            .front()
            .is_some_and(|(last, _)| *last <= commit.received)
        {
            if let Some((_, bytes)) = down.in_flight.pop_front() {
                down.in_flight_bytes -= bytes;
            }
        }
        if down.learner {
            if !down.transferring {
                self.log_pins.begin(now, from, down.durable);
            }
            return;
        }
        self.shortages.downstream = commit.shortage;
        // L5: capped at our own log. A committed record is durable on every member, including this
        // one.
        let commit_up = commit.commit.min(self.log.durable());
        self.positions.commit_to(commit_up);
        if let Some(round) = commit.round {
            self.on_round_up(now, round);
        }
    }

    fn on_round_up(&mut self, now: Mono, round: Round) {
        if Duration::from_millis(u64::from(round.lease_ms)) > limits::LEASE_MAX {
            return;
        }
        self.promise(now, round);
        match self.lease.on_up(round) {
            // This head started the round, so every member has seen it.
            Some(None) => {
                self.lease.on_return(now, round);
                if self.lease.is_probing() {
                    self.start_round(now);
                }
            }
            Some(Some(_)) => self.return_round(round),
            None => {}
        }
    }

    /// M4: handles a node's request to follow as a learner.
    pub(in crate::replica) fn on_follow(
        &mut self,
        now: Mono,
        from: NodeId,
        disk: DiskId,
        out: &mut Outputs,
    ) {
        let is_member = self.chain().is_some_and(|c| c.position(from).is_some());
        let learners = self
            .down
            .links
            .iter()
            .filter(|d| d.learner && d.peer != from)
            .count();
        // J6: a learner would seem to have caught up before the merge record.
        let is_source = self.may_replicate() && !self.is_paused_by_merge();
        if !is_source || is_member || learners >= LEARNERS_MAX {
            return;
        }
        self.down.links.retain(|d| d.peer != from);
        let link = self.make_link(from, disk, true);
        self.down.links.push(link);
        self.send_hello(now, from, out);
    }

    /// Drops a link that the peer closed. A successor then gets a new `Hello`; a learner sends a
    /// new `Follow`.
    pub(in crate::replica) fn on_unlink(&mut self, from: NodeId, link: LinkId) {
        self.down.links.retain(|d| d.peer != from || d.link != link);
        if self
            .up
            .as_ref()
            .is_some_and(|up| up.peer == from && up.link == link)
        {
            self.up = None;
        }
    }

    /// Fences this replica too, after the follower found that the logs have forked (L2).
    pub(in crate::replica) fn on_fork(
        &mut self,
        from: NodeId,
        link: LinkId,
        evidence: String,
        out: &mut Outputs,
    ) {
        if self
            .down
            .links
            .iter()
            .any(|d| d.peer == from && d.link == link)
        {
            self.fence(evidence, out);
        }
    }

    /// Handles possible message loss to a peer: restarts the downstream link to that peer, and
    /// resends our status if the peer is upstream.
    pub(in crate::replica) fn on_link_lost(&mut self, to: NodeId) {
        if let Some(at) = self.find_down(to) {
            let old = self.down.links.remove(at);
            if !old.learner {
                // The stream is down, so the retry timer sends the `Hello`.
                let link = self.make_link(to, old.disk, false);
                self.down.links.insert(0, link);
            }
        }
        if let Some(up) = self.up.as_mut().filter(|up| up.peer == to) {
            up.dirty = true;
        }
    }

    pub(in crate::replica) fn on_log_read(
        &mut self,
        link: LinkId,
        groups: Vec<Group>,
        out: &mut Outputs,
    ) {
        let Some(at) = self
            .down
            .links
            .iter()
            .position(|d| d.link == link && d.reading)
        else {
            return;
        };
        self.down.links[at].reading = false;
        let limit = self.send_limit(at);
        let sent = self.down.links[at].sent;
        let groups: Vec<Group> = groups
            .iter()
            .filter_map(|g| log::slice(g, sent, limit))
            .collect();
        if groups.first().is_none_or(|g| g.first != sent.next()) {
            // The log no longer has these records. A new handshake decides how to continue.
            let peer = self.down.links[at].peer;
            self.on_link_lost(peer);
            return;
        }
        self.forward(at, groups, out);
    }

    /// Returns the last position that the follower may receive. A learner gets only committed
    /// records (L4).
    fn send_limit(&self, at: usize) -> Seq {
        if self.down.links[at].learner && !self.has_mutant(Mutant::LearnerUncommitted) {
            self.commit()
        } else {
            self.log.last()
        }
    }

    /// Sends new records, the watermark and any lease round on every downstream link.
    pub(in crate::replica) fn flush_down(&mut self, out: &mut Outputs) {
        for at in 0..self.down.links.len() {
            if !self.down.links[at].live {
                continue;
            }
            let limit = self.send_limit(at);
            loop {
                let down = &self.down.links[at];
                let window = limits::FORWARD_WINDOW_BYTES_MAX.saturating_sub(down.in_flight_bytes);
                if down.transferring || down.reading || down.sent >= limit || window == 0 {
                    break;
                }
                let bytes_max = window.min(limits::LINK_FRAME_BYTES_TARGET);
                match self.log.read(down.sent, limit, bytes_max) {
                    Some(groups) if !groups.is_empty() => self.forward(at, groups, out),
                    Some(_) => break,
                    None => {
                        let read = LogRead {
                            link: down.link,
                            after: down.sent,
                            bytes_max,
                            learner: down.learner,
                        };
                        self.down.links[at].reading = true;
                        out.log_reads.push(read);
                        break;
                    }
                }
            }
            let watermark = self.watermark_down();
            let down = &self.down.links[at];
            let has_update = down.round.is_some()
                || (!down.learner && watermark > down.sent_watermark)
                || (!down.learner && self.lease.completed() != down.sent_completed)
                || (down.learner && self.commit() > down.sent_commit && down.sent >= self.commit());
            if has_update {
                self.forward(at, Vec::new(), out);
            }
        }
    }

    fn forward(&mut self, at: usize, groups: Vec<Group>, out: &mut Outputs) {
        let watermark = self.watermark_down();
        let (commit, completed) = (self.commit(), self.lease.completed());
        let down = &mut self.down.links[at];
        if let Some(last) = groups.last().map(|g| g.last) {
            let bytes = groups.iter().map(Group::weight).sum();
            down.in_flight.push_back((last, bytes));
            down.in_flight_bytes += bytes;
            down.sent = last;
        }
        let learner = down.learner;
        down.sent_watermark = watermark;
        down.sent_commit = commit;
        down.sent_completed = completed;
        let forward = Forward {
            link: down.link,
            groups,
            watermark: if learner { Seq::ZERO } else { watermark },
            commit: if learner { commit } else { Seq::ZERO },
            round: down.round.take(),
            completed: completed.filter(|_| !learner),
        };
        let peer = down.peer;
        self.send(peer, Body::Forward(forward), out);
    }

    /// Returns the position up to which all members from the head to this one are durable.
    fn watermark_down(&self) -> Seq {
        let own = if self.has_mutant(Mutant::WatermarkWithoutOwnSync) {
            self.log.last()
        } else {
            self.log.durable()
        };
        let own = self.committable(own);
        match (&self.up, self.role()) {
            (_, Some(Role::Head | Role::Solo)) => own,
            (Some(up), _) => own.min(up.watermark()),
            (None, _) => Seq::ZERO,
        }
    }
}
