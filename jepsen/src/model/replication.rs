//! The model of the log rules L1 to L6 and the sync rules S1 and S2: links, records, commit points,
//! barriers and crashes.

use super::mutation::Mutation;
use super::rules::Rules;
use super::state::{Late, Log, Member, Origin, Read, State, UNKNOWN, Violation};

impl Rules {
    /// Returns a node's position and entry in the config of its own epoch, if it is a member with
    /// its current disk (C4).
    pub(super) fn membership(self, state: &State, id: u8) -> Option<(usize, Member)> {
        let node = state.node(id);
        let config = state.config(node.epoch);
        let position = config.position(id).filter(|_| node.epoch != 0)?;
        let member = config.members()[position];
        (member.disk == node.disk || self.is(Mutation::DiskIdIgnored)).then_some((position, member))
    }

    /// Returns the successor in the node's own config, if both are up and not fenced.
    fn successor(self, state: &State, id: u8) -> Option<u8> {
        let (position, _) = self.membership(state, id)?;
        let below = state
            .config(state.node(id).epoch)
            .members()
            .get(position + 1)?
            .node;
        let runs = |id: u8| state.node(id).up && !state.node(id).fenced;
        (runs(id) && runs(below)).then_some(below)
    }

    /// Returns the node's successor, if both are in the same epoch (C3).
    pub(super) fn same_epoch_successor(self, state: &State, id: u8) -> Option<u8> {
        let below = self.successor(state, id)?;
        self.membership(state, below)?;
        (state.node(below).epoch == state.node(id).epoch).then_some(below)
    }

    /// Returns the node's successor, if the link between them is established.
    pub(super) fn live_successor(self, state: &State, id: u8) -> Option<u8> {
        self.same_epoch_successor(state, id)
            .filter(|below| state.node(*below).linked)
    }

    /// Returns the node that accepts this node's records: the linked successor or, with C3
    /// weakened, a successor in a newer epoch.
    pub(super) fn receiver(self, state: &State, id: u8) -> Option<u8> {
        let late = || {
            let below = self
                .successor(state, id)
                .filter(|_| self.is(Mutation::OldEpochAccepted))?;
            (state.node(below).epoch > state.node(id).epoch).then_some(below)
        };
        self.live_successor(state, id).or_else(late)
    }

    /// S1, R3: returns true if the node may open a link, which requires being in sync and not in a
    /// lease wait.
    pub(super) fn may_open_link(self, state: &State, id: u8) -> bool {
        let unsynced = self.is(Mutation::UnsyncedSource) || self.is(Mutation::AppendWhileJoining);
        let is_waiting = Self::is_in_lease_wait(state, id) && !self.is(Mutation::DebtorHandsOver);
        (state.node(id).in_sync || unsynced) && !is_waiting
    }

    /// Appends a write to the head's log, with its origin (L1).
    pub(super) fn write(self, state: &mut State, head: u8) {
        state.writes += 1;
        let write = state.writes;
        let node = state.node_mut(head);
        node.log.push(write);
        if self.is(Mutation::AckBeforeSync) {
            node.durable = node.log.last();
        }
        let origin = Origin {
            epoch: node.epoch,
            incarnation: node.incarnation,
        };
        state.origins[usize::from(write) - 1] = origin;
    }

    /// Returns the length of the common prefix of two logs, and whether `to` may be truncated there
    /// (L1, L2).
    fn compare(self, state: &State, from: u8, to: u8) -> (u8, bool) {
        let (above, below) = (state.node(from).log, state.node(to));
        let origin = |write: u8| state.origins[usize::from(write.max(1)) - 1];
        let same = |x: u8, y: u8| {
            x == y
                || (self.is(Mutation::IdentityByEpochAndSeq) && origin(x).epoch == origin(y).epoch)
        };
        let shorter = above.last().min(below.log.last());
        let agree = (0..shorter)
            .take_while(|at| same(above.at(*at), below.log.at(*at)))
            .count() as u8;
        let synced = self
            .membership(state, to)
            .is_some_and(|(_, member)| member.joined == below.synced);
        let older =
            agree < shorter && origin(above.at(agree)).epoch < origin(below.log.at(agree)).epoch;
        (agree, agree >= below.commit && !(older && synced))
    }

