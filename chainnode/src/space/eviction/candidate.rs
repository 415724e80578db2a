//! The only definition of what may be evicted, and of the command that evicts it.

use bytes::Bytes;
use catena_proto::access::RESP_INTERNAL_PREFIX;
use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::ids::Seq;
use catena_proto::listener_rows::ETCD_PREFIX;
use catena_proto::lock_rows;
use catena_proto::op::{Command, Expect, Row};
use catena_proto::quota::{Policy, PrefixQuota};
use catena_proto::time::Mono;
use catena_proto::transaction::Transaction;
use catena_proto::turn::Queueing;

use crate::replica::Replica;

/// A key that may be evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) key: Bytes,
    pub(super) version: Seq,
    /// The bytes that its eviction frees.
    pub(super) bytes: u64,
    /// The time by which the policy orders it: its expiry, or its last known use.
    pub(crate) rank: Mono,
    /// The prefix of its element rows, if it is the header of a large collection.
    pub(crate) elements: Option<Bytes>,
}

impl Candidate {
    /// Returns the candidate for a row that was read at `now`, unless the row must stay.
    pub(crate) fn of(key: &[u8], row: &Row, policy: Policy, now: Mono) -> Option<Self> {
        let rank = match policy {
            Policy::Refuse => return None,
            Policy::SoonestExpiry => now.plus(row.ttl?),
            Policy::LruWithTtl => row.ttl.map(|_| Mono::ZERO)?,
            Policy::Lru => Mono::ZERO,
        };
        let is_protected = key.starts_with(ETCD_PREFIX.as_bytes())
            || key.starts_with(RESP_INTERNAL_PREFIX.as_bytes())
            || row.value.starts_with(lock_rows::TAG.as_bytes())
            || lock_rows::is_waiter_key(key);
        (!is_protected).then(|| Self {
            // A slice would keep a block of the engine in memory.
            key: Bytes::copy_from_slice(key),
            version: row.version,
            bytes: (key.len() + row.value.len()) as u64,
            rank,
            elements: None,
        })
    }

    /// Returns true if a transaction holds the key or waits for it. The head would make the
    /// deletion wait, like any write, and the other keys of its command too.
    pub(crate) fn is_held(&self, head: &Replica) -> bool {
        head.is_claimed(&self.key)
    }
}

/// Returns true if one of the `nested` quotas, which lie within the evicting prefix, keeps the row.
pub(crate) fn is_kept_by(nested: &[&PrefixQuota], key: &[u8], row: &Row) -> bool {
    let mut own = nested.iter().filter(|quota| key.starts_with(&quota.prefix));
    own.any(|quota| Candidate::of(key, row, quota.policy, Mono::ZERO).is_none())
}

/// Returns true if a policy orders keys by their last use.
pub(crate) const fn ranks_by_use(policy: Policy) -> bool {
    matches!(policy, Policy::Lru | Policy::LruWithTtl)
}

/// Returns the command that deletes all `victims`, or none if one has changed or left the shard.
pub(crate) fn deletion(victims: &[Candidate]) -> Command {
    let mut batch = Batch::default();
    for victim in victims {
        batch.conditions.push(Condition {
            key: victim.key.clone(),
            expect: Expect::Version(victim.version),
        });
        batch.changes.push(Change {
            key: victim.key.clone(),
            op: ChangeOp::Delete,
        });
    }
    local_command(batch)
}

/// Returns the command for a batch that fails rather than wait or leave its shard.
pub(super) fn local_command(batch: Batch) -> Command {
    let queueing = Queueing {
        no_wait: true,
        within_one_shard: true,
        ..Queueing::default()
    };
    // A plain batch would keep the shard from being split automatically.
    Command::Transaction(Transaction {
        queueing: Some(Box::new(queueing)),
        ..batch.into()
    })
}
