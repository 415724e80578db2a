//! The fault kinds that `--faults` accepts.

use std::collections::BTreeSet;

catena_proto::named! {
    /// A kind of simulated fault.
    pub enum Fault {
        /// A stream between two nodes breaks and loses the messages in flight.
        Loss = "loss",
        /// Messages from one node to another are delayed by up to three seconds.
        Delay = "delay",
        /// Two nodes are partitioned from each other.
        Partition = "partition",
        /// An asymmetric partition: a node cannot send to, or receive from, one peer or all peers.
        OneWay = "one-way",
        /// The network is partitioned into two sides.
        Split = "split",
        /// Client connections to a node break; requests already sent still arrive, and one of them very late.
        HangUp = "hang-up",
        /// A session that is in use is closed, as if it had expired.
        ClosedSession = "closed-session",
        /// A node crashes and keeps none, some or all of its unsynced writes.
        Crash = "crash",
        /// Nodes crash and restart before any lease expires.
        Bounce = "bounce",
        /// All nodes crash at once.
        PowerCut = "power-cut",
        /// A process is paused in the middle of its work and resumed later (SIGSTOP).
        Pause = "pause",
        /// An fsync finishes, but its completion is delivered late.
        LateSync = "late-sync",
        /// The power fails during a log write; an arbitrary subset of the sectors is kept.
        TornWrite = "torn-write",
        /// A process is killed; its writes stay in the page cache, unless the power fails too.
        Kill = "kill",
        /// A write or fsync of the log fails, and the process exits.
        FailedSync = "failed-sync",
        /// A disk hangs.
        HungDisk = "hung-disk",
        /// A bit of a log flips while its node is down.
        BitRot = "bit-rot",
        /// A disk is full and rejects writes until space is freed.
        FullDisk = "full-disk",
        /// A node restarts with an empty disk.
        EmptyDisk = "empty-disk",
        /// A node restarts with an old copy of its entire disk.
        OldDisk = "old-disk",
        /// Two nodes restart with each other's disks.
        SwappedDisks = "swapped-disks",
        /// A node finds its log corrupt at startup.
        DamagedLog = "damaged-log",
        /// Clocks run fast or slow, at the limit of the drift bound ρ.
        ClockRates = "clock-rates",
        /// The lease duration and the round interval change.
        LeaseSettings = "lease-settings",
        /// The membership changes, within rules M, while the previous change is still in progress.
        Changes = "changes",
        /// A config reaches only some nodes; the others get it late, or from a peer.
        LateConfigs = "late-configs",
        /// A node receives an old or duplicate config.
        OldConfigs = "old-configs",
        /// Logs are trimmed as far as allowed, so that lagging replicas need a state transfer.
        Trims = "trims",
        /// Another master becomes leader; some of the old leader's proposals are committed.
        LeaderChange = "leader-change",
        /// Another master becomes leader, and the old leader does not notice.
        StaleLeader = "stale-leader",
        /// The masters have no leader, because a majority is down.
        NoLeader = "no-leader",
        /// A master crashes.
        MasterCrash = "master-crash",
        /// A node is partitioned from a master.
        MasterCut = "master-cut",
        /// The leader is partitioned from all nodes.
        IsolatedMaster = "isolated-master",
        /// A master stops applying committed commands.
        LaggingMaster = "lagging-master",
        /// A Raft commit takes up to 1.5 seconds.
        SlowCommits = "slow-commits",
        /// Messages between a node and its master take up to 800 ms.
        SlowReports = "slow-reports",
        /// A node accepts configs but does not put them into effect.
        DeafNode = "deaf-node",
        /// A node refuses or cannot persist every config.
        RefusingNode = "refusing-node",
        /// A second process subscribes from a copy of a running node's directory.
        CopiedDirectory = "copied-directory",
        /// The snapshot store is down, emptied, rolled back, or holds corrupt and foreign objects.
        Store = "store",
        /// An operator changes members, their order, or settings while the control loop is acting.
        Operator = "operator",
        /// All masters lose their data directories, and new ones start from a backup.
        Restore = "restore",
        /// A node gets no requests, so it has no statistics for a settings rollout.
        IdleNode = "idle-node",
        /// A shard has room for only a few sessions and results, so clients evict each other.
        SessionLimit = "session-limit",
        /// Clients own their sessions, and another user tries to write in them and to close them.
        ForeignSession = "foreign-session",
        /// A restore skips log positions and loads rows with their own versions.
        LoadedRows = "loaded-rows",
        /// A shard is split, and later its halves, while the other faults go on.
        ShardSplit = "shard-split",
        /// After the run, shards are recovered on a node that has missed their splits.
        StaleRecovery = "stale-recovery",
        /// After the run, masters thaw without the only node that knows of a split.
        LostSplit = "lost-split",
        /// After the run, a node loses its engine and rebuilds it from its log.
        LostState = "lost-state",
        /// After the run, a member goes silent, and its chains must heal within a bound.
        SilentMember = "silent-member",
        /// The same for a member whose disk hangs.
        HungMember = "hung-member",
        /// The same for a host with a member and the leader.
        SilentHost = "silent-host",
        /// The same for a disk that hangs under a member and the leader.
        HungHostDisk = "hung-host-disk",
        /// The same for a silent member while the leader's disk is slow.
        SlowMasterDisk = "slow-master-disk",
        /// Clients send transactions across shards, and nodes use outdated routes. Not part of `all`.
        Transactions = "transactions",
        /// The leader's pushes wait for its rate limit, so that nodes get configs late and coalesced.
        ThrottledPushes = "throttled-pushes",
        /// The engine of a node, mostly of a present or future learner, is slow or stalls.
        SlowEngine = "slow-engine",
        /// Neither its peers nor the masters can connect to a node, which still reaches them.
        ClosedPort = "closed-port",
        /// As the only kind: connections fail in a pattern. Seeds below 12288 are all patterns among three hosts.
        Patterns = "patterns",
        /// In runs with splits, neighboring shards are also merged, while the other faults go on.
        ShardMerge = "shard-merge",
        /// The chains have a floor of two or three copies, which an operator may change.
        MinCopies = "min-copies",
        /// An operator raises or lowers the number of replicas, while the other faults go on.
        Replicas = "replicas",
        /// As the only kind: one disk is destroyed, after each pattern of faults and at each step of the repair.
        LostDisk = "lost-disk",
        /// As the only kind: every node is restarted or gets a new disk, in each order, as soon as a gate allows it.
        Rolling = "rolling",
    }
}

