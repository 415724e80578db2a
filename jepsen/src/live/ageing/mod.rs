//! The ageing workload: a soak test of writes, deletes, TTL expiry and full disks on real
//! processes.
//!
//! A run repeats its [`Phase`]s until its time is up; one pass over all phases is a *cycle*. Each
//! phase ends with a checkpoint: the cluster goes idle, its disk use must fall within bounds, and
//! every replica is compared with a model. Two restarts of all nodes, each with a checkpoint, end
//! the run.
//!
//! | module | job |
//! |---|---|
//! | `model` | the contents that replicas may have (pure) |
//! | `verdict` | the bounds, and the checks of a run's observations against them (pure) |
//! | `store` | a client that retries, and records each outcome in the model |
//! | `load`, `full_disk` | the phases |
//! | `probes` | small requests alongside the load, for latency |
//! | `usage` | disk and memory use of the nodes |
//! | `checkpoint` | the checks of an idle cluster |
//! | `run`, `summary` | the order of a run; its result as text and JSON |

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: drives processes, reads the clock and measures directories"
)]

mod checkpoint;
mod full_disk;
mod load;
mod model;
mod probes;
mod run;
mod store;
mod summary;
mod usage;
mod verdict;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub use self::run::run;
pub use self::summary::Summary;
pub use self::verdict::{LOG_RETAINED_BYTES, Outcome};
use super::disks::SmallDisk;
use super::testbed::{Member, Testbed};

catena_proto::named! {
    /// A phase of an ageing run, which applies one kind of load.
    pub enum Phase {
        /// Queues that are filled at one end and drained at the other.
        Queue = "queue",
        /// Overwrites, deletes and TTLs on a fixed set of keys, then a burst of expiring keys.
        Churn = "churn",
        /// A quarter of the disk is written, and all but every 16th key is deleted.
        FillDelete = "fill-delete",
        /// Another program's file fills the disk of one node.
        ForeignFillsOne = "foreign-fills-one",
        /// The cluster's data fills every disk.
        DataFillsAll = "data-fills-all",
        /// Another program's file fills every disk.
        ForeignFillsAll = "foreign-fills-all",
        /// The cluster's data fills the disk of one node, which is smaller than the others.
        DataFillsOne = "data-fills-one",
    }
}

impl Phase {
    /// Returns true if the phase fills a disk, and so needs [`Cluster::disks`].
    #[must_use]
    pub const fn fills_a_disk(self) -> bool {
        !matches!(self, Self::Queue | Self::Churn | Self::FillDelete)
    }
}

/// The parameters of an ageing run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The time limit for starting phases. Each phase runs at least once regardless.
    pub length: Duration,
    /// The seed for the choice of keys, value sizes and the nodes whose disks are filled.
    pub seed: u64,
    /// The phases of each cycle, in order. Must not be empty.
    pub phases: Vec<Phase>,
    /// The number of concurrent writers, each with its own keys.
    pub writers: u64,
    /// The number of members in a chain at full length.
    pub replicas: usize,
    /// The size of each node's disk in bytes. The amount of work in a phase is proportional to it.
    pub disk_bytes: u64,
    /// The memory budget in bytes that each node was started with.
    pub memory_budget_bytes: u64,
}

/// The cluster under test. It must be serving, keep the prefixes `a/` and `z/` in different shards,
/// and have `log_retained_bytes` set to [`LOG_RETAINED_BYTES`].
#[derive(Debug)]
pub struct Cluster<'a> {
    /// The testbed that runs the cluster's processes.
    pub testbed: &'a Testbed,
    /// The data directory of each node.
    pub directories: BTreeMap<Member, PathBuf>,
    /// The file system under each data directory; empty if this machine cannot mount any.
    pub disks: BTreeMap<Member, SmallDisk>,
}

impl Cluster<'_> {
    /// Returns every node and master with its gRPC address.
    fn members(&self) -> Vec<(Member, String)> {
        let addressed = |member| (member, self.testbed.address(member).grpc.to_string());
        self.testbed.members().map(addressed).collect()
    }

    fn nodes(&self) -> Vec<Member> {
        self.directories.keys().copied().collect()
    }
}

/// The reason for ending a run early.
#[derive(Debug)]
enum Abort {
    /// The cluster made no progress; the run fails.
    Stalled(String),
    /// The harness failed or was stopped; the run is undecided.
    Harness(String),
}
