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
use catena_proto::record::{AppendDelta, Group, NewValue, Record};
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
                return WatchStep::End(WatchEnd::Uncovered);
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
            let records = group.decode().map_err(|why| unreadable(why.to_string()))?;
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
            for (seq, record) in records {
                let (more, weight) = self.changes(seq, record);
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
                at.seq = seq;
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
        self.consume(&committed, now)
    }

    /// Returns a record's changes to the watched keys, and their size in a message.
    fn changes(&self, seq: Seq, record: Record) -> (Vec<WatchChange>, usize) {
        let effects = record.effects.into_iter();
        let watched = effects.filter(|effect| self.range.contains(&effect.key));
        let changes: Vec<WatchChange> = watched
            .map(|effect| WatchChange {
                seq,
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
mod tests {
    use bytes::Bytes;
    use catena_proto::config::{ChainPhase, Member};
    use catena_proto::ids::{DiskId, Incarnation, LogTime, NodeId, Origin};
    use catena_proto::op::Outcome;
    use catena_proto::record::{Effect, GroupBuilder, SessionChange};

    use super::*;

    const NOW: Mono = Mono::from_millis(1);

    fn position(seq: u64) -> WatchPosition {
        WatchPosition {
            shard: ShardId::new(1),
            seq: Seq::new(seq),
            recovered: None,
        }
    }

    fn watch(after: u64) -> Watch {
        let range = KeyRange {
            start: Bytes::from_static(b"b"),
            end: Some(Bytes::from_static(b"c")),
        };
        Watch::new(ShardId::new(1), range, Some(position(after)))
    }

    /// Returns a group that starts at `first`. Each record sets its keys to a value of the given
    /// length.
    fn group(first: u64, records: &[(&[&str], usize)]) -> Group {
        let origin = Origin {
            epoch: Epoch::new(1),
            incarnation: Incarnation::new(1),
        };
        let mut group = GroupBuilder::new(origin, Seq::new(first));
        for (keys, bytes) in records {
            let effect = |key: &&str| Effect {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: (*bytes > 0).then(|| vec![b'x'; *bytes].into()).into(),
                expires: key.ends_with('!').then(|| LogTime::new(1)),
            };
            group.push(&Record {
                at: LogTime::new(1),
                request: None,
                outcome: Outcome::Written { version: Seq::ZERO },
                effects: keys.iter().map(effect).collect(),
                session: SessionChange::None,
            });
        }
        group.take().expect("the group has records")
    }

    #[test]
    fn a_watch_returns_changes_to_its_keys_and_its_position() {
        let mut watch = watch(4);
        let records: [(&[&str], usize); 5] = [
            (&["a"], 1),
            (&["b1", "c", "b2"], 1),
            (&["b1"], 0),
            (&["b2!"], 0),
            (&["c"], 1),
        ];
        let batches = watch
            .consume(&[group(5, &records)], NOW)
            .expect("the records are the next ones");
        let [batch] = &batches[..] else {
            panic!("expected one batch: {batches:?}");
        };
        assert_eq!(batch.position, position(9));
        let put = || KeyChange::Put(Bytes::from_static(b"x"));
        let events = batch.changes.iter();
        let events: Vec<_> = events
            .map(|c| (c.seq.get(), &c.key[..], c.now.clone()))
            .collect();
        let expected: [(u64, &[u8], KeyChange); 4] = [
            (6, b"b1", put()),
            (6, b"b2", put()),
            (7, b"b1", KeyChange::Deleted),
            (8, b"b2!", KeyChange::Expired),
        ];
        assert_eq!(events, expected);
    }

    #[test]
    fn batches_are_bounded_and_a_record_is_never_split() {
        let mut watch = watch(0);
        let half = limits::WATCH_BATCH_BYTES_TARGET / 2;
        let records: [(&[&str], usize); 4] = [
            (&["b1"], half),
            (&["b1", "b2", "b3"], half),
            (&["b1"], 1),
            (&["b2"], 1),
        ];
        let batches = watch
            .consume(&[group(1, &records)], NOW)
            .expect("the records are the next ones");
        let events: Vec<_> = batches
            .iter()
            .map(|batch| (batch.position.seq.get(), batch.changes.len()))
            .collect();
        assert_eq!(events, [(1, 1), (2, 3), (4, 2)]);
    }

    #[test]
    fn a_watch_ends_at_the_split_record_that_moves_its_keys() {
        let consume = |start: &'static str, end: Option<&'static str>| {
            let child = ChainConfig {
                shard: ShardId::new(2),
                epoch: Epoch::new(2),
                range: KeyRange {
                    start: start.into(),
                    end: end.map(Bytes::from),
                },
                phase: ChainPhase::Serving,
                recovered: Epoch::ZERO,
                members: vec![Member {
                    node: NodeId::new(1),
                    disk: DiskId::new(1),
                    joined_epoch: Epoch::new(1),
                }],
            };
            let (before, after) = (group(5, &[(&["b9"], 1)]), group(7, &[(&["b1"], 1)]));
            let split =
                GroupBuilder::new(before.origin, Seq::new(6)).split(&child, LogTime::new(1));
            let mut watch = watch(4);
            let batches = watch.consume(&[before, split, after], NOW);
            let batches = batches.expect("the records are the next ones");
            (batches[0].position, watch.end, Box::new(child))
        };
        for start in ["a", "b5"] {
            let (reached, end, child) = consume(start, None);
            let at = Seq::new(6);
            assert_eq!(
                (reached, end),
                (position(5), Some(WatchEnd::Split { at, child }))
            );
        }
        let (reached, end, _) = consume("c", None);
        assert_eq!((reached, end), (position(7), None));
        let (_, end, _) = consume("b5", Some("b7"));
        assert_eq!(end, Some(WatchEnd::Uncovered));
    }

    #[test]
    fn a_gap_in_the_records_ends_the_watch() {
        let later = group(6, &[(&["b"], 1)]);
        let gap = watch(4).consume(std::slice::from_ref(&later), NOW);
        assert!(matches!(gap, Err(WatchEnd::Unreadable(_))), "{gap:?}");
        let nothing = watch(4).consume_stored(&[later], Seq::new(5), NOW);
        assert!(
            matches!(nothing, Err(WatchEnd::Unreadable(_))),
            "{nothing:?}"
        );
    }
}
