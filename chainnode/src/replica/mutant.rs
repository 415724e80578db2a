//! Mutants: deliberate bugs that show that the simulation and the scenarios detect real ones.
//!
//! Only builds with the `mutants` feature can enable one. In other builds `ActiveMutant::is` is
//! always false and the compiler removes the branch.

/// True if this build supports mutants.
pub const MUTANTS: bool = cfg!(feature = "mutants");

catena_proto::named! {
    /// A deliberate bug that omits or weakens one rule.
    pub enum Mutant {
        /// R3: a new epoch does not wait for old leases.
        NoDebt = "no-debt",
        /// R3: a new epoch waits only for the leases of removed members.
        DebtToRemovedOnly = "debt-to-removed-only",
        /// R3: lease waits are forgotten at the next epoch change.
        DebtForgottenAtSecondChange = "debt-forgotten-at-second-change",
        /// R4: lease waits are forgotten in a restart.
        DebtForgottenByRestart = "debt-forgotten-by-restart",
        /// R2: a lease is used before its round completed.
        LeaseBeforeCompletion = "lease-before-completion",
        /// L1: records are identified by (epoch, seq) alone.
        IdentityByEpochAndSeq = "identity-by-epoch-and-seq",
        /// S2: the barrier is ignored.
        NoBarrier = "no-barrier",
        /// S2: a replica is in sync on receiving the barrier, before it is durable.
        InSyncOnReceipt = "in-sync-on-receipt",
        /// L2: a log truncation keeps the downstream link.
        CutKeepsLinkDown = "cut-keeps-link-down",
        /// L2: the log may be truncated below the commit point.
        CutBelowCommit = "cut-below-commit",
        /// L3: disk completions of an older log generation count.
        StaleGeneration = "stale-generation",
        /// L4: a learner receives uncommitted records.
        LearnerUncommitted = "learner-uncommitted",
        /// L5: a restarted replica takes its log's end as committed.
        CommitIsDurableOnStart = "commit-is-durable-on-start",
        /// The tail commits records that it has not synced.
        CommitWithoutOwnSync = "commit-without-own-sync",
        /// A member's watermark includes records that it has not synced.
        WatermarkWithoutOwnSync = "watermark-without-own-sync",
        /// A write is acknowledged when it is appended, before any member has synced it.
        AckBeforeSync = "ack-before-sync",
        /// C1: an older config is accepted.
        OlderConfigAccepted = "older-config-accepted",
        /// C1: a config is acted on before it is persisted.
        ConfigBeforePersist = "config-before-persist",
        /// C4: another disk of the same node counts as the member.
        DiskIdIgnored = "disk-id-ignored",
        /// S1: an unsynced member replicates to its successor.
        UnsyncedSource = "unsynced-source",
        /// A retry is executed again.
        RetryWithoutDedupe = "retry-without-dedupe",
        /// A batch omits its last change.
    BatchLeavesOneOut = "batch-leaves-one-out",
    /// A rewritten key expires at the deadline of its old value.
    ExpireIgnoresVersion = "expire-ignores-version",
    /// TTLs count from the head's uptime instead of log time.
    TtlByUptime = "ttl-by-uptime",
    /// X1: log time runs while the chain cannot commit.
    TtlCountsOutage = "ttl-counts-outage",
    /// CRAQ: a read does not wait for pending writes to its key.
        ReadIgnoresPending = "read-ignores-pending",
        /// CRAQ: a scan does not wait for pending writes in its range.
        ScanIgnoresPending = "scan-ignores-pending",
        /// The age of a stale read counts from the start of the process.
        AgeFromStart = "age-from-start",
        /// A watch receives uncommitted records.
        WatchShowsUncommitted = "watch-shows-uncommitted",
        /// A corrupt log is treated as if it ended at the corruption.
        DamageCutOff = "damage-cut-off",
        /// M5: a permission to delete counts in later epochs too.
        DeletionOfAnyEpoch = "deletion-of-any-epoch",
        /// D1: the head refuses writes only when its own disk is full.
        FullMemberIgnored = "full-member-ignored",
        /// D1: a full disk refuses deletes too.
        FullDiskRefusesDeletes = "full-disk-refuses-deletes",
        /// E1: a request of an evicted session is executed as a new one.
        EvictedSessionWrites = "evicted-session-writes",
        /// E2: a caller can use and close the session of another owner.
        OwnerIgnored = "owner-ignored",
        /// E3: the outcome of a withdrawal is not stored in its slot.
        WithdrawalForgotten = "withdrawal-forgotten",
        /// V1: a raise is acknowledged at once if an uncommitted skip has reached its floor.
        RaiseTrustsUncommitted = "raise-trusts-uncommitted",
        /// V2: a restored row replaces an existing one.
        RestoreOverwrites = "restore-overwrites",
        /// V3: the head of a recovered chain does not skip to its version target.
        VersionTargetIgnored = "version-target-ignored",
        /// V4: a standby writes the rows of a follower that another one has replaced.
        MirrorIgnoresLimit = "mirror-ignores-limit",
        /// V5: a cluster that has been stopped for its standby accepts writes.
        FormerPrimaryWrites = "former-primary-writes",
        /// X2: log time runs in a standby.
        StandbyExpires = "standby-expires",
        /// P2: the parent of a split accepts writes for the keys of the child.
        WriteForWrongHalf = "write-for-wrong-half",
        /// P2, R3: the epoch of a split does not wait for leases on the whole range.
        LeaseOutlivesSplit = "lease-outlives-split",
        /// P4: a replica forks at a split record that is not committed.
        ForkBeforeCommit = "fork-before-commit",
        /// P5: a replica replaces its rows while another may still write them.
        WipeWithoutCede = "wipe-without-cede",
        /// P5: the member that a recovery has chosen reports that it is not synced once it cedes.
        ChosenMemberUnsynced = "chosen-member-unsynced",
        /// P6: the child of a split does not inherit the results of sessions.
        SplitLosesSessions = "split-loses-sessions",
        /// P6: both halves of a split use positions as session IDs.
        SessionIdsCollide = "session-ids-collide",
        /// P4: the rebuild of a parent writes rows into a child that has restarted empty.
        RebuildRevivesRows = "rebuild-revives-rows",
        /// P7: a fork takes a recovery of the parent for the child's recovery in the same epoch.
        RecoveryEpochShared = "recovery-epoch-shared",
        /// P8: a replica that has forked without its chain rejoins from its own log.
        SalvageKeepsHistory = "salvage-keeps-history",
        /// P9: the child of a split that restored masters have lost keeps running.
        OrphanStays = "orphan-stays",
        /// P9: a parent serves a range whose upper part it has given up.
        UndoneSplitIgnored = "undone-split-ignored",
        /// A watch of one key skips trimmed records although the key has changed.
        WatchSkipsChangedKey = "watch-skips-changed-key",
        /// R1: rounds keep their length while none returns.
        PromisesToSilentMember = "promises-to-silent-member",
        /// T1: a head coordinates a transaction whose home key is in another shard.
        AnyShardIsHome = "any-shard-is-home",
        /// T2: an attempt stays active when a split takes its home key.
        ActiveSurvivesSplit = "active-survives-split",
        /// T2, T6: a retry starts another attempt beside an active one, and both are decided.
        RetryRunsAgain = "retry-runs-again",
        /// T3: keys that are only read or checked are not locked.
        ReadsNotLocked = "reads-not-locked",
        /// T3: the range of a condition is not locked.
        RangeNotLocked = "range-not-locked",
        /// T3: the condition on a range misses the keys that the engine has not applied.
        RangeIgnoresLog = "range-ignores-log",
        /// T4: a prepare is sent twice.
        PrepareResent = "prepare-resent",
        /// T5: an attempt that waits for locks requests all of them at once.
        UnorderedWaits = "unordered-waits",
        /// T5: a write within one shard does not wait for a lock.
        WriteIgnoresLock = "write-ignores-lock",
        /// T5: a locked key expires.
        ExpiryIgnoresLock = "expiry-ignores-lock",
        /// T6: an attempt of an earlier epoch is decided.
        DecideAfterEpochChange = "decide-after-epoch-change",
        /// T6: a transaction without effects is acknowledged without a commit at its home.
        ReadOnlySkipsDecision = "read-only-skips-decision",
        /// T7: a head without the locks acknowledges a resolve without a commit.
        AckWithoutCommit = "ack-without-commit",
        /// T8: an active attempt is reported as aborted.
        ActiveReportedAborted = "active-reported-aborted",
        /// T8: a query is answered without waiting for a commit.
        StatusBeforeCommit = "status-before-commit",
        /// T9: the parent of a split acknowledges for its child too.
        ForgetBeforeCovered = "forget-before-covered",
        /// T9: a new head does not collect the acknowledgments of the decisions that it inherits.
        DecisionNotResumed = "decision-not-resumed",
        /// T10: the child of a split inherits no open records.
        SplitLosesLocks = "split-loses-locks",
        /// T10: a state transfer brings no open records.
        TransferLosesLocks = "transfer-loses-locks",
        /// T11: a read does not wait for a lock.
        ReadIgnoresLock = "read-ignores-lock",
        /// T11: a read stops waiting for a lock whose resolve is not committed.
        ReadTrustsUncommittedRelease = "read-trusts-uncommitted-release",
        /// T12: a page is read while a key in it is locked.
        PageIgnoresLock = "page-ignores-lock",
        /// M4: a learner is ready to join while its engine lags.
        EngineLagIgnored = "engine-lag-ignored",
        /// M4: a learner waits for its engine without a bound.
        EngineAwaitedForever = "engine-awaited-forever",
        /// M4: a learner waits for its engine although its chain has only one copy.
        EngineAwaitedByLastCopy = "engine-awaited-by-last-copy",
        /// CRAQ: a page checks the newest pending write of its range, not the first in scan order.
        PageChecksNewestPending = "page-checks-newest-pending",
        /// Q2: a write does not wait for a granted turn.
        WriteIgnoresTurn = "write-ignores-turn",
        /// Q2: a turn lasts until its batch arrives, however long that takes.
        TurnNeverEnds = "turn-never-ends",
        /// Q2: a turn lasts as long as its holder renews it.
        TurnRenewedForever = "turn-renewed-forever",
        /// Q4: a head trusts the versions that an earlier head has delivered before their commit.
        TurnTrustsLostRows = "turn-trusts-lost-rows",
        /// Q6: a request that waits behind a stuck lock blocks its other keys.
        StallSpreads = "stall-spreads",
        /// Q7: each transaction finds an unavailable shard by itself, with its other keys locked.
        ObstaclesForgotten = "obstacles-forgotten",
        /// Q8: a stuck turn delays older requests too.
        TurnBlocksOlder = "turn-blocks-older",
        /// J2: a member with the seal in its log still serves.
        SealedMemberServes = "sealed-member-serves",
        /// J2: the seal does not wait for open transactions.
        SealIgnoresLocks = "seal-ignores-locks",
        /// J3: the left shard gets the merged config as soon as the seal is logged.
        MergeBeforeSealCommits = "merge-before-seal-commits",
        /// J4: the left log does not skip past the right one.
        MergeWithoutSkip = "merge-without-skip",
        /// J4: the left shard keeps its sessions.
        MergeKeepsSessions = "merge-keeps-sessions",
        /// J4: the merged shard takes the later clock, and no deadline moves.
        MergeIgnoresClocks = "merge-ignores-clocks",
        /// J5: a member applies the merge record before the right shard's last records.
        TakeOverBeforeSeal = "take-over-before-seal",
        /// J5: the right replica is retired before the engine has flushed the merge.
        RightLogDroppedEarly = "right-log-dropped-early",
        /// J6: a learner passes a merge record without the rows that it brings.
        LearnerReplaysMerge = "learner-replays-merge",
        /// J7: a seal outlasts a recovery or a restore of the masters.
        VoidSealKept = "void-seal-kept",
        /// D1: the head admits markers for which a member has no room.
        MarkersNotBounded = "markers-not-bounded",
        /// L6: a restarted head lets its successor truncate the records that it has lost.
        SuffixTruncated = "suffix-truncated",
        /// Q9: a write does not end the stamp of its key.
        StampOutlastsWrite = "stamp-outlasts-write",
        /// Q9: the reply with a stamp does not wait for the log before it to commit.
        StampBeforeCommit = "stamp-before-commit",
        /// Q9: a replica keeps its stamps in a new epoch.
        StampOutlastsEpoch = "stamp-outlasts-epoch",
        /// F1: a chain below its floor discloses the records that it commits.
        ShortChainDiscloses = "short-chain-discloses",
        /// F1: a linearizable read does not wait for a withheld record.
        ReadShowsWithheld = "read-shows-withheld",
        /// F1: a watch delivers withheld records.
        WatchShowsWithheld = "watch-shows-withheld",
        /// F1: a joiner discloses the records that its source withholds.
        JoinerDiscloses = "joiner-discloses",
        /// F1: the child of a split discloses the records that its parent withholds.
        ChildDiscloses = "child-discloses",
        /// F2: a chain below its floor logs new writes.
        ShortChainLogs = "short-chain-logs",
        /// F3: a member stops withholding as soon as its config has enough members.
        DisclosesBeforeJoinerSyncs = "discloses-before-joiner-syncs",
        /// F5: a state transfer wipes the old rows first, although the chain is below its floor.
        TransferWipesFirst = "transfer-wipes-first",
        /// F5: a recovery does not use a staged copy.
        RecoveryIgnoresStagedCopy = "recovery-ignores-staged-copy",
        /// F5: the transfer of a parent wipes the rows of a child that lacks copies.
        ParentDropsChildRows = "parent-drops-child-rows",
        /// F5: a staged copy lacks the records that its source withholds.
        StagedCopyEndsAtMark = "staged-copy-ends-at-mark",
        /// P8: a recovered shard deletes the orphan that has its rows, and starts empty.
        RecoveryEvictsOrphan = "recovery-evicts-orphan",
        /// P8: rows that a recovery has detached are reported as new as their split record.
        DetachedRowsLookNew = "detached-rows-look-new",
        /// A put that must keep its key's TTL removes it.
        KeptTtlRemoved = "kept-ttl-removed",
        /// H1: a history continues in any log that has its position, whatever the origin there.
        HistoryOfAnyOrigin = "history-of-any-origin",
        /// D1: a put that makes its row longer counts as a renewal.
        RenewalGrowsRow = "renewal-grows-row",
        /// D1: a batch that claims to free space adds rows without the reserve.
        FreeingCreatesRows = "freeing-creates-rows",
        /// D1: markers use the part of the reserve that is kept for the records of popped jobs.
        ReserveNotKept = "reserve-not-kept",
    }
}

/// The mutant that a replica runs with, if any. Without the `mutants` feature it has no size.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ActiveMutant {
    #[cfg(feature = "mutants")]
    mutant: Option<Mutant>,
}

impl ActiveMutant {
    pub(super) const fn new(mutant: Option<Mutant>) -> Self {
        #[cfg(not(feature = "mutants"))]
        let _ = mutant;
        Self {
            #[cfg(feature = "mutants")]
            mutant,
        }
    }

    #[inline]
    const fn get(self) -> Option<Mutant> {
        #[cfg(feature = "mutants")]
        return self.mutant;
        #[cfg(not(feature = "mutants"))]
        None
    }

    #[inline]
    pub(super) fn is(self, mutant: Mutant) -> bool {
        self.get() == Some(mutant)
    }

    #[inline]
    pub(super) const fn is_some(self) -> bool {
        self.get().is_some()
    }

    /// Asserts a handler's precondition. A mutant must be caught by its visible effects instead.
    #[track_caller]
    pub(super) fn require(self, holds: impl FnOnce() -> bool, rule: &str) {
        assert!(self.is_some() || holds(), "{rule}");
    }
}
