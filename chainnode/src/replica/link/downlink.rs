//! A replica as a predecessor, or as a learner's source: its handlers for the messages of followers
//! (rules L2 to L4, M4). `sender` has the state of the links.

use catena_proto::config::Role;
use catena_proto::ids::{DiskId, LinkId, NodeId, Seq};
use catena_proto::message::{Body, CommitUp, PullPage, StatePage, Welcome};
use catena_proto::record::Group;
use catena_proto::time::Mono;

use super::receiver::UpLink;
use super::sender::{Acknowledged, DownLinks, Outgoing, Welcomed};
use crate::replica::condition::Condition;
use crate::replica::epoch::in_force::InForce;
use crate::replica::epoch::rounds::Rounds;
use crate::replica::epoch::usage::Usage;
use crate::replica::log::pins::LogPins;
use crate::replica::log::window::LogWindow;
use crate::replica::timers::Timers;
use crate::replica::{ChunkRead, Event, Identity, Mutant, Outputs, Replica, ReplicaSettings};

/// The links to the followers, with the lease rounds that they carry. The log is only read.
pub(in crate::replica) struct Downstream<'a> {
    down: &'a mut DownLinks,
    up: &'a mut Option<UpLink>,
    log_pins: &'a mut LogPins,
    rounds: &'a mut Rounds,
    timers: &'a mut Timers,
    id: &'a Identity,
    config: &'a InForce,
    settings: &'a ReplicaSettings,
    log: &'a LogWindow,
    usage: &'a Usage,
    state: Outgoing,
    may_replicate: bool,
}

impl Replica {
    /// Lends the links to the followers.
    #[inline]
    pub(in crate::replica) fn downstream(&mut self) -> Downstream<'_> {
        Downstream {
            state: self.outgoing(),
            may_replicate: self.may_replicate(),
            down: &mut self.links.down,
            up: &mut self.links.up,
            log_pins: &mut self.links.log_pins,
            rounds: &mut self.rounds,
            timers: &mut self.timers,
            id: &self.id,
            config: &self.config,
            settings: &self.settings,
            log: &self.log,
            usage: &self.usage,
        }
    }

    /// Returns true if the engine has the rows for the next chunk of a state transfer to `to`.
    pub(in crate::replica) fn can_send_chunk(&self, to: NodeId) -> bool {
        let applied = self.state.applied();
        // M4: rows newer than the position that the chunk names would mislead the follower.
        let is_ahead = self.state.merge_until() > applied || self.ancestry.is_forking();
        // J6: the follower could not pass a merge record.
        let has_keys = self.may_serve_keys() || self.seal().is_some();
        // F5: the engine may still be applying the records that this follower needs in its copy.
        let lacks =
            |(peer, needed): (NodeId, Seq)| peer == to && applied < needed.min(self.applicable());
        !is_ahead && has_keys && !self.links.down.needed_positions().any(lacks)
    }

    /// Returns true if this member and `successor` are in sync and hold the two ends of one live
    /// link.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn replicates_to(&self, successor: &Self) -> bool {
        let ends = self.links.down.live_successor().zip(successor.links.up());
        self.sync.is_in_sync()
            && successor.sync.is_in_sync()
            && ends.is_some_and(|(link, up)| link == up.link())
    }

    fn may_replicate(&self) -> bool {
        match self.condition() {
            Condition::InSync => true,
            Condition::StateTransfer | Condition::Unsynced | Condition::Synced => {
                self.has_mutant(Mutant::UnsyncedSource)
            }
            Condition::Fenced | Condition::Outside => false,
            Condition::Creating { .. } | Condition::LeaseWait { .. } => false,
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
        match self.links.down.on_commit(from, &commit) {
            Acknowledged::BySuccessor => {}
            Acknowledged::ByLearner {
                durable: Some(durable),
            } => return self.links.log_pins.begin(now, from, durable),
            Acknowledged::ByLearner { durable: None } => {
                // M4: a transfer that waits for a slot or for its disk requests no chunks. Those that
                // it has still need the records after the end of its log.
                if commit.durable > Seq::ZERO && commit.durable >= self.log.sendable_after() {
                    self.links.log_pins.renew(now, from, commit.durable);
                }
                return;
            }
            Acknowledged::OnOtherLink => return,
            Acknowledged::ByStranger => {
                if self
                    .chain()
                    .is_some_and(|chain| chain.position(from).is_none())
                {
                    // M4: the learner uses a link that no longer exists here, and must request a
                    // new one.
                    self.send(from, Body::Unlink { link: commit.link }, out);
                }
                return;
            }
        }
        self.shortages.on_commit(commit.shortage);
        self.floor.on_commit(commit.is_withholding);
        // L5: capped at our own log. A committed record is durable on every member, including this
        // one.
        let commit_up = commit.commit.min(self.log.durable());
        self.positions.commit_to(commit_up);
        let Some(round) = commit.round else { return };
        // L6: the round has passed every link below, so no member has further records.
        self.sync.set_may_lack_suffix(false);
        if self
            .rounds
            .on_up(now, &self.config, round, self.links.up.as_mut())
        {
            self.downstream().start_round(now);
        }
    }

    /// Fences this replica too, after the follower found that the logs have diverged (L2).
    pub(in crate::replica) fn on_divergence(
        &mut self,
        from: NodeId,
        link: LinkId,
        evidence: String,
        out: &mut Outputs,
    ) {
        // L2: the logs do not show which of them is wrong, so both ends stop. L3: a report on an
        // older link does not count.
        if self.links.down.contains(from, link) {
            self.fence(evidence, out);
        }
    }

    fn outgoing(&self) -> Outgoing {
        Outgoing {
            shard: self.id.shard,
            epoch: self.epoch(),
            commit: self.commit(),
            watermark: self.watermark_down(),
            completed: self.rounds.lease().completed(),
            wants_suffix: self.wants_suffix(),
            withheld_after: self.withheld_after(),
            mutant: self.mutant,
        }
    }

    /// Returns the position up to which all members from the head to this one are durable.
    fn watermark_down(&self) -> Seq {
        let own = if self.has_mutant(Mutant::WatermarkWithoutOwnSync) {
            self.log.last()
        } else {
            self.log.durable()
        };
        let own = self.committable(own);
        match (&self.links.up, self.role()) {
            (_, Some(Role::Head | Role::Solo)) => own,
            (Some(up), _) => own.min(up.watermark()),
            // Without a link, nothing is known about the disks upstream.
            (None, _) => Seq::ZERO,
        }
    }
}

