//! The kinds of faults, with their names for `--faults` and their requirements.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: checks the machine's capabilities"
)]

use std::fmt;
use std::str::FromStr;

use super::super::disks::FaultyDisk;
use crate::live::testbed::{Sandbox, clock_library};

/// The machine capability that a kind of fault requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requirement {
    /// The fault needs only control over child processes.
    Nothing,
    /// The fault needs network namespaces.
    Hosts,
    /// The fault needs network namespaces and a TUN interface.
    Relay,
    /// The fault needs network namespaces and libfaketime.
    Clocks,
    /// The fault needs FUSE mounts.
    Disks,
}

macro_rules! kinds {
    ($($kind:ident $name:literal $requirement:ident $description:literal)*) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $(#[doc = $description] $kind,)*
        }

        impl Kind {
            /// All kinds, in the order in which they are listed to users.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Returns the name for `--faults`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $name),* }
            }

            /// Returns a one-line description.
            #[must_use]
            pub const fn describe(self) -> &'static str {
                match self { $(Self::$kind => $description),* }
            }

            const fn requirement(self) -> Requirement {
                match self { $(Self::$kind => Requirement::$requirement),* }
            }
        }
    };
}

kinds! {
    Kill "kill" Nothing "a process is killed (SIGKILL) and restarted later"
    Stop "stop" Nothing "a process is paused (SIGSTOP) and resumed later (SIGCONT)"
    MastersDead "masters-dead" Nothing "all masters are killed; the cluster must keep serving"
    PowerCut "power-cut" Nothing "all processes are killed at once; the nodes restart before the masters"
    RollingRestart "rolling-restart" Nothing "the nodes are shut down gracefully and restarted, one at a time"
    Churn "churn" Nothing "an operator removes a node from its chains and adds it back"
    StoreGone "store-gone" Nothing "the snapshot store is unreachable"
    Partition "partition" Hosts "a process is partitioned from some or all of its peers"
    OneWay "one-way" Hosts "a process is partitioned in one direction only"
    Loss "loss" Hosts "packets between two processes are dropped at random"
    Delay "delay" Relay "packets between two processes are delayed, with jitter"
    Bandwidth "bandwidth" Hosts "a node's bandwidth is limited in both directions"
    Clock "clock" Clocks "a process's wall clock jumps forward or backward, by a second up to a year"
    DiskFull "disk-full" Disks "a node's disk is full"
    DiskSlow "disk-slow" Disks "every fsync on a node's disk is slow"
    DiskHangs "disk-hangs" Disks "a node's disk hangs without returning errors"
    DiskFails "disk-fails" Disks "a node's disk fails writes or fsyncs; the node must exit, and is restarted"
    DiskLies "disk-lies" Disks "a node's disk acknowledges fsyncs without persisting, then loses power"
    BitFlip "bit-flip" Nothing "a bit is flipped in a file of a stopped node"
    Emptied "emptied" Nothing "a node restarts with an empty data directory"
    OldDisk "old-disk" Nothing "a node restarts with an old copy of its data directory"
    Split "split" Nothing "a shard is split among the keys that a workload is using"
    SplitKill "split-kill" Nothing "a shard is split, and a node or all masters are killed meanwhile"
    HostStop "host-stop" Nothing "a node and a master are paused together, as on a silent host"
    HostDiskHangs "host-disk-hangs" Disks "the disks of a node and a master hang together"
    MasterDiskHangs "master-disk-hangs" Disks "a master's disk hangs without returning errors"
    MasterDiskSlow "master-disk-slow" Disks "every fsync on a master's disk is slow"
    Pattern "pattern" Hosts "connections fail by direction and port: one link, one port, a zone, or any subset"
    Merge "merge" Nothing "two shards are merged near the keys that a workload is using"
    MergeKill "merge-kill" Nothing "two shards are merged, and a node or all masters are killed meanwhile"
    MergeStop "merge-stop" Nothing "two shards are merged, and a node is paused meanwhile"
    MergePartition "merge-partition" Hosts "two shards are merged, and a node is partitioned meanwhile"
    OutageThenDisk "outage-then-disk" Nothing "all members of a chain but one are away, and that one then loses its disk (not in `all`)"
    RollingReplace "rolling-replace" Nothing "each node in turn gets an empty disk, as soon as it may stop (not in `all`)"
}

impl Kind {
    /// The kinds that merge two shards.
    pub(in crate::live) const MERGES: [Self; 4] = [
        Self::Merge,
        Self::MergeKill,
        Self::MergeStop,
        Self::MergePartition,
    ];

    /// Returns true if a run has the fault only when it is named. Such a fault uses up all that the
    /// cluster tolerates, for longer than a schedule can foresee.
    #[must_use]
    pub const fn is_on_request(self) -> bool {
        matches!(self, Self::OutageThenDisk | Self::RollingReplace)
    }

    /// Returns true if the fault adds a shard.
    pub(super) const fn is_split(self) -> bool {
        matches!(self, Self::Split | Self::SplitKill)
    }

    /// Returns true if the fault needs faulty disks under the masters.
    #[must_use]
    pub const fn hits_master_disks(self) -> bool {
        matches!(
            self,
            Self::HostDiskHangs | Self::MasterDiskHangs | Self::MasterDiskSlow
        )
    }

    /// Returns the reason why this machine cannot inject the fault, or `None` if it can.
    #[must_use]
    pub fn unsupported_reason(self, sandbox: &Sandbox) -> Option<String> {
        let requirement = self.requirement();
        if matches!(
            requirement,
            Requirement::Hosts | Requirement::Relay | Requirement::Clocks
        ) && !sandbox.is_isolated()
        {
            return Some(format!(
                "no network namespaces: {}",
                sandbox.fallback_reason()
            ));
        }
        match requirement {
            Requirement::Relay if !std::path::Path::new("/dev/net/tun").exists() => {
                Some("no /dev/net/tun".into())
            }
            Requirement::Clocks if clock_library().is_none() => {
                Some("no libfaketime (Debian's package `faketime`)".into())
            }
            Requirement::Disks => FaultyDisk::available().err(),
            _ => None,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Kind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.iter().find(|kind| kind.name() == name);
        found.copied().ok_or_else(|| {
            let names: Vec<&str> = Self::ALL.iter().map(|kind| kind.name()).collect();
            format!(
                "unknown fault {name:?}: expected any of {}",
                names.join(", ")
            )
        })
    }
}
