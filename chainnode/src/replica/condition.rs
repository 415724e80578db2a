//! The conditions of a replica: how far it is in sync with its chain, and who owns its keys. See
//! "Conditions" in `docs/internals/protocol.md`.
//!
//! Both are derived from the state of the concerns and never stored, so they cannot be outdated.
//! The facts behind them overlap: a replica can be fenced, and also wait for a lease. This module
//! decides which fact counts. Match on the result without a wildcard, so that a new condition fails
//! to compile wherever it needs a decision.

use catena_proto::config::ChainPhase;
use catena_proto::ids::Seq;

use super::merge::Taken;
use super::{Mutant, Replica};

/// A replica's progress toward being in sync. The first variant that applies counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// An alarm has stopped the replica (C2, L2).
    Fenced,
    /// No config in force lists the replica as a member. It may follow as a learner (M4).
    Outside,
    /// The chain is new, and serves nothing yet. An empty member marks itself as synced (C4).
    Creating { is_synced: bool },
    /// A peer may still hold a lease of an older epoch (R3, R4).
    LeaseWait { is_synced: bool },
    /// The member is not synced, and its state must be replaced before the log can continue it.
    StateTransfer,
    /// The member is not synced for this membership period (S1).
    Unsynced,
    /// The member is synced, but has not reached this epoch's barrier (S2).
    Synced,
    /// The member's log is durable up to the barrier.
    InSync,
}

impl Condition {
    /// S1: returns true for a member whose log is known to have every committed record.
    pub(super) const fn has_all_committed(self) -> bool {
        match self {
            Self::Creating { is_synced } | Self::LeaseWait { is_synced } => is_synced,
            Self::Synced | Self::InSync => true,
            Self::Fenced | Self::Outside | Self::StateTransfer | Self::Unsynced => false,
        }
    }

    /// Returns true for a member that takes part in a serving chain, however far it lags.
    pub(super) const fn is_active(self) -> bool {
        match self {
            Self::LeaseWait { .. } | Self::StateTransfer | Self::Unsynced => true,
            Self::Synced | Self::InSync => true,
            Self::Fenced | Self::Outside | Self::Creating { .. } => false,
        }
    }
}

/// A replica's claim to the keys of its shard, among the replicas of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    /// No split or merge keeps the replica from its keys.
    Owner,
    /// The shard is being split off, and the parent has not forked yet (P4).
    Placeholder,
    /// The log ends with a seal, so the left neighbor is about to take the keys (J2).
    Sealed,
    /// The config or the log has keys whose rows the replica has yet to get (J5, J6).
    TakingOver,
    /// The shard has ended, by a merge (J3) or a lost split (P9). The replica still has rows.
    Orphan,
    /// The shard has ended, and the replica has no data.
    Void,
    /// The left neighbor has taken the rows, and needs the log until it has flushed them (J5).
    Merged,
    /// The left neighbor has flushed the rows. The log stays for watches and backups (J8).
    Retired,
}

impl Ownership {
    /// Returns true if the shard no longer exists. The replica then has no config in force.
    pub(crate) const fn has_ended(self) -> bool {
        match self {
            Self::Owner | Self::Placeholder | Self::Sealed | Self::TakingOver => false,
            Self::Orphan | Self::Void | Self::Merged | Self::Retired => true,
        }
    }

    /// Returns true if the replica has rows in the engine, or may get some.
    pub(crate) const fn may_have_rows(self) -> bool {
        match self {
            Self::Owner | Self::Placeholder | Self::Sealed | Self::TakingOver => true,
            Self::Orphan => true,
            Self::Void | Self::Merged | Self::Retired => false,
        }
    }

    /// Returns true if the left neighbor on this node has taken the rows. The log then has only
    /// committed records, and ends with the seal unless that was trimmed.
    pub(crate) const fn is_taken_over(self) -> bool {
        match self {
            Self::Owner | Self::Placeholder | Self::Sealed | Self::TakingOver => false,
            Self::Orphan | Self::Void => false,
            Self::Merged | Self::Retired => true,
        }
    }

    /// Returns true if the engine gets the committed records, so that a start may need them.
    pub(crate) const fn applies_log(self) -> bool {
        match self {
            Self::Owner | Self::Placeholder | Self::Sealed | Self::TakingOver => true,
            Self::Orphan | Self::Void | Self::Merged => true,
            Self::Retired => false,
        }
    }
}

impl Replica {
    /// Returns the replica's condition. For a member in sync, that takes one comparison.
    #[inline]
    pub(super) fn condition(&self) -> Condition {
        // `check_invariants` asserts that being in sync excludes the other conditions.
        if !self.sync.is_in_sync() && self.meta.is_fenced() {
            return Condition::Fenced;
        }
        self.condition_without_fence()
    }