impl Downstream<'_> {
    /// Opens the link to the successor as soon as that is allowed (S1, R3).
    pub(in crate::replica) fn open_links(&mut self, now: Mono, out: &mut Outputs) {
        let is_last = matches!(self.config.role(), Some(Role::Tail | Role::Solo));
        // S1, R3: a `Hello` makes the successor truncate its log and set its barrier, so only a
        // member that has every committed record may send one. The chain thus gets in sync from
        // head to tail.
        if is_last || !self.may_replicate || self.down.has_successor() {
            return;
        }
        let successor = self
            .config
            .chain()
            .and_then(|chain| chain.successor(self.id.node))
            .copied();
        if let Some(member) = successor {
            self.down.open_to_successor(self.id.incarnation, member);
            self.send_hello(now, member.node, out);
        }
    }

    pub(super) fn send_hello(&mut self, now: Mono, to: NodeId, out: &mut Outputs) {
        let Some(hello) = self.down.hello(to, self.id.disk, self.log, &self.state) else {
            return;
        };
        self.config.send(to, Body::Hello(hello), out);
        self.timers.arm_retry(now, out);
    }

    /// Repeats a `Hello` that has had no response at once, because the peer has just reached our
    /// epoch.
    pub(in crate::replica) fn resend_hello(&mut self, now: Mono, to: NodeId, out: &mut Outputs) {
        if self.down.awaiting_welcome().any(|peer| peer == to) {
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
        let sendable_after = self.log.sendable_after();
        let learner = match self
            .down
            .on_welcome(from, &welcome, sendable_after, self.state.mutant)
        {
            Welcomed::Opened { is_learner } => is_learner,
            Welcomed::Ignored => return,
            Welcomed::Contradicted => {
                // Our `Hello` arrived twice, and the follower followed another source in
                // between. Start a new link (L3).
                self.on_link_lost(from);
                return self
                    .config
                    .send(from, Body::Unlink { link: welcome.link }, out);
            }
            Welcomed::Invalid => {
                let why = format!("cannot resume its log after {}", welcome.resume_after);
                return out.events.push(Event::PeerRefused { from, why });
            }
        };
        // M4: commits do not wait for a learner, so only a pin keeps the records that it needs
        // next. A successor gets none: no new record commits until it has caught up. If records
        // that it lacks are trimmed meanwhile, a new handshake decides how to continue.
        if !welcome.scan_wanted {
            if learner {
                self.log_pins.begin(now, from, welcome.resume_after);
            } else {
                self.log_pins.release(from);
            }
        }
        out.events.push(Event::LinkUp { to: from, learner });
        if !learner && self.config.role() == Some(Role::Head) {
            // A new link carries a round at once: leases need not wait for the timer.
            self.rounds.on_link();
            self.start_round(now);
        }
    }

    /// R1: the head starts a lease round on the current link.
    pub(in crate::replica) fn start_round(&mut self, now: Mono) {
        // A solo member needs no lease. Without a link, a round could not complete, and its promise
        // would only delay the next epoch (R3).
        if self.config.role() != Some(Role::Head) || self.down.live_successor().is_none() {
            return;
        }
        let activity = self.usage.activity(now, self.state.commit, self.log.last());
        let round = self.rounds.start(
            now,
            self.config,
            self.id.incarnation,
            self.settings,
            activity,
        );
        self.down.forward_round(round);
    }

    /// M4: handles a node's request to follow as a learner.
    pub(in crate::replica) fn on_follow(
        &mut self,
        now: Mono,
        from: NodeId,
        disk: DiskId,
        out: &mut Outputs,
    ) {
        let is_member = self
            .config
            .chain()
            .is_some_and(|chain| chain.position(from).is_some());
        if self.may_replicate
            && !is_member
            && self.down.open_to_learner(self.id.incarnation, from, disk)
        {
            self.send_hello(now, from, out);
        }
    }

    /// Handles possible message loss to a peer: restarts the downstream link to that peer, and
    /// resends our status if the peer is upstream.
    pub(in crate::replica) fn on_link_lost(&mut self, to: NodeId) {
        // L3: the lost frames are unknown, and a log must have no gap. A new handshake finds the
        // position from which to continue.
        self.down.restart(self.id.incarnation, to);
        if let Some(up) = self.up.as_mut() {
            up.on_link_lost(to);
        }
    }

    pub(in crate::replica) fn on_log_read(
        &mut self,
        link: LinkId,
        groups: Vec<Group>,
        out: &mut Outputs,
    ) {
        if let Some(peer) = self
            .down
            .on_log_read(link, &groups, self.log, &self.state, out)
        {
            // The log no longer has these records. A new handshake decides how to continue.
            self.on_link_lost(peer);
        }
    }

    /// Sends new records, the watermark and any lease round on every link.
    pub(in crate::replica) fn flush(&mut self, out: &mut Outputs) {
        self.down.flush(self.log, &self.state, out);
    }

    pub(in crate::replica) fn on_pull_page(
        &mut self,
        now: Mono,
        from: NodeId,
        pull: PullPage,
        is_ready: bool,
        out: &mut Outputs,
    ) {
        if !self.down.is_transferring(from, pull.link) {
            return self
                .config
                .send(from, Body::Unlink { link: pull.link }, out);
        }
        // M4: a transfer that began at another member, or before a restart, has no pin here. Its first
        // chunk may be as old as this log.
        self.log_pins.renew(now, from, self.log.sendable_after());
        // The follower repeats its request.
        if !is_ready {
            return;
        }
        let PullPage {
            link,
            page_no,
            after,
            accepts_packed,
        } = pull;
        out.page_reads.push(ChunkRead {
            to: from,
            link,
            page_no,
            after,
            accepts_packed,
        });
    }

    pub(in crate::replica) fn on_page_read(
        &mut self,
        now: Mono,
        to: NodeId,
        page: Box<StatePage>,
        out: &mut Outputs,
    ) {
        if !self.down.is_transferring(to, page.link) {
            return;
        }
        // M4: the follower needs the log from the first chunk's position on to complete its state.
        if page.page_no == 0 {
            self.log_pins.begin(now, to, page.applied);
        } else {
            self.log_pins.renew(now, to, page.applied);
        }
        self.config.send(to, Body::StatePage(page), out);
    }
}
