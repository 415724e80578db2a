//! Atomic batches: conditional changes to several keys of one shard.
//!
//! All conditions and reads are evaluated on the same state. If a condition fails, the `otherwise`
//! changes are applied instead of `changes`. A batch is one log record, which makes it atomic. A
//! write with a TTL is also a batch, because a plain write carries no TTL.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use crate::limits;
use crate::limits::batch_overhead_bytes;
use crate::op::Expect;

/// Conditions, reads and changes that are evaluated atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Batch {
    /// The conditions. A key may have several.
    pub conditions: Vec<Condition>,
    /// The changes to apply if all conditions hold. Each key may appear once.
    pub changes: Vec<Change>,
    /// The changes to apply if a condition fails. Each key may appear once.
    pub otherwise: Vec<Change>,
    /// Keys whose rows are returned as they were before any change, whether or not the conditions
    /// hold.
    pub reads: Vec<Bytes>,
}

/// A condition on one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Condition {
    /// The key.
    pub key: Bytes,
    /// The expected state of the key.
    pub expect: Expect,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The operation.
    pub op: ChangeOp,
}

/// An operation on one key within a batch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ChangeOp {
    /// Sets the value.
    Put {
        /// The new value.
        value: Bytes,
        /// The key's TTL. `None` removes any existing TTL.
        ttl: Option<Duration>,
    },
    /// Deletes the key. A missing key is not an error.
    Delete,
    /// Adds to a decimal 64-bit integer and keeps the key's TTL.
    Incr {
        /// The amount to add; may be negative.
        by: i64,
    },
    /// Appends to the value and keeps the key's TTL.
    Append {
        /// The bytes to append.
        suffix: Bytes,
    },
    /// Replaces the key's TTL and keeps its value. A missing key stays missing.
    SetTtl {
        /// The new TTL, counted from now. `None` removes the TTL.
        ttl: Option<Duration>,
    },
    /// Sets the value and keeps the key's TTL. A missing key gets none.
    PutKeepingTtl {
        /// The new value.
        value: Bytes,
    },
}

/// The reason why a batch is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The batch has no conditions, changes or reads.
    #[error("the batch is empty: add a condition, a change or a read")]
    Empty,
    /// The batch has more conditions, changes and reads than the limit allows.
    #[error(
        "the batch has {count} conditions, changes and reads; at most {} are allowed",
        limits::LARGE_BATCH_OPS_MAX
    )]
    TooMany {
        /// The number of conditions, changes and reads in the batch.
        count: usize,
    },
    /// The batch has more bytes of keys and values than the limit allows.
    #[error(
        "the batch has {bytes} bytes of keys and values; at most {} are allowed, and each \
         operation beyond {} counts as {} more",
        limits::BATCH_BYTES_MAX,
        limits::BATCH_OPS_MAX,
        limits::LARGE_BATCH_OP_BYTES
    )]
    TooLarge {
        /// The total size of the batch's keys and values, in bytes.
        bytes: usize,
    },
    /// The same key is changed twice.
    #[error("the key \"{}\" is changed twice in one batch: combine the changes into one", .0.escape_ascii())]
    KeyTwice(Bytes),
    /// A TTL is out of range.
    #[error("a TTL must be between 1 ms and {} days", limits::TTL_MAX.as_secs() / 86_400)]
    Ttl,
}

impl Batch {
    /// Returns the key by which the batch is routed, or `None` if it is empty. All other keys must
    /// be in the same shard.
    #[must_use]
    pub fn first_key(&self) -> Option<&Bytes> {
        self.keys().next()
    }