    /// L2: establishes the link from `from` to its successor `to`, which truncates its log to their
    /// common prefix. Fences both nodes if that truncation is not allowed.
    pub(super) fn handshake(self, state: &mut State, from: u8, to: u8) {
        let (agree, may_truncate) = self.compare(state, from, to);
        if !may_truncate && !self.is(Mutation::CutBelowCommit) {
            state.node_mut(from).fenced = true;
            state.node_mut(to).fenced = true;
            if state.rollbacks == 0 {
                state.record_violation(Violation::FalseAlarm);
            }
            return;
        }
        let end = state.node(from).log.last();
        if let Some(head) = self.head_awaiting_suffix(state, from, to, agree) {
            // The head ignores records that do not start at the end of its log.
            if state.node(head).log.last() == end {
                let longer = state.node(to).log;
                self.unlink_below(state, head);
                let head = state.node_mut(head);
                head.log = longer;
                head.in_sync = false;
                head.barrier = longer.last();
            }
            return;
        }
        let resent = state.node(from).seen;
        let resent = if state.round_epoch(resent) == state.node(from).epoch {
            resent
        } else {
            0
        };
        self.truncate(state, to, agree);
        let node = state.node_mut(to);
        node.commit = node.commit.min(agree);
        node.linked = true;
        node.watermark = 0;
        if !node.in_sync {
            node.barrier = if self.is(Mutation::NoBarrier) { 0 } else { end };
        }
        if self.is(Mutation::RoundResent) {
            node.round_in = resent;
        }
    }

    /// Returns `id` and the members that follow it on established links, in order.
    fn linked_below(self, state: &State, id: u8) -> impl Iterator<Item = u8> {
        std::iter::successors(Some(id), move |id| self.live_successor(state, *id))
    }

    /// L6: returns the restarted head to which `to` returns its further records. The log of `from`
    /// must be a prefix of that of `to`, with `agree` records, and `from` be linked to the head.
    fn head_awaiting_suffix(self, state: &State, from: u8, to: u8, agree: u8) -> Option<u8> {
        let head = state.config(state.node(from).epoch).members()[0].node;
        let below = state.node(to);
        let is_synced = |(_, member): (usize, Member)| member.joined == below.synced;
        let is_returned = state.node(head).may_lack_suffix
            && self.linked_below(state, head).any(|id| id == from)
            && (head == from || !self.is(Mutation::SuffixNotRelayed))
            && agree == state.node(from).log.last()
            && agree < below.log.last()
            && self.membership(state, to).is_some_and(is_synced)
            && !self.is(Mutation::SuffixTruncated);
        is_returned.then_some(head)
    }

    /// L2, L3: truncates a log, which starts a new log generation and breaks the downstream link.
    fn truncate(self, state: &mut State, id: u8, last: u8) {
        let node = state.node_mut(id);
        let before = node.log.last();
        if last >= before {
            return;
        }
        if self.is(Mutation::StaleGeneration) && node.on_disk < before {
            node.stale_sync = before;
        }
        node.log.truncate(last);
        node.on_disk = node.on_disk.min(last);
        node.durable = node.durable.min(last);
        if !self.is(Mutation::CutKeepsLinkDown) {
            self.unlink_below(state, id);
        }
    }

    /// Forwards new records, the durability watermark and the latest completed lease round from
    /// `from` to its successor `to`.
    pub(super) fn forward(self, state: &mut State, from: u8, to: u8) {
        let above = *state.node(from);
        let head = self
            .membership(state, from)
            .is_some_and(|(position, _)| position == 0);
        let node = state.node_mut(to);
        for at in node.log.last()..above.log.last() {
            node.log.push(above.log.at(at));
        }
        if self.is(Mutation::AckBeforeSync) {
            node.durable = node.log.last();
        }
        node.watermark = node.watermark.max(self.watermark(&above, head));
        node.complete = node.complete.max(above.complete);
    }

