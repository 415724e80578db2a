//! What clients do during a run, and the history that they write.
//!
//! A run is one [`chapter`] after the other. A chapter has its own keys and its own history file; it ends with a
//! read of everything that it wrote, and can then be checked and forgotten: so a run of many hours needs no
//! more memory and files than one of minutes.
//!
//! | file | knows |
//! |---|---|
//! | `chapter` | the clients of some minutes, started and ended together |
//! | `worker` | one client: asks, writes down what it asked and was told |
//! | `keys` | which keys are in use; busy ones are retired, so that each has a history that can be searched |
//! | `recorder` | the history file, in the order of events |
//! | `register`, `counter`, `append`, `scan`, `bank`, `ttl`, `watch` | the workloads |
//! | `ledger` | what retired keys must hold until the end of the run |

mod append;
mod bank;
mod counter;
mod keys;
pub mod ledger;
mod recorder;
mod register;
mod scan;
pub mod segment;
mod ttl;
mod watch;
mod worker;

use std::fmt;
use std::str::FromStr;

#[doc(hidden)]
pub use crate::compat::harness::chapter;

/// What a group of clients does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Reads, writes, deletes, and compares-and-swaps by version, value and absence.
    Register,
    /// Increments, of which none may be lost or done twice.
    Counter,
    /// Appends of unique items to lists.
    Append,
    /// Scans of a few keys that others write and delete.
    Scan,
    /// Transfers between accounts, each an atomic batch.
    Bank,
    /// Values that live for some seconds.
    Ttl,
    /// Writes and deletes that others watch.
    Watch,
}

impl Workload {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::Register,
        Self::Counter,
        Self::Append,
        Self::Scan,
        Self::Bank,
        Self::Ttl,
        Self::Watch,
    ];

    /// The name on the command line, and the beginning of its keys.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::Counter => "counter",
            Self::Append => "append",
            Self::Scan => "scan",
            Self::Bank => "bank",
            Self::Ttl => "ttl",
            Self::Watch => "watch",
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Workload {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        if let Some(found) = Self::ALL.into_iter().find(|known| known.name() == name) {
            return Ok(found);
        }
        let all = Self::ALL.map(Self::name).join(", ");
        Err(format!("`{name}` is no workload: it wants some of {all}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_has_the_name_it_is_parsed_from() {
        for workload in Workload::ALL {
            assert_eq!(workload.name().parse(), Ok(workload));
        }
        assert!("dance".parse::<Workload>().is_err());
    }
}
