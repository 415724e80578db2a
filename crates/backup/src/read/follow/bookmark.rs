//! The place in a primary's logs up to which a standby has their changes. No I/O.
//!
//! This is a stored format. Field numbers must not change.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Epoch, LogTime, Seq, ShardId};
use catena_proto::limits::TTL_MAX;
use catena_proto::transaction::TransactionRecord;
use prost::Message;

use crate::read::merge::{self, Change};
use crate::read::{Plan, ShardPlan};
use crate::standby::{Cut, KeyChange, invalid};
use crate::store::BackupError;

/// A consistent place in the logs of all shards.
#[derive(Clone, PartialEq, Message)]
pub struct Bookmark {
    /// The shards by ID. Their keys cover the key space.
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub(super) cursors: BTreeMap<u64, Cursor>,
    /// Every write that was acknowledged before this Unix time is included.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// No write after this Unix time is included. It is later than `at_ms` only by clock skew.
    #[prost(uint64, tag = "3")]
    pub target_ms: u64,
    /// The time by which the primary's TTLs have run down since the load, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub elapsed_ms: u64,
    /// The primary's latest forced thaw.
    #[prost(uint64, tag = "5")]
    pub(super) forced_thaw: u64,
    /// The highest position that the backup has mentioned.
    #[prost(uint64, tag = "6")]
    pub position_max: u64,
    /// The latest Unix time that it has mentioned.
    #[prost(uint64, tag = "7")]
    pub newest_ms: u64,
}

/// The place in one shard's log.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Cursor {
    #[prost(uint64, tag = "1")]
    pub(super) recovered: u64,
    /// The last record that is included.
    #[prost(uint64, tag = "2")]
    pub(super) position: u64,
    /// The shard's keys after that record.
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) start: Bytes,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub(super) end: Option<Bytes>,
    /// The open prepares and decisions by position, encoded as in a node's log.
    #[prost(btree_map = "uint64, bytes", tag = "5")]
    pub(super) open: BTreeMap<u64, Vec<u8>>,
    /// The latest log time that is known to have passed.
    #[prost(uint64, tag = "6")]
    pub(super) log_time: u64,
    /// A lower bound of [`Bookmark::elapsed_ms`] at that log time, if one is known. It is negative
    /// if that time may be from before the load.
    #[prost(int64, optional, tag = "7")]
    pub(super) elapsed_ms: Option<i64>,
    /// The Unix time of that log time.
    #[prost(uint64, tag = "8")]
    pub(super) dated_ms: u64,
}

impl Cursor {
    pub(super) const fn recovered(&self) -> Epoch {
        Epoch::new(self.recovered)
    }

    pub(super) const fn position(&self) -> Seq {
        Seq::new(self.position)
    }

    pub(super) fn keys(&self) -> KeyRange {
        KeyRange {
            start: self.start.clone(),
            end: self.end.clone(),
        }
    }

    /// Gives up the keys from `start` on, and returns the cursor of the child that has them.
    pub(super) fn split_off(&mut self, start: &Bytes) -> Self {
        let mut child = Self {
            start: start.clone(),
            ..self.clone()
        };
        self.end = Some(start.clone());
        self.drop_foreign_records();
        child.drop_foreign_records();
        child
    }

    /// Drops the open records that belong to the other half of a split.
    fn drop_foreign_records(&mut self) {
        let keys = self.keys();
        self.open.retain(|_, bytes| match decode(bytes) {
            Ok(TransactionRecord::Prepare(prepare)) => {
                let mut effects = prepare.effects.iter().flatten();
                effects.any(|effect| keys.contains(&effect.key))
            }
            Ok(TransactionRecord::Decision(decision)) => keys.contains(&decision.home),
            _ => true,
        });
    }
}

fn decode(bytes: &[u8]) -> Result<TransactionRecord, BackupError> {
    TransactionRecord::decode(Bytes::copy_from_slice(bytes)).map_err(invalid)
}