    /// Returns the condition that a fence would hide. The status shows both.
    #[inline]
    pub(super) fn condition_without_fence(&self) -> Condition {
        if self.sync.is_in_sync() {
            return Condition::InSync;
        }
        let Some(chain) = self.chain().filter(|_| self.role().is_some()) else {
            return Condition::Outside;
        };
        let is_synced = self.is_synced();
        match chain.phase {
            ChainPhase::Creating => Condition::Creating { is_synced },
            _ if !self.lease_waits.is_empty() => Condition::LeaseWait { is_synced },
            ChainPhase::Serving if is_synced => Condition::Synced,
            ChainPhase::Serving if self.state.is_complete() => Condition::Unsynced,
            ChainPhase::Serving => Condition::StateTransfer,
        }
    }

    /// Returns the replica's claim to its keys.
    #[inline]
    pub(crate) fn ownership(&self) -> Ownership {
        if self.orphaned_in().is_some() {
            self.ownership_after_end()
        } else if self.ancestry.awaits_fork(&self.meta) {
            Ownership::Placeholder
        } else if !self.is_paused_by_merge() {
            Ownership::Owner
        } else if self.seal().is_some() {
            Ownership::Sealed
        } else {
            Ownership::TakingOver
        }
    }

    fn ownership_after_end(&self) -> Ownership {
        let has_data = if self.deletion.has_begun() {
            !self.deletion.is_done()
        } else {
            self.log.last() > Seq::ZERO || self.state.is_partial()
        };
        match self.merges.taken() {
            Some(Taken::Finished) => Ownership::Retired,
            Some(Taken::Committed) => Ownership::Merged,
            _ if has_data && self.meta.newest().is_some() => Ownership::Orphan,
            Some(Taken::Logged) | None => Ownership::Void,
        }
    }

    /// Returns true if the ownership lets the replica serve its keys, once its condition does.
    #[inline]
    pub(super) fn may_serve_keys(&self) -> bool {
        match self.ownership() {
            Ownership::Owner => true,
            // It serves nothing until it is synced, and a merge can overtake its split.
            Ownership::Placeholder => !self.is_paused_by_merge(),
            Ownership::Sealed | Ownership::TakingOver => false,
            Ownership::Orphan | Ownership::Void | Ownership::Merged | Ownership::Retired => false,
        }
    }

    /// S1: returns true if the durable metadata marks the replica synced for its current membership
    /// period.
    pub(super) fn is_synced(&self) -> bool {
        let synced = self.meta.durable().and_then(|meta| meta.synced_for);
        if self.has_mutant(Mutant::DiskIdIgnored) {
            return self.membership().map(|member| member.joined_epoch)
                == synced.map(|(_, joined)| joined);
        }
        self.membership()
            .is_some_and(|member| synced == Some((self.id.disk, member.joined_epoch)))
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::Epoch;

    use super::*;
    use crate::replica::{Input, Outputs};
    use crate::sim::{World, execute};

    /// Plays `script`, and returns a copy of the replica of node 1.
    fn after(world: &mut World, script: &str) -> Replica {
        for line in script.split("; ") {
            execute(world, line).expect("a valid command");
        }
        world.nodes[&1].replica.clone().expect("the node runs")
    }

    #[test]
    fn a_member_waits_for_the_lease_of_a_lost_peer_and_a_fence_hides_that() {
        let mut world = World::default();
        let serving = after(&mut world, "nodes 1,2; chain 1,2; at 1 put a 1; run 100");
        assert_eq!(serving.condition(), Condition::InSync);
        let mut waiting = after(&mut world, "crash 2; config 1; run 10");
        let lease_wait = Condition::LeaseWait { is_synced: true };
        assert_eq!(waiting.condition(), lease_wait);
        waiting.fence("a conflict".into(), &mut Outputs::default());
        assert_eq!(waiting.condition(), Condition::Fenced);
        assert_eq!(waiting.condition_without_fence(), lease_wait);
        assert_eq!(after(&mut world, "run 2500").condition(), Condition::InSync);
    }

    #[test]
    fn an_ended_shard_leaves_an_orphan_only_if_it_has_data() {
        let mut world = World::default();
        for (script, expected) in [
            ("nodes 1; chain 1; run 100", Ownership::Void),
            ("at 1 put a 1; run 100", Ownership::Orphan),
        ] {
            let mut replica = after(&mut world, script);
            assert_eq!(replica.ownership(), Ownership::Owner);
            let input = Input::Orphan(Epoch::new(9));
            replica.step(world.now, input, &mut Outputs::default());
            assert_eq!(replica.ownership(), expected);
            assert_eq!(replica.condition(), Condition::Outside);
        }
    }
}
