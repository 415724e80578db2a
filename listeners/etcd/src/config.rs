//! The settings of one listener.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::listener_rows::{ETCD_NAMESPACE_BYTES_MAX, is_etcd_namespace};
use catena_proto::wire::RecordedOperation;
use catena_shares::load::Load;

/// The settings of one listener.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster of the node.
    pub cluster: ClusterId,
    /// The node that runs the listener.
    pub node: NodeId,
    /// The name of the namespace, as [`parse_namespace`] accepts it.
    pub namespace: String,
    /// The URL at which clients reach the listener.
    pub url: String,
    /// The URL at which other nodes reach the node.
    pub peer_url: String,
    /// The release of etcd that the listener reports.
    pub version: Version,
    /// The age beyond which revisions are compacted; `None` leaves that to the clients.
    pub history: Option<Duration>,
    /// The memory that the index may take.
    pub index_bytes_max: usize,
    /// Returns the part of a memory budget, in bytes, that the process can afford.
    pub scale_to_memory: fn(usize) -> usize,
    /// Maximum comparisons of a transaction, and operations in each of its branches.
    pub txn_ops_max: usize,
    /// Maximum size of a request.
    pub request_bytes_max: usize,
    /// The node's record of range deletes.
    pub recorder: Arc<dyn Recorder>,
    /// The node's record of its clients' requests.
    pub load: Arc<Load>,
    /// True if every deletion writes tombstones (K17), whose values are then moved only on demand.
    /// Tests thus reach that state with small requests.
    pub defers_all_deletions: bool,
    /// A deliberate bug, for tests of the checkers.
    pub mutant: Option<Mutant>,
}

/// A release of etcd 3. It changes only what a listener reports, not how it behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    minor: u16,
    patch: u16,
}

/// The error for a text that is no [`Version`].
#[derive(Debug, thiserror::Error)]
#[error("`{0}` is no release of etcd 3: give three numbers, such as 3.5.24")]
pub struct InvalidVersion(String);

impl Version {
    /// Returns the first release of the same minor version, which etcd reports for a cluster.
    pub(crate) const fn of_cluster(self) -> Self {
        Self { patch: 0, ..self }
    }
}

impl Default for Version {
    /// kubeadm 1.34 needs 3.5.24, and clientv3 3.7 needs 3.6 if it rejects old clusters. Release
    /// 3.7 has `RangeStream`, which the listener lacks.
    fn default() -> Self {
        Self {
            minor: 6,
            patch: 13,
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "3.{}.{}", self.minor, self.patch)
    }
}

impl FromStr for Version {
    type Err = InvalidVersion;

    /// Accepts no suffix, because Patroni parses each part as a number.
    fn from_str(text: &str) -> Result<Self, InvalidVersion> {
        let parse = || {
            let (minor, patch) = text.strip_prefix("3.")?.split_once('.')?;
            let (minor, patch) = (minor.parse().ok()?, patch.parse().ok()?);
            Some(Self { minor, patch })
        };
        parse().ok_or_else(|| InvalidVersion(text.into()))
    }
}

/// A record of operations, from which an operator learns the time to restore.
pub trait Recorder: std::fmt::Debug + Send + Sync {
    /// Adds an operation that has ended.
    fn record(&self, operation: RecordedOperation);
}

/// A deliberate bug that a checker must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Reads use the index as it is (K4).
    NoWait,
    /// A put keeps no replaced value (K5).
    NoHistory,
    /// Progress is reported before the events up to it are sent (K9).
    EarlyProgress,
    /// Puts and renewals do not require the lease's timer (K12).
    NoTimer,
}

impl FromStr for Mutant {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        match name {
            "no-wait" => Ok(Self::NoWait),
            "no-history" => Ok(Self::NoHistory),
            "early-progress" => Ok(Self::EarlyProgress),
            "no-timer" => Ok(Self::NoTimer),
            _ => Err(format!(
                "`{name}` is no mutant: use no-wait, no-history, early-progress or no-timer"
            )),
        }
    }
}

/// Checks the name of a namespace.
///
/// # Errors
/// The name is empty, too long, or has other characters than letters, digits, `.`, `_` and `-`.
pub fn parse_namespace(name: &str) -> Result<String, String> {
    if !is_etcd_namespace(name) {
        return Err(format!(
            "a namespace has 1 to {ETCD_NAMESPACE_BYTES_MAX} ASCII letters, digits, `.`, `_` and \
             `-`, such as `default`"
        ));
    }
    Ok(name.to_owned())
}
