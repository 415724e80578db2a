//! The rows that a restore or an import must not bring back into a cluster that is in use.
//!
//! A lock's row is its holder's proof of ownership. If A has lost a lock to B, and A's old row comes
//! back, A's guarded writes pass again and overwrite B's. A claim that is left out costs nothing,
//! because an owner that still runs makes a new one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{is_lock_row, is_waiter_key};
use catena_etcd::is_ephemeral_row;
use catena_proto::listener_rows::RESTORE_KEY;
use catena_resp::{INTERNAL_PREFIX, database_prefix};
use serde::Serialize;

use crate::cli::output::printable;

/// A Redis lock is an ordinary key with a TTL. Locks last seconds or minutes, and sessions hours, so
/// a key that would be gone within this time counts as a lock. It would soon be lost anyway.
const REDIS_LOCK_TTL_MAX: Duration = Duration::from_secs(15 * 60);
/// The number of skipped keys that a warning names.
const EXAMPLES_MAX: usize = 5;

/// A kind of row that gives a client ownership of something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Claim {
    Lock,
    Waiter,
    EtcdLease,
    RedisLock,
}

impl Claim {
    /// Classifies a row. `ttl` is the time that it would have left now, had it never been removed.
    pub(crate) fn of(key: &[u8], value: &Bytes, ttl: Option<Duration>) -> Option<Self> {
        let is_redis = || {
            let mut databases = (0..).map_while(database_prefix);
            key.starts_with(INTERNAL_PREFIX.as_bytes())
                || databases.any(|prefix| key.starts_with(prefix))
        };
        match ttl {
            _ if is_ephemeral_row(key, value) => Some(Self::EtcdLease),
            _ if is_lock_row(value) || key == RESTORE_KEY.as_bytes() => Some(Self::Lock),
            Some(_) if is_waiter_key(key) => Some(Self::Waiter),
            Some(ttl) if ttl <= REDIS_LOCK_TTL_MAX && is_redis() => Some(Self::RedisLock),
            _ => None,
        }
    }

    /// Returns true if the claim at `key` is a Redis client's key, which need not be a lock.
    pub(crate) fn may_be_data(self, key: &[u8]) -> bool {
        self == Self::RedisLock && !key.starts_with(INTERNAL_PREFIX.as_bytes())
    }

    const fn plural(self) -> &'static str {
        match self {
            Self::Lock => "locks",
            Self::Waiter => "waiters for locks",
            Self::EtcdLease => "etcd leases, their keys, and the listeners' own rows",
            Self::RedisLock => "Redis keys that expire within 15 minutes, which may be locks",
        }
    }
}

/// The claims that were left out. Its JSON is the number of each kind.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(transparent)]
pub(crate) struct Skipped {
    counts: BTreeMap<Claim, u64>,
    #[serde(skip)]
    examples: Vec<String>,
}

impl Skipped {
    pub(crate) fn add(&mut self, claim: Claim, key: &[u8]) {
        *self.counts.entry(claim).or_default() += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(printable(key));
        }
    }

    pub(crate) fn add_all(&mut self, other: &Self) {
        for (claim, count) in &other.counts {
            *self.counts.entry(*claim).or_default() += count;
        }
        self.examples.extend_from_slice(&other.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }

    pub(crate) fn count(&self) -> u64 {
        self.counts.values().sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Returns true if a row of this kind was skipped.
    pub(crate) fn has(&self, claim: Claim) -> bool {
        self.counts.contains_key(&claim)
    }

    /// Returns the warning that describes what was left out, if anything was.
    pub(crate) fn warning(&self) -> Option<String> {
        let counts = self.counts.iter();
        let counts = Vec::from_iter(counts.map(|(claim, n)| format!("{}: {n}", claim.plural())));
        (!self.is_empty()).then(|| {
            format!(
                "keys such as {} are skipped, because their former owners must not regain them ({})",
                self.examples.join(", "),
                counts.join("; ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_claim_is_recognized_and_data_is_not() {
        let (short, long) = (Some(Duration::ZERO), Some(2 * REDIS_LOCK_TTL_MAX));
        let (lease, timer) = (
            "etcd/a/l/0000000000000007",
            "etcd/a/l/0000000000000007/timer",
        );
        let waiter = "job/.waiters/00000000000000000001-me";
        for (key, value, ttl, claim) in [
            ("job", "catena-lock/1 me 7 x", long, Some(Claim::Lock)),
            ("job", "catena-lock/1 me 0 ", short, Some(Claim::Lock)),
            (RESTORE_KEY, "", None, Some(Claim::Lock)),
            (waiter, "", short, Some(Claim::Waiter)),
            (lease, "60", None, Some(Claim::EtcdLease)),
            (timer, "", long, Some(Claim::EtcdLease)),
            ("etcd/a/gate", "x", short, Some(Claim::EtcdLease)),
            (
                "etcd/a/k/x",
                "\x10\x01\x18\x07",
                None,
                Some(Claim::EtcdLease),
            ),
            ("resp/15/job", "me", short, Some(Claim::RedisLock)),
            (
                "resp/internal/sequencer",
                "1",
                short,
                Some(Claim::RedisLock),
            ),
            ("etcd/a/k/x", "\x10\x01", None, None),
            ("etcd/a/state", "{}", None, None),
            ("resp/0/session", "me", long, None),
            ("resp/0/counter", "1", None, None),
            ("session", "catena-lock/1", short, None),
            (waiter, "data", None, None),
        ] {
            assert_eq!(
                Claim::of(key.as_bytes(), &value.into(), ttl),
                claim,
                "{key}"
            );
        }
    }
}
