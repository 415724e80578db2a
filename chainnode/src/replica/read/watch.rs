//! Watches at one replica: streams committed changes after a position, with periodic progress
//! marks.
//!
//! Only committed records are sent, so every member sends the same changes (L1, L2), and a watch
//! can resume on another member strictly after its position. Call [`Watch::poll`] under the
//! replica's lock, where it does little work, and [`Watch::consume`] outside it.
//!
//! The log of a shard that was split also has the changes of the keys that it gave up, until the
//! split record. A watch of such keys ends at that record, with their position in the new shard.

use std::time::Duration;

use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::limits;
use catena_proto::record::{AppendDelta, Group, NewValue, RecordView};
use catena_proto::time::Mono;
use catena_proto::watch::{KeyChange, WatchBatch, WatchChange, WatchPosition};

use crate::replica::{Mutant, Replica, records_between};

/// Bytes of records that a watch reads at once, but at least one group. Small, because writers may
/// wait for a disk read.
pub const WATCH_READ_BYTES: usize = 256 << 10;
/// Minimum interval between polls of a watch that has caught up, so that one poll covers many
/// commits on a busy shard.
const COALESCE_INTERVAL: Duration = Duration::from_millis(5);
/// Poll interval while the replica is not up to date.
const POLL_INTERVAL: Duration = limits::RETRY_INTERVAL;
/// Size of a change in a message beyond its key and value, in bytes.
const CHANGE_OVERHEAD_BYTES: usize = 32;

/// One watch at one replica.
#[derive(Clone, Debug)]
pub struct Watch {
    shard: ShardId,
    range: KeyRange,
    /// The position up to which changes were sent; `None` before the first poll.
    at: Option<WatchPosition>,
    /// The last time at which the replica was known to be up to date.
    fresh_at: Option<Mono>,
    /// The time of the last message.
    sent_at: Option<Mono>,
    /// The commit point at the last poll. A watch that has reached it may pause.
    commit: Seq,
    coalesce_until: Mono,
    /// A commit point at which watched keys had left the shard. The watch must meet their split
    /// record by then.
    split_by: Option<Seq>,
    /// The end that [`Watch::consume`] has reached, for the next poll to return.
    end: Option<WatchEnd>,
}

/// The caller's next action after [`Watch::poll`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchStep {
    /// Pass these committed records to [`Watch::consume`].
    Records(Vec<Group>),
    /// The records are only on disk: read [`WATCH_READ_BYTES`] after `after`, and pass them to
    /// [`Watch::consume_stored`].
    Stored {
        /// The position after which to read.
        after: Seq,
        /// The commit point. The disk may hold records beyond it.
        commit: Seq,
    },
    /// Send this progress mark, which has no changes.
    Mark(WatchBatch),
    /// Poll again when the commit point advances, or at this time.
    Wait(Mono),
    /// Poll again at this time, even if the commit point advances earlier.
    Rest(Mono),
    /// The watch cannot continue on this replica.
    End(WatchEnd),
}

/// The reason why a watch cannot continue on a replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchEnd {
    /// The replica is not synced and may lack records (S1). Another member may continue the watch.
    #[error("the replica is not synced and may lack records; try another member")]
    NotWhole,
    /// The replica holds no lease and may be missing changes. Another member may continue the
    /// watch.
    #[error("the replica is not up to date; try another member")]
    Behind,
    /// The log was trimmed past the position. Another member may have retained more.
    #[error("changes up to seq {oldest} are no longer retained")]
    Compacted {
        /// The oldest position that a watch can begin after.
        oldest: Seq,
    },
    /// The position does not exist: under a lease, the log contains every committed record.
    #[error("seq {asked} does not exist: the newest record is {last}")]
    Beyond {
        /// The position after which the client asked to watch.
        asked: Seq,
        /// The end of the log.
        last: Seq,
    },
    /// An operator recovered the chain from one member's data (rule M3), so changes that the client
    /// saw may be lost.
    #[error(
        "the shard was recovered with data loss in epoch {recovered}, after this position was issued"
    )]
    TakenBack {
        /// The epoch of the recovery.
        recovered: Epoch,
    },
    /// A log record is corrupt on this replica. Another member may have it intact.
    #[error("log record {at} is corrupt: {why}")]
    Damaged {
        /// The first record that cannot be read.
        at: Seq,
        /// A description of the corruption.
        why: String,
    },
    /// The log's files cannot be read. Another member may continue the watch.
    #[error("cannot read the log: {0}")]
    Unreadable(String),
    /// A split has moved watched keys. All earlier changes have been returned, and the watch
    /// continues after `at` in both shards.
    #[error(
        "a split at seq {at} has moved watched keys to shard {}; watch them there after that seq",
        child.shard
    )]
    Split {
        /// The position of the split record.
        at: Seq,
        /// The first config of the new shard.
        child: Box<ChainConfig>,
    },
    /// Watched keys had already left the shard at the position.
    #[error(
        "the position is after a split that moved watched keys, and has no position in their \
         shard; start a new watch and read the keys again"
    )]
    Uncovered,
    /// A watch that starts from now has keys that have left the shard. It must be routed again.
    #[error("a split has moved watched keys to another shard; refresh the routes")]
    Misrouted,
}

