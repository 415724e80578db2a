//! Mutations of the split model: rules that are deliberately weakened.

mutations! {
    /// P1: the child inherits the parent's in-sync marks.
    MarksInherited = "marks-inherited" in "split-removal";
    /// P2: the parent accepts a write for the child's half.
    WrongHalfAccepted = "wrong-half-accepted" in "split-writes";
    /// P2: the split's epoch starts no lease wait.
    LeaseOutlivesSplit = "lease-outlives-split" in "split-removal";
    /// P3: a head that has lost the split record does not append it again.
    RecordAppendedOnce = "split-record-appended-once" in "split-crash";
    /// P4: a replica forks when it logs the split record.
    ForkBeforeCommit = "fork-before-commit" in "split-removal";
    /// P4: the child's versions start at 1.
    VersionsRestart = "versions-restart" in "split-solo";
    /// P4: a start does not finish a fork that has written only the child's metadata.
    ForkLeftUnfinished = "fork-left-unfinished" in "split-solo";
    /// P4: the engine gets the fork before the child's log is durable.
    BatchBeforeLog = "batch-before-child-log" in "split-solo";
    /// P4: a start that forks again marks the child synced, even if it has lost data.
    SyncedAfterLoss = "synced-after-loss" in "split-corrupt";
    /// P5: the child receives a state transfer before the parent has ceded.
    TransferWithoutCede = "transfer-without-cede" in "split-removal";
    /// P5: a member that has ceded counts as in sync at the masters.
    MarkedAfterCede = "marked-after-cede" in "split-corrupt";
    /// P5: a parent that refuses to cede does not ask its peers for a newer config.
    SilentRefusal = "cede-refused-silently" in "split-removal";
    /// P6: the child starts without the parent's sessions, and accepts unknown ones.
    SessionLost = "session-lost-in-split" in "split-solo";
    /// P6: both halves use a record's seq as the ID of a new session.
    SessionIdsCollide = "session-ids-collide" in "split-sessions";
}
