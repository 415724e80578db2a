//! Mutants of the control plane: deliberate bugs that show that the simulation detects them.
//!
//! Only builds with the `mutants` feature can enable one. In other builds
//! [`super::MasterState::has_mutant`] is always false, and the compiler removes the branch.

catena_proto::named! {
    /// A deliberate bug that omits or weakens one rule of the control plane.
    pub enum Mutant {
        /// An unreachable node is excluded without confirmation from a peer.
        UnwitnessedExclusion = "unwitnessed-exclusion",
        /// M2: every member counts as in sync when one is removed.
        LastInSyncRemoved = "last-in-sync-removed",
        /// S1, M2: a member that reports a loss of sync still counts as in sync.
        LostSyncIgnored = "lost-sync-ignored",
        /// M1: a member is appended while the previous joiner is not in sync.
        AppendBeforeInSync = "append-before-in-sync",
        /// M4, R4: a learner is appended regardless of its lag and its uptime.
        LearnerAppendedEarly = "learner-appended-early",
        /// A new leader counts only its own exclusions against the budget.
        BudgetForgotten = "budget-forgotten",
        /// Exclusions continue after half of the nodes are out of service.
        HalfExceeded = "half-exceeded",
        /// A draining node leaves its chains before its replacements have joined.
        DrainRemovesFirst = "drain-removes-first",
        /// A draining node is added to chains again.
        DrainedJoins = "drained-joins",
        /// Deltas are dropped although no snapshot covers them.
        HistoryForgotten = "history-forgotten",
        /// A config that a node has acknowledged counts as in effect.
        AckedIsEffective = "acked-is-effective",
        /// A rollout advances without enough data.
        RolloutWithoutData = "rollout-without-data",
        /// The health gates are not evaluated while a rollout is paused.
        GatesPaused = "gates-paused",
        /// Restored masters thaw before the nodes have returned their configs.
        RestoredAtOnce = "restored-at-once",
        /// Restored masters reuse epochs that an absent node may hold.
        EpochsReused = "epochs-reused",
        /// M5: a removed replica is deleted before the new epoch is in sync on all its members.
        DeletedBeforeInSync = "deleted-before-in-sync",
        /// A member whose disk has stalled is not excluded.
        StalledDiskStays = "stalled-disk-stays",
        /// A new leader waits for a node that all its peers have lost.
        LostNodeAwaited = "lost-node-awaited",
        /// The links that only a peer of their receiver reports are ignored.
        ForwardedLinksIgnored = "forwarded-links-ignored",
        /// A chain shrinks to a member that cannot be dialed.
        ClosedPortKept = "closed-port-kept",
        /// A chain goes on with members that have not shown that they work together.
        SurvivorsUnconfirmed = "survivors-unconfirmed",
        /// The budgets also delay removals from blocked chains.
        BlockedChainBudgeted = "blocked-chain-budgeted",
        /// A learner that makes no progress is never replaced.
        StuckLearnerStays = "stuck-learner-stays",
        /// J7: a plan is canceled once its epoch has ended, whatever the members report.
        MergeCanceledEarly = "merge-canceled-early",
        /// J1: the left chain of a pending merge is reconfigured like any other.
        LeftNotFrozen = "left-not-frozen",
        /// F4: each half of a split that fell below its floor discloses once it has its own copies.
        HalvesDiscloseAlone = "halves-disclose-alone",
        /// M3: a recovery chooses the longest log, whatever the epoch of its last record.
        RecoveryOnLongestLog = "recovery-on-longest-log",
        /// M3: a node joins a chain although that discards its rows of a blocked one.
        JoinerDiscardsLastRows = "joiner-discards-last-rows",
        /// A member that returns with its log waits until the chain's learner has joined.
        ReturnerWaits = "returner-waits",
        /// A voluntary step, such as a reordering, may take a chain below its floor.
        FloorIgnored = "floor-ignored",
        /// Restored masters keep the backup's number of replicas, although the nodes know a newer one.
        ReplicasNotAdopted = "replicas-not-adopted",
    }
}