impl Watch {
    /// Creates a watch of `range` after a position. Without a position, it starts at the commit
    /// point of the first poll.
    #[must_use]
    pub const fn new(shard: ShardId, range: KeyRange, at: Option<WatchPosition>) -> Self {
        Self {
            shard,
            range,
            at,
            fresh_at: None,
            sent_at: None,
            commit: Seq::ZERO,
            coalesce_until: Mono::ZERO,
            split_by: None,
            end: None,
        }
    }

    /// Returns the next action, based on the replica's current state.
    pub fn poll(&mut self, replica: &Replica, now: Mono) -> WatchStep {
        if let Some(end) = &self.end {
            return WatchStep::End(end.clone());
        }
        let view = replica.read_view();
        if !view.whole {
            return WatchStep::End(WatchEnd::NotWhole);
        }
        let fresh = view.admit(now).is_ok();
        if fresh {
            self.fresh_at = Some(now);
        } else if self.is_stale_too_long(now) {
            return WatchStep::End(WatchEnd::Behind);
        }
        let has_moved_keys = replica
            .data_range()
            .is_some_and(|it| self.extends_past(&it));
        if has_moved_keys && self.at.is_none() {
            return WatchStep::End(WatchEnd::Misrouted);
        }
        let recovered = replica.chain().map_or(Epoch::ZERO, |c| c.recovered);
        let at = self.at.get_or_insert(WatchPosition {
            shard: self.shard,
            seq: view.commit,
            recovered: Some(recovered),
        });
        let position_recovery = *at.recovered.get_or_insert(recovered);
        if position_recovery != recovered {
            // The member that issued the position may know of a recovery that this replica has not
            // seen yet.
            return WatchStep::End(match position_recovery < recovered {
                true => WatchEnd::TakenBack { recovered },
                false => WatchEnd::Behind,
            });
        }
        let at = *at;
        let (last, oldest) = (replica.last(), replica.log.start());
        let commit = match replica.has_mutant(Mutant::WatchShowsUncommitted) {
            true => last,
            false => view.commit,
        };
        self.commit = commit;
        if at.seq > commit {
            // Another member was ahead. Under a lease, the record is either here and about to
            // commit, or does not exist.
            return match fresh && at.seq > last {
                true => WatchStep::End(WatchEnd::Beyond {
                    asked: at.seq,
                    last,
                }),
                false => WatchStep::Wait(now.plus(POLL_INTERVAL)),
            };
        }
        if at.seq < oldest {
            return WatchStep::End(WatchEnd::Compacted { oldest });
        }
        if has_moved_keys {
            // Without a lease, the commit point may still be before the split record.
            if fresh && at.seq >= *self.split_by.get_or_insert(commit) {
                return WatchStep::End(if replica.is_past_split_records() {
                    WatchEnd::Uncovered
                } else {
                    WatchEnd::Behind
                });
            }
            // The first mark would confirm a position that may turn out to be invalid.
            self.sent_at.get_or_insert(now);
        }
        let mark_at = self
            .sent_at
            .map_or(now, |t| t.plus(limits::WATCH_PROGRESS_INTERVAL));
        if fresh && now >= mark_at {
            self.sent_at = Some(now);
            return WatchStep::Mark(WatchBatch {
                position: at,
                changes: Vec::new(),
            });
        }
        if now < self.coalesce_until {
            return WatchStep::Rest(self.coalesce_until);
        }
        if at.seq < commit {
            return match replica.log.read(at.seq, commit, WATCH_READ_BYTES) {
                Some(groups) => WatchStep::Records(groups),
                None => WatchStep::Stored {
                    after: at.seq,
                    commit,
                },
            };
        }
        WatchStep::Wait(if fresh {
            mark_at
        } else {
            now.plus(POLL_INTERVAL)
        })
    }

    /// Returns true if the watch has keys at or after the end of `range`.
    fn extends_past(&self, range: &KeyRange) -> bool {
        range.end.as_ref().is_some_and(|end| self.reaches(end))
    }