    /// Returns the position up to which the sender and all members upstream of it are durable.
    pub(super) fn watermark(self, sender: &super::state::Node, head: bool) -> u8 {
        let own = if self.is(Mutation::WatermarkWithoutOwnSync) {
            sender.log.last()
        } else {
            sender.durable
        };
        if head { own } else { own.min(sender.watermark) }
    }

    /// L4: a learner receives only committed records, and treats them as committed.
    pub(super) fn learn(self, state: &mut State, from: u8, to: u8) {
        let (agree, may_truncate) = self.compare(state, from, to);
        if !may_truncate {
            state.node_mut(to).fenced = true;
            state.record_violation(Violation::FalseAlarm);
            return;
        }
        let source = *state.node(from);
        let end = self.learner_end(&source);
        let node = state.node_mut(to);
        node.log.truncate(agree.min(end));
        for at in node.log.last()..end {
            node.log.push(source.log.at(at));
        }
        node.on_disk = node.log.last();
        node.durable = node.on_disk;
        node.commit = end;
        self.check_commit(state, to);
    }

    /// Returns the position up to which a learner receives records.
    pub(super) fn learner_end(self, source: &super::state::Node) -> u8 {
        if self.is(Mutation::LearnerUncommitted) {
            source.log.last()
        } else {
            source.commit
        }
    }

    /// C1, S2: node `id` accepts the config of `epoch` and enters that epoch.
    pub(super) fn accept(self, state: &mut State, id: u8, epoch: u8) {
        if epoch < state.node(id).epoch {
            state.record_violation(Violation::EpochWentBack);
        }
        self.start_lease_wait(state, id, epoch);
        state.node_mut(id).epoch = epoch;
        if !self.is(Mutation::LeaseSurvivesEpoch) {
            state.node_mut(id).complete = 0;
        }
        self.start_epoch(state, id);
        if matches!(state.read, Read::Admitted(n) | Read::LookedStale(n) if n == id)
            && !self.is(Mutation::ReadWithoutVerify)
        {
            state.read = Read::None;
        }
    }

    /// S2: resets the node's upstream link and its barrier, the log position that it must reach to
    /// be in sync. The head's barrier is the end of its own log.
    fn start_epoch(self, state: &mut State, id: u8) {
        let head = self
            .membership(state, id)
            .is_some_and(|(position, _)| position == 0);
        let node = state.node_mut(id);
        node.in_sync = false;
        node.linked = false;
        node.watermark = 0;
        node.round_in = 0;
        node.barrier = if head { node.log.last() } else { UNKNOWN };
    }

    /// L3: breaks the link to the node's successor; messages in flight on it are lost.
    fn unlink_below(self, state: &mut State, id: u8) {
        let epoch = state.node(id).epoch;
        let config = *state.config(epoch);
        let Some(below) = config
            .position(id)
            .and_then(|at| config.members().get(at + 1))
        else {
            return;
        };
        if state.node(below.node).epoch == epoch {
            self.unlink(state, below.node);
        } else {
            state.node_mut(below.node).round_out = 0;
        }
    }

    /// Breaks the link between a node and its predecessor.
    pub(super) fn unlink(self, state: &mut State, id: u8) {
        if self.is(Mutation::OldLinkAccepted) {
            self.keep_late_frame(state, id);
        }
        let node = state.node_mut(id);
        node.linked = false;
        node.watermark = 0;
        node.round_in = 0;
        node.round_out = 0;
    }

    /// Mutation of L3: keeps the frame in flight, to be delivered after the link is gone.
    fn keep_late_frame(self, state: &mut State, to: u8) {
        let Some((position, _)) = self.membership(state, to) else {
            return;
        };
        let members = *state.config(state.node(to).epoch);
        let Some(from) = position.checked_sub(1).map(|at| members.members()[at].node) else {
            return;
        };
        let (above, last) = (state.node(from).log, state.node(to).log.last());
        if state.node(to).linked && above.last() > last && state.late.write == 0 {
            state.late = Late {
                to,
                position: last,
                write: above.at(last),
            };
        }
    }

