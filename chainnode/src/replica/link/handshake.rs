//! A follower's checks of a `Hello`: whether it may follow the sender (rule C4), and where their
//! logs diverge (L2). This module changes no state.

use catena_proto::config::Role;
use catena_proto::ids::{NodeId, Seq};
use catena_proto::message::Hello;

use crate::replica::log::window::{Divergence, Origins};
use crate::replica::{Event, Mutant, Outputs, Replica};

/// Length of a source's log, in records, from which an empty learner asks for a state transfer
/// although that log is complete. The state has each key once, and the log every write of it.
const REPLAY_RECORDS_MAX: u64 = 1 << 16;
/// The same limit in bytes. A log is also sent without compression, and written twice.
const REPLAY_BYTES_MAX: u64 = 16 << 20;

/// The result of comparing the local log with a `Hello`.
pub(super) enum LogMatch {
    /// The logs agree up to this position.
    Resume(Seq),
    /// The sender's log cannot bring this replica up to date, so a state transfer is needed.
    Transfer,
    /// The sender is behind this replica, and must retry later.
    Wait,
    /// The logs have diverged in a way that truncation must not repair (L2).
    Diverged(Seq, String),
}

impl Replica {
    /// Returns true if the `Hello` comes from the node we should follow, and is addressed to this
    /// disk (C4).
    pub(super) fn may_follow(&self, from: NodeId, hello: &Hello, out: &mut Outputs) -> bool {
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
        // C4: a node that has lost its disk keeps its ID, but has none of the records that the
        // member had acknowledged.
        if hello.to_disk != self.id.disk && !any_disk {
            return refused("Hello is addressed to another disk of this node (C4)", out);
        }
        if chain.member(from, hello.from_disk).is_none() && !any_disk {
            return refused("Hello comes from a disk that is not a member (C4)", out);
        }
        if hello.last < hello.retained_after || hello.origins.is_empty() {
            return refused("Hello has an inconsistent log range", out);
        }
        // A member takes records only from its predecessor, whose watermark covers every member
        // upstream.
        match self.role() {
            Some(Role::Middle | Role::Tail) => {
                !hello.learner
                    && chain
                        .predecessor(self.id.node)
                        .is_some_and(|member| member.node == from)
            }
            Some(Role::Head | Role::Solo) => false,
            None => hello.learner && self.links.learner.is_wanted(),
        }
    }

    /// Compares the local log with the sender's (L2), without changing any state.
    pub(super) fn compare_logs(&self, hello: &Hello) -> LogMatch {
        // L2: clients may have seen the records up to here, so no truncation may remove them.
        let kept = self.commit().max(self.state.applied());
        // A synced member has all committed records, so only other replicas may need a transfer.
        let may_transfer = !self.is_synced();
        if self.state.is_invalid() && may_transfer {
            return LogMatch::Transfer;
        }
        let theirs = Origins::new(hello.origins.clone(), hello.retained_after);
        let by_epoch_only = self.has_mutant(Mutant::IdentityByEpochAndSeq);
        let divergence =
            self.log
                .origins()
                .divergence(self.log.last(), &theirs, hello.last, |a, b| {
                    a == b || (by_epoch_only && a.epoch == b.epoch)
                });
        match divergence {
            Divergence::Agreed { at, mine, theirs } => {
                if at < kept {
                    if hello.learner && theirs.is_none() {
                        // A source with a shorter log is only lagging, and has not diverged.
                        return LogMatch::Wait;
                    }
                    if self.has_mutant(Mutant::CutBelowCommit) {
                        return LogMatch::Resume(at);
                    }
                    return LogMatch::Diverged(
                        at,
                        self.evidence(at, hello, "below the local commit point"),
                    );
                }
                // S2: every member upstream was in sync when our record passed it, so it had
                // durably dropped any older one at that position. If it has one again, it has lost
                // synced data.
                if let (Some(mine), Some(theirs)) = (mine, theirs)
                    && theirs.epoch < mine.epoch
                    && self.is_synced()
                {
                    return LogMatch::Diverged(
                        at,
                        self.evidence(
                            at,
                            hello,
                            "and the predecessor's next record is from an older epoch",
                        ),
                    );
                }
                // M4: the log cannot be applied to a part of the rows, so the transfer must finish
                // first.
                if self.state.is_partial() {
                    if at < self.state.applied() || self.is_synced() {
                        return LogMatch::Wait;
                    }
                    return LogMatch::Transfer;
                }
                let is_empty = self.log.last() == Seq::ZERO && kept == Seq::ZERO;
                // A transfer from a source that has applied nothing leaves the learner empty.
                let is_new = is_empty && !self.links.learner.has_transferred();
                let is_long =
                    hello.last.get() > REPLAY_RECORDS_MAX || hello.logged_bytes > REPLAY_BYTES_MAX;
                if hello.learner && is_new && is_long {
                    return LogMatch::Transfer;
                }
                LogMatch::Resume(at)
            }
            // The logs differ at a committed position, wherever the difference began.
            Divergence::Below { known } if known <= kept => LogMatch::Diverged(
                known,
                self.evidence(known, hello, "at or below the local commit point"),
            ),
            // No common prefix is known. Replacing the state loses nothing if the sender has
            // reached all that was committed here.
            Divergence::Below { .. } | Divergence::Apart if may_transfer && hello.last >= kept => {
                LogMatch::Transfer
            }
            Divergence::Below { .. } | Divergence::Apart if hello.learner => LogMatch::Wait,
            Divergence::Below { known: at } => LogMatch::Diverged(
                at,
                self.evidence(at, hello, "and nothing earlier is retained"),
            ),
            Divergence::Apart => {
                let at = self.log.last();
                LogMatch::Diverged(
                    at,
                    self.evidence(at, hello, "and the logs share no position"),
                )
            }
        }
    }

    fn evidence(&self, at: Seq, hello: &Hello, what: &str) -> String {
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
}
