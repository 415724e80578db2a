//! The client workloads of a run, and the histories that they record.
//!
//! A run is a sequence of [`segment`]s. Each has its own keys and history file, and ends by reading
//! everything that it wrote. It can then be checked and discarded, so a run of hours needs no more
//! memory or disk space than one of minutes.
//!
//! | module | job |
//! |---|---|
//! | `segment` | starts and stops the clients of one segment |
//! | `worker` | one client, which records each request and its outcome |
//! | `keys` | rotates keys, so that each has a history short enough to check |
//! | `recorder` | writes the history file in event order |
//! | `register`, `counter`, `append`, `scan`, `bank`, `ttl`, `watch`, `lock` | the workloads |
//! | `cross_shard` | the workloads of transactions across shards |
//! | `resp` | the workloads of Redis clients |
//! | `etcd` | the workload of etcd clients |
//! | `ledger` | the versions that retired keys must keep until the end of the run |

mod append;
mod bank;
mod counter;
mod cross_shard;
pub(crate) mod etcd;
mod keys;
pub mod ledger;
mod lock;
mod recorder;
mod register;
pub(super) mod resp;
mod scan;
pub mod segment;
mod ttl;
mod watch;
mod worker;

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

pub(crate) use self::resp::ReplyStats;

/// A kind of client workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Reads, writes, deletes, and compare-and-swap by version, value and absence.
    Register,
    /// Increments, none of which may be lost or duplicated.
    Counter,
    /// Appends of unique items to lists.
    Append,
    /// Scans of a few keys that other clients write and delete.
    Scan,
    /// Transfers between accounts, each an atomic batch.
    Bank,
    /// Values with TTLs of up to a few seconds.
    Ttl,
    /// Writes and deletes that another client watches.
    Watch,
    /// Locks whose holders pause, and a resource that they fence.
    Lock,
    /// Redis clients' reads, writes, deletes, and compare-and-set by `NX`, `WATCH` and script.
    RespRegister,
    /// Redis clients' increments of hot keys, also in pipelines.
    RespCounter,
    /// Redis clients' transactions on several keys.
    RespBank,
    /// Redis clients' pipelines on keys of two shards.
    RespPipeline,
    /// etcd clients' transactions, watches and leases.
    Etcd,
    /// Transactions across shards that append to lists and read them.
    ListAppend,
    /// Transfers between accounts in different shards.
    CrossShardBank,
    /// Transactions that insert into a range across shards unless it is full.
    Phantoms,
    /// Redis clients' pushes, blocking pops and blocking moves.
    RespQueue,
}

/// Returns the keys at which `workload` needs shard boundaries.
#[must_use]
pub fn split_keys(workload: Workload) -> Vec<String> {
    if Workload::CROSS_SHARD.contains(&workload) {
        cross_shard::boundaries(workload)
    } else {
        workload.split_key().into_iter().map(String::from).collect()
    }
}

impl Workload {
    /// All workloads of plain key-value operations, which run by default.
    pub const ALL: [Self; 7] = [
        Self::Register,
        Self::Counter,
        Self::Append,
        Self::Scan,
        Self::Bank,
        Self::Ttl,
        Self::Watch,
    ];

    /// The workloads of Redis clients on strings. Every node must listen at its
    /// [`resp_address`](super::testbed::resp_address).
    pub const RESP: [Self; 4] = [
        Self::RespRegister,
        Self::RespCounter,
        Self::RespBank,
        Self::RespPipeline,
    ];

    /// The workloads of transactions across shards.
    const CROSS_SHARD: [Self; 3] = [Self::ListAppend, Self::CrossShardBank, Self::Phantoms];

    /// Returns every workload that has a name.
    pub(crate) fn named() -> impl Iterator<Item = Self> {
        let others = [Self::Lock, Self::Etcd]
            .into_iter()
            .chain(Self::CROSS_SHARD);
        Self::ALL
            .into_iter()
            .chain(others)
            .chain(Self::RESP)
            .chain([Self::RespQueue])
    }

    /// Returns true for a workload of Redis clients.
    #[must_use]
    pub fn is_resp(self) -> bool {
        Self::RESP.contains(&self) || self == Self::RespQueue
    }

    /// Returns the key at which the workload needs a shard boundary, if any.
    #[must_use]
    pub fn split_key(self) -> Option<&'static str> {
        (self == Self::RespPipeline).then_some(resp::pipeline::SPLIT_KEY)
    }

    /// Returns a key near `used`, one of the workload's keys, at which a shard may be split: the
    /// keys of a batch within one shard stay together, and so do those whose order a checker
    /// compares.
    pub(crate) fn split_key_near(self, used: &Bytes) -> Option<Bytes> {
        let segment_end = self.prefix().len() + "00001/".len();
        match self {
            Self::Watch => Some(
                [used.get(..segment_end)?, watch::LANES[1].as_bytes()]
                    .concat()
                    .into(),
            ),
            Self::RespPipeline | Self::RespQueue => Some(used.clone()),
            // A namespace is never divided; see `etcd::split_key_at`.
            Self::Etcd => None,
            Self::ListAppend | Self::CrossShardBank | Self::Phantoms => {
                cross_shard::split_key_near(self, used)
            }
            _ => used
                .get(..segment_end + "0001".len())
                .map(Bytes::copy_from_slice),
        }
    }

    /// Returns the prefix of the workload's keys.
    pub(crate) fn prefix(self) -> String {
        match self.name().strip_prefix("resp-") {
            Some(name) => format!("{}{name}/", resp::DATABASE),
            None => format!("{self}/"),
        }
    }

    /// Returns the name for `--workload`.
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
            Self::Lock => "lock",
            Self::RespRegister => "resp-register",
            Self::RespCounter => "resp-counter",
            Self::RespBank => "resp-bank",
            Self::RespPipeline => "resp-pipeline",
            Self::RespQueue => "resp-queue",
            Self::Etcd => "etcd",
            Self::ListAppend => "list-append",
            Self::CrossShardBank => "cross-shard-bank",
            Self::Phantoms => "phantoms",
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
        if let Some(found) = Self::named().find(|known| known.name() == name) {
            return Ok(found);
        }
        let all = Self::named().map(Self::name).collect::<Vec<_>>().join(", ");
        Err(format!("unknown workload `{name}`: expected any of {all}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_divides_no_bank_lock_or_watched_lane() {
        for (workload, used, split_key) in [
            (Workload::Bank, "bank/00002/0013/c", Some("bank/00002/0013")),
            (
                Workload::Lock,
                "lock/00001/0004-resource",
                Some("lock/00001/0004"),
            ),
            (
                Workload::RespBank,
                "resp/0/bank/00001/0007/b",
                Some("resp/0/bank/00001/0007"),
            ),
            (
                Workload::Watch,
                "watch/00001/b/0009",
                Some("watch/00001/b/"),
            ),
            (Workload::Register, "register/after", None),
        ] {
            assert_eq!(
                workload.split_key_near(&used.into()),
                split_key.map(Bytes::from)
            );
        }
    }

    #[test]
    fn workload_names_round_trip() {
        for workload in Workload::named() {
            assert_eq!(workload.name().parse(), Ok(workload));
        }
        assert!("dance".parse::<Workload>().is_err());
    }
}
