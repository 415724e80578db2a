//! The kinds of faults, by the names of `--faults`.

use std::collections::BTreeSet;

catena_proto::named! {
    /// A kind of fault.
    pub enum Fault {
        /// A stream between two nodes breaks and loses what it carried.
        Loss = "loss",
        /// What one node sends to another takes up to three seconds, while all else goes on.
        Delay = "delay",
        /// Two nodes do not hear each other.
        Partition = "partition",
        /// One node does not hear another, which hears it; or one that nobody hears, or that hears nobody.
        OneWay = "one-way",
        /// The network falls into two halves.
        Split = "split",
        /// Clients lose their connections to a node; what they sent arrives.
        HangUp = "hang-up",
        /// A session that is in use is closed, as if it had been idle for too long.
        ClosedSession = "closed-session",
        /// A process dies; of what was not synced nothing survives, or a part (a torn write), or all of it.
        Crash = "crash",
        /// Processes die and are back before anybody's lease is over.
        Bounce = "bounce",
        /// Every process dies at once.
        PowerCut = "power-cut",
        /// A process stops with whatever it has in hand, and goes on later (SIGSTOP).
        Pause = "pause",
        /// A sync is over, and its completion is late.
        LateSync = "late-sync",
        /// Power is lost while a log is written: any sectors of it made it.
        TornWrite = "torn-write",
        /// A process is killed; what it wrote stays in the page cache, unless power is lost before it is back.
        Kill = "kill",
        /// A write or a sync of a log fails, and the process ends.
        FailedSync = "failed-sync",
        /// A disk does not answer.
        HungDisk = "hung-disk",
        /// A bit of a log changes while no process looks.
        BitRot = "bit-rot",
        /// A disk has no room: no writes, until there is some.
        FullDisk = "full-disk",
        /// A node comes back with an empty disk.
        EmptyDisk = "empty-disk",
        /// A node comes back with its whole disk as it was some time ago.
        OldDisk = "old-disk",
        /// Two nodes come back with each other's disks.
        SwappedDisks = "swapped-disks",
        /// A node finds at its start that its log is damaged.
        DamagedLog = "damaged-log",
        /// Clocks run at the limits of ρ.
        ClockRates = "clock-rates",
        /// Leases and rounds change their length.
        LeaseSettings = "lease-settings",
        /// Members come and go, by rules M, while the change before is half done.
        Changes = "changes",
        /// A config reaches some nodes only; the others hear of it late, or from each other.
        LateConfigs = "late-configs",
        /// An older config finds its way to a node, or the same one again.
        OldConfigs = "old-configs",
        /// Logs are trimmed as far as they may be, so that followers have to copy the state.
        Trims = "trims",
        /// Another master leads; of what the old one had under way, a part is committed.
        LeaderChange = "leader-change",
        /// The same, and the old leader goes on believing in itself.
        StaleLeader = "stale-leader",
        /// No master leads: the majority is dead.
        NoLeader = "no-leader",
        /// A master dies.
        MasterCrash = "master-crash",
        /// A node and a master do not reach each other.
        MasterCut = "master-cut",
        /// No node reaches the leader.
        IsolatedMaster = "isolated-master",
        /// A master applies nothing of what is committed.
        LaggingMaster = "lagging-master",
        /// A commit of the masters takes up to a second and a half.
        SlowCommits = "slow-commits",
        /// What a node and its master say to each other takes up to 800 ms.
        SlowReports = "slow-reports",
        /// A node accepts configs and puts none in force.
        DeafNode = "deaf-node",
        /// A node refuses every config.
        RefusingNode = "refusing-node",
        /// A second process subscribes from a copy of a running node's directory.
        CopiedDirectory = "copied-directory",
        /// The snapshot store is down, emptied, put back to an older copy, or full of garbage and another cluster's objects.
        Store = "store",
        /// An operator adds, removes, moves and turns members, and changes settings, while the loop has something under way.
        Operator = "operator",
        /// All masters are lost with their folders, and new ones begin with a backup.
        Restore = "restore",
        /// Nobody asks a node anything, so that it says nothing of new settings.
        IdleNode = "idle-node",
        /// A shard has room for only a few sessions and results, so clients evict each other.
        SessionLimit = "session-limit",
    }
}

/// Which kinds a run may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults(BTreeSet<Fault>);

impl Default for Faults {
    fn default() -> Self {
        Self(Fault::ALL.iter().copied().collect())
    }
}

impl Faults {
    /// Only these.
    #[must_use]
    pub fn only(kinds: impl IntoIterator<Item = Fault>) -> Self {
        Self(kinds.into_iter().collect())
    }

    pub(super) fn has(&self, kind: Fault) -> bool {
        self.0.contains(&kind)
    }

    /// Those that pass.
    pub(super) fn retain(&mut self, keep: impl FnMut(&Fault) -> bool) {
        self.0.retain(keep);
    }

    /// As `--faults` takes them; nothing if they are all.
    pub(super) fn argument(&self) -> String {
        if self.0.len() == Fault::ALL.len() {
            return String::new();
        }
        let names: Vec<&str> = self.0.iter().map(|kind| kind.name()).collect();
        match names.is_empty() {
            true => " --faults none".to_owned(),
            false => format!(" --faults {}", names.join(",")),
        }
    }
}

impl std::str::FromStr for Faults {
    type Err = catena_proto::named::UnknownName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "all" => Ok(Self::default()),
            "none" => Ok(Self::only([])),
            _ => text
                .split(',')
                .map(str::parse)
                .collect::<Result<_, _>>()
                .map(Self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_failure_says_is_what_the_option_takes() {
        let some = Faults::only([Fault::Crash, Fault::Loss]);
        assert_eq!(some.argument(), " --faults loss,crash");
        assert_eq!("loss,crash".parse(), Ok(some));
        assert_eq!(Faults::default().argument(), "");
        assert_eq!("none".parse(), Ok(Faults::only([])));
        assert!("los".parse::<Faults>().is_err());
    }
}