/// The set of fault kinds that a run may use. The default is all kinds but
/// [`Fault::Transactions`] and the enumerations, such as [`Fault::Patterns`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults(BTreeSet<Fault>);

impl Default for Faults {
    fn default() -> Self {
        let kinds = Fault::ALL.iter().copied();
        Self::only(kinds.filter(|kind| *kind != Fault::Transactions && !kind.is_enumeration()))
    }
}

impl Fault {
    /// Returns true if the seeds of this kind enumerate its cases, and it combines with no other.
    const fn is_enumeration(self) -> bool {
        matches!(self, Self::Patterns | Self::LostDisk | Self::Rolling)
    }
}

impl Faults {
    /// Creates a set of only these kinds.
    #[must_use]
    pub fn only(kinds: impl IntoIterator<Item = Fault>) -> Self {
        Self(kinds.into_iter().collect())
    }

    pub(in crate::sim) fn has(&self, kind: Fault) -> bool {
        self.0.contains(&kind)
    }

    pub(in crate::sim) fn retain(&mut self, keep: impl FnMut(&Fault) -> bool) {
        self.0.retain(keep);
    }

    /// Formats the set as a `--faults` argument; empty for the default.
    pub(in crate::sim) fn argument(&self) -> String {
        let all = Self::default().0;
        let names = if self.0.is_superset(&all) {
            Vec::from_iter(
                ["all"]
                    .into_iter()
                    .chain(self.0.difference(&all).map(|kind| kind.name())),
            )
        } else {
            self.0.iter().map(|kind| kind.name()).collect()
        };
        match names[..] {
            ["all"] => String::new(),
            [] => " --faults none".to_owned(),
            _ => format!(" --faults {}", names.join(",")),
        }
    }
}

impl std::str::FromStr for Faults {
    type Err = catena_proto::named::UnknownName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut kinds = BTreeSet::new();
        for name in text.split(',') {
            match name {
                "all" => kinds.extend(Self::default().0),
                "none" => {}
                name => kinds.extend([name.parse::<Fault>()?]),
            }
        }
        Ok(Self(kinds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_faults_argument_parses_back() {
        let some = Faults::only([Fault::Crash, Fault::Loss]);
        assert_eq!(some.argument(), " --faults loss,crash");
        assert_eq!("loss,crash".parse(), Ok(some));
        assert_eq!(Faults::default().argument(), "");
        assert_eq!("none".parse(), Ok(Faults::only([])));
        let mut most = Faults::only(Fault::ALL.iter().copied());
        most.retain(|kind| !kind.is_enumeration());
        assert_eq!(most.argument(), " --faults all,transactions");
        assert_eq!("all,transactions".parse(), Ok(most));
        assert!("los".parse::<Faults>().is_err());
    }
}
