//! Directed schedules: for each mutant, a fixed script that violates a rule with the mutant
//! enabled, and no rule without it.

use catena_chainnode::replica::Mutant;
use catena_client::plan::Mutant as ClientMutant;
use catena_master::state::Mutant as MasterMutant;

use super::mutants::{AnyMutant, ControlMutant};

/// A script, and the rule that it violates when its mutant is enabled.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The mutant that the script exposes.
    pub mutant: AnyMutant,
    /// A prefix of the violated rule's name.
    pub breaks: &'static str,
    /// The text of the script.
    pub script: &'static str,
}

macro_rules! schedule {
    ($mutant:ident, $file:literal, $breaks:literal) => {
        schedule!(Replica(Mutant::$mutant), $file, $breaks)
    };
    ($kind:ident($mutant:expr), $file:literal, $breaks:literal) => {
        Schedule {
            mutant: AnyMutant::$kind($mutant),
            breaks: $breaks,
            script: include_str!(concat!("../../schedules/", $file, ".txt")),
        }
    };
}

/// One schedule for each mutant in [`AnyMutant::all`], in the same order.
pub const SCHEDULES: &[Schedule] = &[
    schedule!(NoDebt, "no-debt", "no stale read"),
    schedule!(DebtToRemovedOnly, "debt-to-removed-only", "no stale read"),
    schedule!(
        DebtForgottenAtSecondChange,
        "debt-forgotten-at-second-change",
        "no stale read"
    ),
    schedule!(
        DebtForgottenByRestart,
        "debt-forgotten-by-restart",
        "no stale read"
    ),
    schedule!(
        LeaseBeforeCompletion,
        "lease-before-completion",
        "no stale read"
    ),
    schedule!(
        IdentityByEpochAndSeq,
        "identity-by-epoch-and-seq",
        "one committed record"
    ),
    schedule!(NoBarrier, "no-barrier", "S2"),
    schedule!(InSyncOnReceipt, "in-sync-on-receipt", "S2"),
    schedule!(
        CutKeepsLinkDown,
        "cut-keeps-link-down",
        "one committed record"
    ),
    schedule!(CutBelowCommit, "cut-below-commit", "one committed record"),
    schedule!(
        StaleGeneration,
        "stale-generation",
        "acknowledged means durable"
    ),
    schedule!(LearnerUncommitted, "learner-uncommitted", "L4"),
    schedule!(CommitIsDurableOnStart, "commit-is-durable-on-start", "S2"),
    schedule!(
        CommitWithoutOwnSync,
        "commit-without-own-sync",
        "acknowledged means durable"
    ),
    schedule!(WatermarkWithoutOwnSync, "watermark-without-own-sync", "S2"),
    schedule!(
        AckBeforeSync,
        "ack-before-sync",
        "acknowledged means durable"
    ),
    schedule!(OlderConfigAccepted, "older-config-accepted", "C1"),
    schedule!(ConfigBeforePersist, "config-before-persist", "C1"),
    schedule!(DiskIdIgnored, "disk-id-ignored", "S2"),
    schedule!(UnsyncedSource, "unsynced-source", "S2"),
    schedule!(RetryWithoutDedupe, "retry-without-dedupe", "exactly once"),
    schedule!(
        BatchLeavesOneOut,
        "batch-leaves-one-out",
        "a batch is atomic"
    ),
    schedule!(
        ExpireIgnoresVersion,
        "expire-ignores-version",
        "a key expires at its deadline"
    ),
    schedule!(
        TtlByUptime,
        "ttl-by-uptime",
        "a key expires at its deadline"
    ),
    schedule!(TtlCountsOutage, "ttl-counts-outage", "X1"),
    schedule!(ReadIgnoresPending, "read-ignores-pending", "no stale read"),
    schedule!(
        ScanIgnoresPending,
        "scan-ignores-pending",
        "a scan page is a snapshot"
    ),
    schedule!(AgeFromStart, "age-from-start", "a stale read is no older"),
    schedule!(
        WatchShowsUncommitted,
        "watch-shows-uncommitted",
        "a watch delivers"
    ),
    schedule!(DamageCutOff, "damage-cut-off", "S2"),
    schedule!(DeletionOfAnyEpoch, "deletion-of-any-epoch", "M5"),
    schedule!(FullMemberIgnored, "full-member-ignored", "D1"),
    schedule!(FullDiskRefusesDeletes, "full-disk-refuses-deletes", "D1"),
    schedule!(
        EvictedSessionWrites,
        "evicted-session-writes",
        "exactly once"
    ),
    schedule!(OwnerIgnored, "owner-ignored", "E2"),
    schedule!(
        WithdrawalForgotten,
        "withdrawal-forgotten",
        "linearizability"
    ),
    schedule!(
        RaiseTrustsUncommitted,
        "raise-trusts-uncommitted",
        "acknowledged means durable"
    ),
    schedule!(RestoreOverwrites, "restore-overwrites", "V2"),
    schedule!(VersionTargetIgnored, "version-target-ignored", "V3"),
    schedule!(MirrorIgnoresLimit, "mirror-ignores-limit", "V4"),
    schedule!(FormerPrimaryWrites, "former-primary-writes", "V5"),
    schedule!(StandbyExpires, "standby-expires", "X2"),
    schedule!(WriteForWrongHalf, "write-for-wrong-half", "P2"),
    schedule!(LeaseOutlivesSplit, "lease-outlives-split", "no stale read"),
    schedule!(ForkBeforeCommit, "fork-before-commit", "P4"),
    schedule!(WipeWithoutCede, "wipe-without-cede", "P5"),
    schedule!(ChosenMemberUnsynced, "chosen-member-unsynced", "P5"),
    schedule!(SplitLosesSessions, "split-loses-sessions", "exactly once"),
    schedule!(SessionIdsCollide, "session-ids-collide", "linearizability"),
    schedule!(
        RebuildRevivesRows,
        "rebuild-revives-rows",
        "a member with data is left"
    ),
    schedule!(
        RecoveryEpochShared,
        "recovery-epoch-shared",
        "L2: no false alarm"
    ),
    schedule!(SalvageKeepsHistory, "salvage-keeps-history", "P4"),
    schedule!(OrphanStays, "orphan-stays", "P9"),
    schedule!(UndoneSplitIgnored, "undone-split-ignored", "P2"),
    schedule!(
        WatchSkipsChangedKey,
        "watch-skips-changed-key",
        "a watch delivers"
    ),
    schedule!(
        PromisesToSilentMember,
        "promises-to-silent-member",
        "a chain heals"
    ),
    schedule!(AnyShardIsHome, "any-shard-is-home", "T1, T2"),
    schedule!(ActiveSurvivesSplit, "active-survives-split", "T6"),
    schedule!(RetryRunsAgain, "retry-runs-again", "exactly once"),
    schedule!(ReadsNotLocked, "reads-not-locked", "a transaction sees"),
    schedule!(RangeNotLocked, "range-not-locked", "a transaction sees"),
    schedule!(RangeIgnoresLog, "range-ignores-log", "a transaction sees"),
    schedule!(PrepareResent, "prepare-resent", "liveness: a transaction"),
    schedule!(UnorderedWaits, "unordered-waits", "liveness: a transaction"),
    schedule!(WriteIgnoresLock, "write-ignores-lock", "T5"),
    schedule!(ExpiryIgnoresLock, "expiry-ignores-lock", "T5"),
    schedule!(DecideAfterEpochChange, "decide-after-epoch-change", "T6"),
    schedule!(
        ReadOnlySkipsDecision,
        "read-only-skips-decision",
        "a transaction sees"
    ),
    schedule!(AckWithoutCommit, "ack-without-commit", "T9"),
    schedule!(ActiveReportedAborted, "active-reported-aborted", "T6"),
    schedule!(StatusBeforeCommit, "status-before-commit", "T7"),
    schedule!(ForgetBeforeCovered, "forget-before-covered", "T9"),
    schedule!(
        DecisionNotResumed,
        "decision-not-resumed",
        "liveness: no lock"
    ),
    schedule!(SplitLosesLocks, "split-loses-locks", "T9"),
    schedule!(TransferLosesLocks, "transfer-loses-locks", "T5"),
    schedule!(ReadIgnoresLock, "read-ignores-lock", "T11"),
    schedule!(
        ReadTrustsUncommittedRelease,
        "read-trusts-uncommitted-release",
        "T11"
    ),
    schedule!(PageIgnoresLock, "page-ignores-lock", "T11, T12"),
    schedule!(
        EngineLagIgnored,
        "engine-lag-ignored",
        "M4: a learner waits"
    ),
    schedule!(
        EngineAwaitedForever,
        "engine-awaited-forever",
        "M4: a learner's wait"
    ),
    schedule!(
        EngineAwaitedByLastCopy,
        "engine-awaited-by-last-copy",
        "M4: a learner's wait"
    ),
    schedule!(
        PageChecksNewestPending,
        "page-checks-newest-pending",
        "a scan page is a snapshot"
    ),
    schedule!(WriteIgnoresTurn, "write-ignores-turn", "Q2"),
    schedule!(TurnNeverEnds, "turn-never-ends", "liveness"),
    schedule!(TurnRenewedForever, "turn-renewed-forever", "liveness"),
    schedule!(TurnTrustsLostRows, "turn-trusts-lost-rows", "Q4"),
    schedule!(StallSpreads, "stall-spreads", "liveness"),
    schedule!(ObstaclesForgotten, "obstacles-forgotten", "liveness"),
    schedule!(TurnBlocksOlder, "turn-blocks-older", "liveness"),
    schedule!(SealedMemberServes, "sealed-member-serves", "J2"),
    schedule!(SealIgnoresLocks, "seal-ignores-locks", "T5"),
    schedule!(MergeBeforeSealCommits, "merge-before-seal-commits", "J3"),
    schedule!(MergeWithoutSkip, "merge-without-skip", "J4: versions"),
    schedule!(MergeKeepsSessions, "merge-keeps-sessions", "exactly once"),
    schedule!(
        MergeIgnoresClocks,
        "merge-ignores-clocks",
        "J4: a merge keeps"
    ),
    schedule!(TakeOverBeforeSeal, "take-over-before-seal", "no stale read"),
    schedule!(
        RightLogDroppedEarly,
        "right-log-dropped-early",
        "a member with data is left"
    ),
    schedule!(
        LearnerReplaysMerge,
        "learner-replays-merge",
        "replicas are equal"
    ),
    schedule!(VoidSealKept, "void-seal-kept", "liveness"),
    schedule!(MarkersNotBounded, "markers-not-bounded", "D1"),
    schedule!(SuffixTruncated, "suffix-truncated", "S2"),
    schedule!(StampOutlastsWrite, "stamp-outlasts-write", "Q9"),
    schedule!(StampBeforeCommit, "stamp-before-commit", "Q9"),
    schedule!(StampOutlastsEpoch, "stamp-outlasts-epoch", "Q9"),
    schedule!(
        ShortChainDiscloses,
        "short-chain-discloses",
        "F1: an acknowledged"
    ),
    schedule!(ReadShowsWithheld, "read-shows-withheld", "F1: a read"),
    schedule!(WatchShowsWithheld, "watch-shows-withheld", "F1: a watch"),
    schedule!(JoinerDiscloses, "joiner-discloses", "F1"),
    schedule!(ChildDiscloses, "child-discloses", "F1"),
    schedule!(ShortChainLogs, "short-chain-logs", "F2"),
    schedule!(
        DisclosesBeforeJoinerSyncs,
        "discloses-before-joiner-syncs",
        "F1"
    ),
    schedule!(TransferWipesFirst, "transfer-wipes-first", "a lost disk"),
    schedule!(
        RecoveryIgnoresStagedCopy,
        "recovery-ignores-staged-copy",
        "a lost disk"
    ),
    schedule!(
        ParentDropsChildRows,
        "parent-drops-child-rows",
        "a lost disk"
    ),
    schedule!(
        StagedCopyEndsAtMark,
        "staged-copy-ends-at-mark",
        "a lost disk"
    ),
    schedule!(
        RecoveryEvictsOrphan,
        "recovery-evicts-orphan",
        "a scan page"
    ),
    schedule!(DetachedRowsLookNew, "detached-rows-look-new", "a lost disk"),
    schedule!(KeptTtlRemoved, "kept-ttl-removed", "a key expires"),
    schedule!(HistoryOfAnyOrigin, "history-of-any-origin", "H1"),
    schedule!(RenewalGrowsRow, "renewal-grows-row", "D1"),
    schedule!(FreeingCreatesRows, "freeing-creates-rows", "D1"),
    schedule!(ReserveNotKept, "reserve-not-kept", "D1"),
    schedule!(
        Master(MasterMutant::UnwitnessedExclusion),
        "unwitnessed-exclusion",
        "a peer must confirm"
    ),
    schedule!(
        Master(MasterMutant::LastInSyncRemoved),
        "last-in-sync-removed",
        "M2"
    ),
    schedule!(
        Master(MasterMutant::LostSyncIgnored),
        "lost-sync-ignored",
        "M2"
    ),
    schedule!(
        Master(MasterMutant::AppendBeforeInSync),
        "append-before-in-sync",
        "M1"
    ),
    schedule!(
        Master(MasterMutant::LearnerAppendedEarly),
        "learner-appended-early",
        "M4"
    ),
    schedule!(
        Master(MasterMutant::BudgetForgotten),
        "budget-forgotten",
        "budget: one"
    ),
    schedule!(
        Master(MasterMutant::HalfExceeded),
        "half-exceeded",
        "budget: never"
    ),
    schedule!(
        Master(MasterMutant::DrainRemovesFirst),
        "drain-removes-first",
        "placement: a member leaves"
    ),
    schedule!(
        Master(MasterMutant::DrainedJoins),
        "drained-joins",
        "placement: a drained node"
    ),
    schedule!(
        Master(MasterMutant::HistoryForgotten),
        "history-forgotten",
        "the delta history reaches back"
    ),
    schedule!(
        Master(MasterMutant::AckedIsEffective),
        "acked-is-effective",
        "the masters restore"
    ),
    schedule!(
        Master(MasterMutant::RolloutWithoutData),
        "rollout-without-data",
        "rollouts: no wave passes"
    ),
    schedule!(
        Master(MasterMutant::GatesPaused),
        "gates-paused",
        "rollouts: a regression is rolled back"
    ),
    schedule!(
        Master(MasterMutant::RestoredAtOnce),
        "restored-at-once",
        "restored masters resume"
    ),
    schedule!(
        Master(MasterMutant::EpochsReused),
        "epochs-reused",
        "C2: an epoch is issued once"
    ),
    schedule!(
        Master(MasterMutant::DeletedBeforeInSync),
        "deleted-before-in-sync",
        "M5"
    ),
    schedule!(
        Master(MasterMutant::StalledDiskStays),
        "stalled-disk-stays",
        "a chain heals"
    ),
    schedule!(
        Master(MasterMutant::LostNodeAwaited),
        "lost-node-awaited",
        "a chain heals"
    ),
    schedule!(
        Master(MasterMutant::ForwardedLinksIgnored),
        "forwarded-links-ignored",
        "a chain with a working subchain"
    ),
    schedule!(
        Master(MasterMutant::ClosedPortKept),
        "closed-port-kept",
        "a chain never shrinks"
    ),
    schedule!(
        Master(MasterMutant::SurvivorsUnconfirmed),
        "survivors-unconfirmed",
        "a removal waits"
    ),
    schedule!(
        Master(MasterMutant::BlockedChainBudgeted),
        "blocked-chain-budgeted",
        "a chain with a working subchain"
    ),
    schedule!(
        Master(MasterMutant::StuckLearnerStays),
        "stuck-learner-stays",
        "the masters restore"
    ),
    schedule!(
        Master(MasterMutant::MergeCanceledEarly),
        "merge-canceled-early",
        "J7"
    ),
    schedule!(Master(MasterMutant::LeftNotFrozen), "left-not-frozen", "J1"),
    schedule!(
        Master(MasterMutant::HalvesDiscloseAlone),
        "halves-disclose-alone",
        "F1"
    ),
    schedule!(
        Master(MasterMutant::RecoveryOnLongestLog),
        "recovery-on-longest-log",
        "a lost disk"
    ),
    schedule!(
        Master(MasterMutant::JoinerDiscardsLastRows),
        "joiner-discards-last-rows",
        "a lost disk"
    ),
    schedule!(
        Master(MasterMutant::ReturnerWaits),
        "returner-waits",
        "the masters restore"
    ),
    schedule!(
        Master(MasterMutant::FloorIgnored),
        "floor-ignored",
        "floor: no voluntary step"
    ),
    schedule!(
        Master(MasterMutant::ReplicasNotAdopted),
        "replicas-not-adopted",
        "F1: only an operator lowers"
    ),
    schedule!(
        Control(ControlMutant::OlderIncarnationCounts),
        "older-incarnation-counts",
        "M2"
    ),
    schedule!(
        Control(ControlMutant::StoreRolledBack),
        "store-rolled-back",
        "C1"
    ),
    schedule!(
        Control(ControlMutant::ForeignSnapshot),
        "foreign-snapshot",
        "no config of another cluster"
    ),
    schedule!(
        Control(ControlMutant::UnappliedPushed),
        "unapplied-pushed",
        "only rolled-back masters"
    ),
    schedule!(
        Control(ControlMutant::AppendWhileJoining),
        "append-while-joining",
        "S2"
    ),
    schedule!(
        Control(ControlMutant::StaleDeadlineReset),
        "stale-deadline-reset",
        "a stale member is removed"
    ),
    schedule!(Control(ControlMutant::CopyAdmitted), "copy-admitted", "C6"),
    schedule!(
        Control(ControlMutant::RollbackIgnored),
        "rollback-ignored",
        "the masters converge"
    ),
    schedule!(
        Control(ControlMutant::WaitingNodeExcused),
        "waiting-node-excused",
        "a stale member is removed"
    ),
    schedule!(
        Control(ControlMutant::WaitingNodeBlamed),
        "waiting-node-blamed",
        "a node that waits for its push"
    ),
    schedule!(
        Control(ControlMutant::PushesUnordered),
        "pushes-unordered",
        "a throttled node gets its push"
    ),
    schedule!(
        Control(ControlMutant::RoutingStarved),
        "routing-starved",
        "a throttled node gets its push"
    ),
    schedule!(
        Client(ClientMutant::UnknownToldAsFailed),
        "unknown-told-as-failed",
        "linearizability"
    ),
    schedule!(
        Client(ClientMutant::SessionReplacedAfterTry),
        "session-replaced-after-try",
        "linearizability"
    ),
    schedule!(
        Client(ClientMutant::OnceSentAgain),
        "once-sent-again",
        "linearizability"
    ),
    schedule!(
        Client(ClientMutant::WatchResumesAtSeq),
        "watch-resumes-at-seq",
        "a watch delivers"
    ),
];