    /// Returns all keys that the batch names, possibly with duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> + Clone {
        let conditions = self.conditions.iter().map(|c| &c.key);
        let changes = self.all_changes().map(|c| &c.key);
        conditions.chain(changes).chain(&self.reads)
    }

    /// Returns the changes of both branches.
    fn all_changes(&self) -> impl Iterator<Item = &Change> + Clone {
        self.changes.iter().chain(&self.otherwise)
    }

    /// Returns the number of conditions, changes and reads.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.conditions.len() + self.changes.len() + self.otherwise.len() + self.reads.len()
    }

    /// Returns the keys whose current rows are needed to evaluate the batch.
    pub fn keys_read(&self) -> impl Iterator<Item = &Bytes> {
        let conditions = self.conditions.iter().map(|c| &c.key);
        let changes = self.all_changes().filter(|c| c.op.needs_prior());
        conditions.chain(changes.map(|c| &c.key)).chain(&self.reads)
    }

    /// Returns all values in the batch's conditions and changes.
    pub fn values(&self) -> impl Iterator<Item = &Bytes> {
        let conditions = self.conditions.iter().filter_map(|c| match &c.expect {
            Expect::Value(value) => Some(value),
            Expect::Version(_) | Expect::Absent | Expect::Present => None,
        });
        let changes = self.all_changes().filter_map(|c| match &c.op {
            ChangeOp::Put { value, .. } | ChangeOp::PutKeepingTtl { value } => Some(value),
            ChangeOp::Append { suffix } => Some(suffix),
            ChangeOp::Delete | ChangeOp::Incr { .. } | ChangeOp::SetTtl { .. } => None,
        });
        conditions.chain(changes)
    }

    /// Returns the total size of keys and values, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.keys().chain(self.values()).map(Bytes::len).sum()
    }

    /// Validates the batch as a whole. The lengths of individual keys and values are checked where
    /// they are parsed.
    ///
    /// # Errors
    /// Returns the first [`BatchError`] found.
    pub fn check(&self) -> Result<(), BatchError> {
        let count = self.count();
        if count == 0 {
            return Err(BatchError::Empty);
        }
        if count > limits::LARGE_BATCH_OPS_MAX {
            return Err(BatchError::TooMany { count });
        }
        let bytes = self.bytes();
        if bytes + batch_overhead_bytes(count) > limits::BATCH_BYTES_MAX {
            return Err(BatchError::TooLarge { bytes });
        }
        for changes in [&self.changes, &self.otherwise] {
            let mut changed = BTreeSet::new();
            for Change { key, op } in changes {
                if !changed.insert(key) {
                    return Err(BatchError::KeyTwice(key.clone()));
                }
                if op.ttl().is_some_and(|ttl| !ttl_is_allowed(ttl)) {
                    return Err(BatchError::Ttl);
                }
            }
        }
        Ok(())
    }
}

impl ChangeOp {
    /// Returns true if the head needs the key's current row to compute the effect.
    #[must_use]
    pub const fn needs_prior(&self) -> bool {
        !matches!(self, Self::Put { .. })
    }

    /// Returns the TTL that the operation sets, if any.
    #[must_use]
    pub const fn ttl(&self) -> Option<Duration> {
        match self {
            Self::Put { ttl, .. } | Self::SetTtl { ttl } => *ttl,
            Self::Delete | Self::Incr { .. } | Self::Append { .. } | Self::PutKeepingTtl { .. } => {
                None
            }
        }
    }
}

/// Returns true if `ttl` is between one millisecond and [`limits::TTL_MAX`].
fn ttl_is_allowed(ttl: Duration) -> bool {
    ttl.as_millis() > 0 && ttl <= limits::TTL_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, ttl: Option<Duration>) -> Change {
        let value = Bytes::from_static(b"v");
        Change {
            key: key.into(),
            op: ChangeOp::Put { value, ttl },
        }
    }

    fn batch(changes: Vec<Change>) -> Batch {
        Batch {
            changes,
            ..Batch::default()
        }
    }

    #[test]
    fn empty_batches_and_duplicate_changes_are_rejected() {
        assert_eq!(Batch::default().check(), Err(BatchError::Empty));
        let twice = batch(vec![put("a", None), put("b", None), put("a", None)]);
        assert_eq!(twice.check(), Err(BatchError::KeyTwice("a".into())));
        assert_eq!(batch(vec![put("a", None), put("b", None)]).check(), Ok(()));
    }

    #[test]
    fn limits_apply_to_the_whole_batch() {
        let many = batch(vec![put("a", None); limits::LARGE_BATCH_OPS_MAX + 1]);
        let count = limits::LARGE_BATCH_OPS_MAX + 1;
        assert_eq!(many.check(), Err(BatchError::TooMany { count }));
        for (key_bytes, fits) in [(186, true), (187, false)] {
            let reads = vec![Bytes::from(vec![0; key_bytes]); limits::LARGE_BATCH_OPS_MAX];
            let large = Batch {
                reads,
                ..Batch::default()
            };
            assert_eq!(large.check().is_ok(), fits, "{key_bytes}");
        }
        let value = Bytes::from(vec![0; limits::VALUE_BYTES_MAX]);
        let large = |key: &'static str| Change {
            key: key.into(),
            op: ChangeOp::Append {
                suffix: value.clone(),
            },
        };
        let bytes = 2 * limits::VALUE_BYTES_MAX + 2;
        assert_eq!(
            batch(vec![large("a"), large("b")]).check(),
            Err(BatchError::TooLarge { bytes })
        );
    }

    #[test]
    fn ttl_must_be_within_bounds() {
        for (ttl, good) in [
            (Duration::ZERO, false),
            (Duration::from_micros(999), false),
            (Duration::from_millis(1), true),
            (limits::TTL_MAX, true),
            (limits::TTL_MAX + Duration::from_millis(1), false),
        ] {
            let checked = batch(vec![put("a", Some(ttl))]).check();
            assert_eq!(checked.is_ok(), good, "{ttl:?}");
        }
    }
}
