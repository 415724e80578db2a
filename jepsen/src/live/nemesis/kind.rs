//! The kinds of faults: the names that `--faults` takes.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: looks what the machine has"
)]

use std::fmt;
use std::str::FromStr;

use super::super::disks::FaultyDisk;
use crate::live::testbed::{Sandbox, clock_library};

/// What a kind of fault needs of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    /// Nothing that a process cannot do to its children.
    Nothing,
    /// Network namespaces.
    Hosts,
    /// Those, and a TUN interface.
    Relay,
    /// Those, and libfaketime.
    Clocks,
    /// A file system of ours.
    Disks,
}

macro_rules! kinds {
    ($($kind:ident $name:literal $need:ident $words:literal)*) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Kind {
            $(#[doc = $words] $kind,)*
        }

        impl Kind {
            /// All of them, in the order in which they are explained.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// Its name, as `--faults` takes it.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $name),* }
            }

            /// What happens, in a line.
            #[must_use]
            pub const fn describe(self) -> &'static str {
                match self { $(Self::$kind => $words),* }
            }

            const fn need(self) -> Need {
                match self { $(Self::$kind => Need::$need),* }
            }
        }
    };
}

kinds! {
    Kill "kill" Nothing "a process is killed (SIGKILL), and started again later"
    Stop "stop" Nothing "a process is stopped with all that it has in hand (SIGSTOP), and goes on later (SIGCONT)"
    MastersDead "masters-dead" Nothing "every master is killed; the cluster has to serve without"
    PowerCut "power-cut" Nothing "every process is killed at once; the nodes come back first, the masters later"
    RollingRestart "rolling-restart" Nothing "one node after the other is asked to leave and started again"
    Churn "churn" Nothing "an operator takes a node out of its chains and brings it back"
    StoreGone "store-gone" Nothing "the snapshot store cannot be reached"
    Partition "partition" Hosts "a process and some or all of its fellows do not reach each other"
    OneWay "one-way" Hosts "what a process sends does not arrive, and what it is sent does; or the other way round"
    Loss "loss" Hosts "packets between two processes are lost by chance"
    Delay "delay" Relay "packets between two processes come late, some later than others"
    Bandwidth "bandwidth" Hosts "little gets through to and from a process"
    Clock "clock" Clocks "a process's wall clock jumps by minutes to days, either way"
    DiskFull "disk-full" Disks "a node's disk is full"
    DiskSlow "disk-slow" Disks "each call to a node's disk takes long"
    DiskHangs "disk-hangs" Disks "a node's disk does not answer, and does not fail either"
    DiskFails "disk-fails" Disks "a node's disk refuses writes or syncs; the node has to end, and is started again"
    DiskLies "disk-lies" Disks "a node's disk says that it synced and did not, and then its power is cut"
    BitFlip "bit-flip" Nothing "a bit flips in a file of a node that is down"
    Emptied "emptied" Nothing "a node comes back with an empty folder"
    OldDisk "old-disk" Nothing "a node comes back with its folder as it was some time ago"
}

impl Kind {
    /// Why this machine cannot do it; `None` if it can.
    #[must_use]
    pub fn unsupported_reason(self, sandbox: &Sandbox) -> Option<String> {
        let need = self.need();
        if matches!(need, Need::Hosts | Need::Relay | Need::Clocks) && !sandbox.is_isolated() {
            return Some(format!(
                "no network namespaces: {}",
                sandbox.fallback_reason()
            ));
        }
        match need {
            Need::Relay if !std::path::Path::new("/dev/net/tun").exists() => {
                Some("no /dev/net/tun".into())
            }
            Need::Clocks if clock_library().is_none() => {
                Some("no libfaketime (Debian's package `faketime`)".into())
            }
            Need::Disks => FaultyDisk::available().err(),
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
                "no fault is called {name:?}; there are: {}",
                names.join(", ")
            )
        })
    }
}