    /// Returns true if the watch has keys at or after `key`.
    fn reaches(&self, key: &[u8]) -> bool {
        self.range.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// Returns true if the replica has been out of date for too long, or since the watch began.
    /// Another member is then the better choice.
    fn is_stale_too_long(&self, now: Mono) -> bool {
        let fresh_at = self.fresh_at;
        fresh_at.is_none_or(|at| now.since(at) >= limits::WATCH_OUT_OF_DATE_MAX)
    }

    /// Converts the committed records that follow the position into batches of changes to the
    /// watched keys.
    ///
    /// # Errors
    /// [`WatchEnd::Unreadable`] if the records are malformed or not the next ones.
    pub fn consume(&mut self, groups: &[Group], now: Mono) -> Result<Vec<WatchBatch>, WatchEnd> {
        let unreadable = |why: String| WatchEnd::Unreadable(why);
        let Some(mut at) = self.at else {
            return Err(unreadable("the watch has not been polled yet".into()));
        };
        let mut batches = Vec::new();
        let (mut changes, mut bytes) = (Vec::new(), 0);
        for group in groups {
            if group.first != at.seq.next() {
                let why = format!("record {} does not follow {}", group.first, at.seq);
                return Err(unreadable(why));
            }
            if let Some(child) = group.split().filter(|it| self.reaches(&it.range.start)) {
                self.end = Some(match self.extends_past(&child.range) {
                    true => WatchEnd::Uncovered,
                    false => WatchEnd::Split {
                        at: group.first,
                        child: Box::new(child),
                    },
                });
                break;
            }
            for record in group.views() {
                // Every watch sees every write of its shard, so most records must cost it little.
                if !record.keys().any(|(key, _)| self.range.contains(key)) {
                    at.seq = record.seq;
                    continue;
                }
                let (more, weight) = self.changes(&record);
                // The changes of one record stay in one batch.
                if !changes.is_empty() && bytes + weight > limits::WATCH_BATCH_BYTES_TARGET {
                    batches.push(WatchBatch {
                        position: at,
                        changes: std::mem::take(&mut changes),
                    });
                    bytes = 0;
                }
                changes.extend(more);
                bytes += weight;
                at.seq = record.seq;
            }
            if at.seq != group.last {
                return Err(unreadable(format!("record {} is malformed", at.seq.next())));
            }
        }
        if !changes.is_empty() {
            batches.push(WatchBatch {
                position: at,
                changes,
            });
        }
        self.at = Some(at);
        if !batches.is_empty() {
            self.sent_at = Some(now);
        }
        if at.seq >= self.commit {
            self.coalesce_until = now.plus(COALESCE_INTERVAL);
        }
        Ok(batches)
    }

    /// Like [`Watch::consume`], for groups read from disk after [`WatchStep::Stored`].
    ///
    /// # Errors
    /// As [`Watch::consume`], and also if `groups` has no committed record after the position.
    pub fn consume_stored(
        &mut self,
        groups: &[Group],
        commit: Seq,
        now: Mono,
    ) -> Result<Vec<WatchBatch>, WatchEnd> {
        let after = self.at.map_or(Seq::ZERO, |at| at.seq);
        let committed = records_between(groups, after, commit);
        if committed.is_empty() {
            let why = format!("no record is stored after {after}");
            return Err(WatchEnd::Unreadable(why));
        }
        // Records in memory were checked when they arrived.
        let checked = committed.iter().try_for_each(Group::check);
        checked.map_err(|error| WatchEnd::Unreadable(error.to_string()))?;
        self.consume(&committed, now)
    }

    /// Returns a record's changes to the watched keys, and their size in a message.
    fn changes(&self, record: &RecordView<'_>) -> (Vec<WatchChange>, usize) {
        let effects = record.effects();
        let watched = effects.filter(|effect| self.range.contains(&effect.key));
        let changes: Vec<WatchChange> = watched
            .map(|effect| WatchChange {
                seq: record.seq,
                now: match (effect.is_expiration(), effect.value) {
                    (true, _) => KeyChange::Expired,
                    (false, NewValue::Gone) => KeyChange::Deleted,
                    (false, NewValue::Whole(value) | NewValue::Restored { value, .. }) => {
                        KeyChange::Put(value)
                    }
                    (false, NewValue::Longer(AppendDelta { base, suffix, .. })) => {
                        KeyChange::Longer { base, suffix }
                    }
                },
                key: effect.key,
                previous: None,
            })
            .collect();
        let bytes = changes
            .iter()
            .map(|change| change.key.len() + change.now.value_bytes() + CHANGE_OVERHEAD_BYTES);
        let bytes = bytes.sum();
        (changes, bytes)
    }
}

impl WatchEnd {
    /// Converts the reason to a client error, at a replica whose commit point is `commit`. The
    /// caller adds any routing hint.
    #[must_use]
    pub fn to_client_error(&self, shard: ShardId, commit: Seq) -> Refusal {
        let reason = match self {
            Self::NotWhole | Self::Behind | Self::Unreadable(_) => Reason::NotReady,
            Self::Compacted { .. } | Self::Damaged { .. } => Reason::Compacted,
            Self::Beyond { .. } | Self::TakenBack { .. } | Self::Split { .. } | Self::Uncovered => {
                Reason::OutOfRange
            }
            Self::Misrouted => Reason::WrongChain,
        };
        let error = Refusal::new(reason, format!("shard {shard}: {self}"));
        let oldest = match self {
            Self::Compacted { oldest } => *oldest,
            // The position of the next intact record is unknown.
            Self::Damaged { .. } => commit,
            Self::Split { at, child } => {
                let position = WatchPosition {
                    shard: child.shard,
                    seq: *at,
                    recovered: Some(child.recovered),
                };
                return error
                    .position(position)
                    .route((**child).clone(), Vec::new());
            }
            _ => return error,
        };
        error.position(WatchPosition {
            shard,
            seq: oldest,
            recovered: None,
        })
    }
}

#[cfg(test)]
mod tests;