impl Bookmark {
    /// Returns the place at the end of `plan`, which restores all keys as of `to_ms`, and the shards
    /// whose rows lead there. Unlike a restore, they lack the changes of open transactions.
    ///
    /// Returns `None` if the plan ends at two positions of one log, as it can just before a split.
    #[must_use]
    pub fn at_end_of(plan: &Plan, to_ms: u64) -> Option<(Self, Vec<ShardPlan>)> {
        let mut cursors = BTreeMap::<u64, Cursor>::new();
        for shard in &plan.shards {
            let (recovered, open) = (shard.copy.id.recovered, shard.open.iter());
            let log_time = shard.log_time.get();
            let age_ms = shard
                .log_time_max
                .map(|max| max.get().saturating_sub(log_time));
            let mut cursor = Cursor {
                recovered: recovered.get(),
                position: shard.position.get(),
                start: shard.range.start.clone(),
                end: shard.range.end.clone(),
                open: open
                    .map(|(seq, record)| (seq.get(), record.encode().into()))
                    .collect(),
                log_time,
                elapsed_ms: age_ms.and_then(|age_ms| 0_i64.checked_sub_unsigned(age_ms)),
                dated_ms: to_ms.saturating_sub(age_ms.unwrap_or(0)),
            };
            cursor.drop_foreign_records();
            // Halves that end at their split record are restored as one.
            let divides = |split: &&(ShardId, Bytes)| {
                shard.range.start < split.1 && shard.range.contains(&split.1)
            };
            let child = shard.split.as_ref().filter(divides);
            let child = child.map(|(child, start)| (*child, cursor.split_off(start)));
            let owner = shard.owners.of_record((recovered, shard.position.next()));
            for (shard, cursor) in [(owner, cursor)].into_iter().chain(child) {
                if cursors.insert(shard.get(), cursor).is_some() {
                    return None;
                }
            }
        }
        let times = plan.shards.iter().map(|shard| shard.complete_ms);
        let bookmark = Self {
            cursors,
            at_ms: times.min()?,
            target_ms: to_ms,
            elapsed_ms: 0,
            forced_thaw: plan.source.config.forced_thaw.get(),
            position_max: plan.position_max.get(),
            newest_ms: plan.newest_ms()?,
        };
        let undecided = plan.shards.iter().map(|shard| ShardPlan {
            decided: Arc::default(),
            ..shard.clone()
        });
        Some((bookmark, undecided.collect()))
    }

    /// Returns true if both are at the same records.
    #[must_use]
    pub fn is_at(&self, other: &Self) -> bool {
        let place = |(shard, cursor): (&u64, &Cursor)| (*shard, cursor.recovered, cursor.position);
        let (ours, theirs) = (self.cursors.iter(), other.cursors.iter());
        ours.map(place).eq(theirs.map(place))
    }

    /// Returns the cut that completes each open transaction which has a decision (T13). The others
    /// are dropped, so no later cut can follow this one.
    ///
    /// # Errors
    /// An open record is invalid.
    pub fn into_final_cut(self) -> Result<Cut, BackupError> {
        let (mut prepares, mut branches) = (Vec::new(), BTreeMap::new());
        for cursor in self.cursors.values() {
            for (seq, bytes) in &cursor.open {
                match decode(bytes)? {
                    TransactionRecord::Prepare(prepare) => {
                        prepares.push((cursor.keys(), Seq::new(*seq), prepare));
                    }
                    TransactionRecord::Decision(decision) => {
                        branches.insert(decision.attempt, decision.branch);
                    }
                    _ => {}
                }
            }
        }
        let mut changes = Vec::new();
        for (keys, seq, prepare) in prepares {
            let branch = branches.get(&prepare.attempt).into_iter();
            let effects = branch.flat_map(|branch| &prepare.effects[*branch as usize]);
            let own = effects.filter(|effect| keys.contains(&effect.key));
            changes.extend(own.map(|effect| merge::shared_change(seq, effect.clone())));
        }
        self.cut_with(changes)
    }

    /// Returns the cut that leads to this bookmark by `changes`, which may be in any order.
    pub(super) fn cut_with(self, mut changes: Vec<Change>) -> Result<Cut, BackupError> {
        merge::sort(&mut changes);
        let clocks = self.cursors.values();
        let clocks = BTreeMap::from_iter(clocks.map(|shard| (&shard.start, shard.log_time)));
        let ttl_max_ms = u64::try_from(TTL_MAX.as_millis()).unwrap_or(u64::MAX);
        let mut folded = Vec::<KeyChange>::with_capacity(changes.len());
        for change in changes {
            let ttl_ms = change.expires.filter(|_| change.version.is_some());
            let ttl_ms = ttl_ms.map(|expires| {
                let holder = clocks.range::<&Bytes, _>(..=&change.key).next_back();
                let now = LogTime::new(holder.map_or(0, |(_, log_time)| *log_time));
                let left_ms = expires.saturating_sub(now.get()).max(1);
                left_ms.saturating_add(self.elapsed_ms).min(ttl_max_ms)
            });
            let (mut value, mut base) = (change.value, change.base);
            if let Some(earlier) = folded.pop_if(|earlier| earlier.key == change.key)
                && let Some(extended) = base
            {
                if earlier.version != base {
                    return Err(BackupError::NotCovered(format!(
                        "the append at seq {} extends version {extended}, which the backup lacks",
                        change.seq
                    )));
                }
                // This reuses the buffer from the second append on.
                let mut joined = Vec::from(earlier.value);
                joined.extend_from_slice(&value);
                (value, base) = (joined.into(), earlier.base);
            }
            folded.push(KeyChange {
                key: change.key,
                version: change.version,
                value,
                base,
                ttl_ms,
            });
        }
        Ok(Cut {
            bookmark: self,
            changes: folded,
        })
    }
}
