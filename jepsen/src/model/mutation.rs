//! Mutations: protocol rules that are deliberately weakened, to show that the search detects it.

mutations! {
    /// C1: an older config is accepted.
    OlderConfigAccepted = "older-config-accepted" in "removal";
    /// C3: records of an older epoch are accepted.
    OldEpochAccepted = "old-epoch-accepted" in "removal-crash";
    /// C4: disk ids are ignored.
    DiskIdIgnored = "disk-id-ignored" in "disk";
    /// L1: records are identified by (epoch, seq) alone.
    IdentityByEpochAndSeq = "identity-by-epoch-and-seq" in "suffix-two";
    /// L2: a truncation keeps the downstream link.
    CutKeepsLinkDown = "cut-keeps-link-down" in "suffix";
    /// L2: a replica may truncate below its own commit point.
    CutBelowCommit = "cut-below-commit" in "rollback";
    /// L3: a frame of an older link is accepted.
    OldLinkAccepted = "old-link-accepted" in "suffix-two";
    /// L3: an fsync completion of an older log generation counts.
    StaleGeneration = "stale-generation" in "suffix-two";
    /// L4: a learner gets uncommitted records.
    LearnerUncommitted = "learner-uncommitted" in "learner";
    /// L5: after a restart, the entire log counts as committed.
    CommitIsDurableOnStart = "commit-is-durable-on-start" in "suffix-two";
    /// L6: a restarted head lets its successor truncate the records that it has lost.
    SuffixTruncated = "suffix-truncated" in "adoption-rollback";
    /// L6: only the head's successor returns records.
    SuffixNotRelayed = "suffix-not-relayed" in "adoption-rollback";
    /// L6: a restarted head logs a write before all members have responded.
    WriteBeforeSuffix = "write-before-suffix" in "adoption-rollback";
    /// Durability: the tail commits records that it has not synced.
    CommitWithoutOwnSync = "commit-without-own-sync" in "suffix-two";
    /// Durability: the watermark includes records that the sender has not synced.
    WatermarkWithoutOwnSync = "watermark-without-own-sync" in "suffix-two";
    /// Durability: an appended record counts as synced.
    AckBeforeSync = "ack-before-sync" in "suffix-two";
    /// S1: a member that is not in sync opens a link.
    UnsyncedSource = "unsynced-source" in "damage";
    /// S2: there is no barrier.
    NoBarrier = "no-barrier" in "joining";
    /// S2: a member is in sync on receiving the barrier record, before it is durable.
    InSyncOnReceipt = "in-sync-on-receipt" in "joining";
    /// R1: a round is sent again on a later link.
    RoundResent = "round-resent" in "new-link";
    /// R1: a member promises only when a round goes down the chain.
    PromiseOnlyDown = "promise-only-down" in "lease";
    /// R2: a lease is used before its round has completed.
    LeaseBeforeCompletion = "lease-before-completion" in "lease";
    /// R2: a completed round also validates later rounds.
    CompletionCoversLater = "completion-covers-later" in "two-rounds";
    /// R2: a lease stays valid in a newer epoch.
    LeaseSurvivesEpoch = "lease-survives-epoch" in "debts-three";
    /// R2: a read checks the lease only at its start.
    ReadWithoutVerify = "read-without-verify" in "read";
    /// R2: a read checks the lease only at its end.
    ReadWithoutAdmit = "read-without-admit" in "read";
    /// R3: a newer epoch starts no lease wait.
    NoDebt = "no-debt" in "lease";
    /// R3: a lease wait covers only removed members.
    DebtToRemovedOnly = "debt-to-removed-only" in "debts-three";
    /// R3: the next change clears a lease wait.
    DebtForgottenAtSecondChange = "debt-forgotten-at-second-change" in "debts-three";
    /// R3: a member in a lease wait gets in sync and opens links; it only does not commit.
    DebtorHandsOver = "debtor-hands-over" in "debts";
    /// R4: a restart clears a lease wait.
    DebtForgottenByRestart = "debt-forgotten-by-restart" in "restart";
    /// M1, S1: a tail is appended while another joins, and an unsynced joiner opens a link. Either
    /// rule alone prevents the violation.
    AppendWhileJoining = "append-while-joining" in "joining";
    /// M2: the last member that is in sync may be removed.
    RemovesLastInSync = "removes-last-in-sync" in "joining";
    /// M3: an unsynced head or sole member gets in sync by itself.
    UnsyncedHeadServes = "unsynced-head-serves" in "damage";
    /// M5: data is deleted before the new epoch is in sync on all its members.
    DeletedBeforeInSync = "deleted-before-in-sync" in "deletion";
    /// M5: data is deleted while the chain is short.
    DeletedWhileShort = "deleted-while-short" in "deletion";
}