    /// Crashes a node; `kept` records survive on its disk.
    pub(super) fn crash(self, state: &mut State, id: u8, kept: u8) {
        state.crashes += 1;
        if kept < state.node(id).on_disk {
            state.rollbacks += 1;
        }
        self.unlink_below(state, id);
        self.forget_promises(state, id);
        let node = state.node_mut(id);
        node.up = false;
        node.log.truncate(kept);
        node.on_disk = kept;
        node.durable = kept;
        node.commit = 0;
        node.in_sync = false;
        node.linked = false;
        node.barrier = UNKNOWN;
        node.watermark = 0;
        node.seen = 0;
        node.complete = 0;
        node.round_in = 0;
        node.round_out = 0;
        node.stale_sync = 0;
        if matches!(state.read, Read::Admitted(n) | Read::LookedStale(n) if n == id) {
            state.read = Read::None;
        }
    }

    /// L5: restarts a node from its disk, with no record known to be committed.
    pub(super) fn restart(self, state: &mut State, id: u8) {
        let node = state.node_mut(id);
        node.up = true;
        node.incarnation += 1;
        node.may_lack_suffix = self.bounds.adoption;
        if self.is(Mutation::CommitIsDurableOnStart) {
            node.commit = node.durable;
        }
        self.start_epoch(state, id);
    }

    /// C4: replaces the disk with an empty one; the epoch and the synced state are lost.
    pub(super) fn swap_disk(self, state: &mut State, id: u8) {
        state.swaps += 1;
        let node = state.node_mut(id);
        node.disk += 1;
        node.epoch = 0;
        node.wait_cleared = 0;
        node.synced = 0;
        node.log = Log::default();
        node.on_disk = 0;
        node.durable = 0;
        node.restart_wait = node.forgotten_promises != 0;
    }

    /// S1: a corrupt log counts as empty and unsynced; only a peer can repair it.
    pub(super) fn corrupt_log(state: &mut State, id: u8) {
        state.damages += 1;
        let node = state.node_mut(id);
        node.synced = 0;
        node.log = Log::default();
        node.on_disk = 0;
        node.durable = 0;
    }

    /// Applies the immediate consequences of a step at one node: getting in sync (S2) and the
    /// tail's commit.
    pub(super) fn settle_node(self, state: &mut State, id: u8) {
        let is_waiting = Self::is_in_lease_wait(state, id);
        let node = *state.node(id);
        if !is_waiting {
            state.node_mut(id).wait_cleared = node.epoch;
        }
        let Some((position, member)) = self.membership(state, id) else {
            return;
        };
        let stops = is_waiting && !self.is(Mutation::DebtorHandsOver);
        if stops || !node.up || node.fenced {
            return;
        }
        let reached = if self.is(Mutation::InSyncOnReceipt) {
            node.log.last()
        } else {
            node.durable
        };
        let synced = node.synced == member.joined || self.is(Mutation::UnsyncedHeadServes);
        let follows = if position == 0 { synced } else { node.linked };
        if follows && node.barrier <= reached && node.barrier != UNKNOWN {
            let node = state.node_mut(id);
            node.in_sync = true;
            node.synced = member.joined;
        }
        let tail = position + 1 == state.config(node.epoch).members().len();
        // L6: a lease round can return as soon as all links below are established.
        let below = state.config(node.epoch).members().len() - position;
        if node.may_lack_suffix
            && state.node(id).in_sync
            && self.linked_below(state, id).count() == below
        {
            state.node_mut(id).may_lack_suffix = false;
        }
        if tail && state.node(id).in_sync && !is_waiting {
            let own = if self.is(Mutation::CommitWithoutOwnSync) {
                node.log.last()
            } else {
                node.durable
            };
            let reached = if position == 0 {
                own
            } else {
                own.min(node.watermark)
            };
            let node = state.node_mut(id);
            node.commit = node.commit.max(reached);
        }
        self.check_commit(state, id);
    }
}
