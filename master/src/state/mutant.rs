//! Bugs that can be planted on purpose, to prove that the simulation would find them.
//!
//! Only builds with the `mutants` feature can plant one; elsewhere
//! [`super::MasterState::has_mutant`] is constantly false and the compiler drops the branch.

catena_proto::named! {
    /// A planted bug: one rule of the control plane left out or weakened.
    pub enum Mutant {
        /// §4.3: who gives no sign of life is excluded, whatever its fellows say.
        UnwitnessedExclusion = "unwitnessed-exclusion",
        /// M2: every member counts as in sync when one is removed.
        LastInSyncRemoved = "last-in-sync-removed",
        /// S1, M2: a member that says that it is not synced any more still counts as in sync.
        LostSyncIgnored = "lost-sync-ignored",
        /// M1: the next one is appended while the previous joiner is not in sync.
        AppendBeforeInSync = "append-before-in-sync",
        /// M4, R4: a learner is appended however far behind it is, and however young its process.
        LearnerAppendedEarly = "learner-appended-early",
        /// §4.3: a new leader counts only its own exclusions.
        BudgetForgotten = "budget-forgotten",
        /// §4.3: exclusions go on past half of the nodes.
        HalfExceeded = "half-exceeded",
        /// §4.4: a node that is drained leaves its chains before others have taken its places.
        DrainRemovesFirst = "drain-removes-first",
        /// §4.4: a node that is to be empty is taken into chains again.
        DrainedJoins = "drained-joins",
        /// §4.1: deltas are dropped that no snapshot covers.
        HistoryForgotten = "history-forgotten",
        /// §4.2: what a node has accepted counts as in force.
        AckedIsEffective = "acked-is-effective",
        /// §4.4, FAULTS 30: a roll-out goes on without data.
        RolloutWithoutData = "rollout-without-data",
        /// §4.4: nobody looks at new settings while their roll-out is paused.
        GatesPaused = "gates-paused",
        /// §4.1: restored masters go on before the nodes have told what they hold.
        RestoredAtOnce = "restored-at-once",
        /// §4.1: restored masters give out epochs that an absent node may have.
        EpochsReused = "epochs-reused",
        /// M5: a removed replica is deleted before the new epoch is in sync on all its members.
        DeletedBeforeInSync = "deleted-before-in-sync",
    }
}
