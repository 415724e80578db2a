//! Bugs that can be planted on purpose, to prove that simulation and scenarios would find them.
//!
//! Only builds with the `mutants` feature can plant one; elsewhere
//! [`super::Replica::has_mutant`] is constantly false and the compiler drops the branch.

/// Whether this build has the places where bugs can be planted.
pub const MUTANTS: bool = cfg!(feature = "mutants");

catena_proto::named! {
    /// A planted bug: one rule left out or weakened.
    pub enum Mutant {
        /// R3: a newer epoch brings no debt.
        NoDebt = "no-debt",
        /// R3: debt is owed to removed members only.
        DebtToRemovedOnly = "debt-to-removed-only",
        /// R3: debts are forgotten at the next change.
        DebtForgottenAtSecondChange = "debt-forgotten-at-second-change",
        /// R4: debts are forgotten by a restart.
        DebtForgottenByRestart = "debt-forgotten-by-restart",
        /// R2: a lease is used before its round completed.
        LeaseBeforeCompletion = "lease-before-completion",
        /// L1: records are told apart by (epoch, seq) alone.
        IdentityByEpochAndSeq = "identity-by-epoch-and-seq",
        /// S2: no barrier.
        NoBarrier = "no-barrier",
        /// S2: in sync on receipt of the barrier, before it is durable.
        InSyncOnReceipt = "in-sync-on-receipt",
        /// L2: a cut keeps the link downwards.
        CutKeepsLinkDown = "cut-keeps-link-down",
        /// L2: a cut may go below the commit point.
        CutBelowCommit = "cut-below-commit",
        /// L3: completions of an older log generation count.
        StaleGeneration = "stale-generation",
        /// L4: a learner is given records that are not committed.
        LearnerUncommitted = "learner-uncommitted",
        /// L5: a restarted replica takes its log's end as committed.
        CommitIsDurableOnStart = "commit-is-durable-on-start",
        /// The tail commits what it has not synced.
        CommitWithoutOwnSync = "commit-without-own-sync",
        /// The watermark runs ahead of the own sync.
        WatermarkWithoutOwnSync = "watermark-without-own-sync",
        /// A write is answered when it is appended, before anybody has synced it.
        AckBeforeSync = "ack-before-sync",
        /// C1: an older config is accepted.
        OlderConfigAccepted = "older-config-accepted",
        /// C1: a config is acted on before it is persisted.
        ConfigBeforePersist = "config-before-persist",
        /// C4: another disk of the same node counts as the member.
        DiskIdIgnored = "disk-id-ignored",
        /// S1: an unsynced member hands over.
        UnsyncedSource = "unsynced-source",
        /// A retry is executed again.
        RetryWithoutDedupe = "retry-without-dedupe",
        /// DESIGN §3.6: a batch does every change but the last.
    BatchLeavesOneOut = "batch-leaves-one-out",
    /// DESIGN §3.4: a key that was written again ends when the time of its old value is up.
    ExpireIgnoresVersion = "expire-ignores-version",
    /// DESIGN §3.4: times to live count from the head's uptime.
    TtlByUptime = "ttl-by-uptime",
    /// CRAQ: a read does not wait for what is pending on its key.
        ReadIgnoresPending = "read-ignores-pending",
        /// CRAQ: a scan does not wait for what is pending in its range.
        ScanIgnoresPending = "scan-ignores-pending",
        /// §3.3: the age of a stale read counts from the start of the process.
        AgeFromStart = "age-from-start",
        /// §3.6: a watch is shown what is logged, committed or not.
        WatchShowsUncommitted = "watch-shows-uncommitted",
        /// FAULTS 12: a damaged log counts as one that ends there.
        DamageCutOff = "damage-cut-off",
        /// M5: a permission to delete counts in later epochs too.
        DeletionOfAnyEpoch = "deletion-of-any-epoch",
        /// D1: the head refuses writes only when its own disk is full.
        FullMemberIgnored = "full-member-ignored",
        /// D1: a full disk refuses deletes too.
        FullDiskRefusesDeletes = "full-disk-refuses-deletes",
        /// E1: a request of an evicted session is executed as a new one.
        EvictedSessionWrites = "evicted-session-writes",
    }
}
