//! The merge of a shard into its left neighbor (rules J): the masters' plan, the merge record, and
//! what the cluster config remembers of the right shard. See `docs/internals/merges.md`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::config::{ChainConfig, ConfigError, KeyRange};
use crate::ids::{ConfigVersion, Epoch, LogTime, Origin, Seq, ShardId};
use crate::limits::{CHAIN_MEMBERS_MAX, KEY_BYTES_MAX};

/// The number of epochs that the right chain may use while a merge is pending: the plan's own, one
/// to cancel it, and one for each member that can be removed.
pub const EPOCHS_RESERVED: u64 = CHAIN_MEMBERS_MAX as u64 + 1;

/// The maximum number of retired shards in a cluster config. The oldest one is forgotten first.
pub const RETIRED_MAX: usize = 1024;

/// A merge that the masters have asked for (J1). The seal carries a copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergePlan {
    /// The only epoch in which the right head may log the seal.
    pub right_epoch: Epoch,
    /// The first key of the right shard.
    pub start: Bytes,
    /// The left chain with the keys of both shards, if the seal commits in `right_epoch`.
    pub merged: ChainConfig,
}

impl MergePlan {
    /// Returns the plan for two neighbors that have the same members in the same order.
    #[must_use]
    pub fn new(left: &ChainConfig, right: &ChainConfig) -> Self {
        let newest = left.epoch.max(right.epoch);
        Self {
            right_epoch: right.epoch,
            start: right.range.start.clone(),
            merged: ChainConfig {
                epoch: Epoch::new(newest.get().saturating_add(EPOCHS_RESERVED)),
                range: KeyRange {
                    start: left.range.start.clone(),
                    end: right.range.end.clone(),
                },
                version_target: left.version_target.max(right.version_target),
                ..left.clone()
            },
        }
    }

    /// Validates a parsed plan.
    ///
    /// # Errors
    /// [`ConfigError::Chain`], naming the invalid part.
    pub fn check(&self) -> Result<(), ConfigError> {
        self.merged.check()?;
        let range = &self.merged.range;
        let is_inside = self.start > range.start && range.contains(&self.start);
        if is_inside && self.start.len() <= KEY_BYTES_MAX && self.right_epoch < self.merged.epoch {
            return Ok(());
        }
        Err(ConfigError::Chain {
            shard: self.left(),
            why: "the key or the epoch of its merge does not fit it".into(),
        })
    }

    /// Returns the shard that takes over the keys.
    #[must_use]
    pub const fn left(&self) -> ShardId {
        self.merged.shard
    }

    /// Returns the keys of the right shard.
    #[must_use]
    pub fn right_range(&self) -> KeyRange {
        KeyRange {
            start: self.start.clone(),
            end: self.merged.range.end.clone(),
        }
    }

    /// J7: returns true if the right chain has continued without the merge, after a recovery or a
    /// restore of the masters.
    #[must_use]
    pub fn is_void_in(&self, right: &ChainConfig) -> bool {
        right.epoch >= self.merged.epoch || right.recovered > self.right_epoch
    }

    /// J3: returns the left chain's config once the seal is committed under `right`. Each epoch of
    /// the right chain has its own, with the members that are left: only they must have the seal.
    /// Nodes and masters both compute it, and so agree without asking each other (C2).
    #[must_use]
    pub fn merged_under(&self, right: &ChainConfig) -> Option<ChainConfig> {
        let steps = right.epoch.get().checked_sub(self.right_epoch.get())?;
        let mut merged = self.merged.clone();
        merged.epoch = Epoch::new(merged.epoch.get().saturating_add(steps));
        merged
            .members
            .retain(|member| right.member(member.node, member.disk).is_some());
        let is_valid = steps < EPOCHS_RESERVED && !merged.members.is_empty();
        (is_valid && !self.is_void_in(right)).then_some(merged)
    }

    /// Returns the first epoch above every result of [`Self::merged_under`].
    #[must_use]
    pub const fn epoch_after(&self) -> Epoch {
        Epoch::new(self.merged.epoch.get().saturating_add(EPOCHS_RESERVED))
    }
}

/// A shard that a merge has ended. Clients that still name it are served by the shard that has its
/// keys now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredShard {
    /// The shard's first key.
    pub start: Bytes,
    /// The shard that took over its keys. That one may have been split or merged since.
    pub into: ShardId,
    /// The epoch of its last recovery, or zero.
    pub recovered: Epoch,
    /// The config version at which it was retired.
    pub version: ConfigVersion,
}

/// The position of a seal in the right shard's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealPosition {
    /// The right shard.
    pub shard: ShardId,
    /// The epoch of its last recovery, or zero.
    pub recovered: Epoch,
    /// The position, which is the last of that log.
    pub seq: Seq,
    /// The head that logged the seal.
    pub origin: Origin,
}

/// The contents of a merge record (J4), at which the left shard takes over the right one's rows and
/// all sessions end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeRecord {
    /// The end of the right shard's history, which lies before the record's own position.
    pub seal: SealPosition,
    /// The keys that are taken over.
    pub range: KeyRange,
    /// The log time from which the shard continues. It may be earlier than the record's own.
    pub log_time: LogTime,
    /// The time on the right shard's clock that becomes `log_time`. Its deadlines move by the
    /// difference, and its versions stay as they are.
    pub shifted_from: LogTime,
}

impl MergeRecord {
    /// Returns the milliseconds by which the right shard's deadlines move.
    #[must_use]
    pub const fn shift_ms(&self) -> i64 {
        let (from, to) = (self.shifted_from.get(), self.log_time.get());
        to.wrapping_sub(from).cast_signed()
    }

    /// Returns the deadline after the merge of a row of either shard that had `expires` before it.
    #[must_use]
    pub fn deadline_after(&self, key: &[u8], expires: LogTime) -> LogTime {
        if key < &self.range.start[..] {
            return expires;
        }
        // Log time zero stands for no deadline.
        LogTime::new(expires.get().saturating_add_signed(self.shift_ms()).max(1))
    }
}
