//! What a watch is given at one replica: committed records after its position, and marks that say how far it is.
//!
//! Nothing that could still be cut is shown, so what was shown is the same at every member (L1, L2), and a watch that
//! ends here goes on elsewhere, strictly after its position. Like a read it is taken in steps: [`Watch::poll`] under
//! the replica's lock, and short; [`Watch::consume`] outside.

use std::time::Duration;

use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::limits;
use catena_proto::record::{AppendDelta, Group, NewValue, Record};
use catena_proto::time::Mono;
use catena_proto::watch::{KeyChange, WatchBatch, WatchChange, WatchPosition};

use super::{Mutant, Replica, log};

/// Records that a watch takes at once, in bytes, but one group at least: little, since writers may wait for the disk's part.
pub const WATCH_READ_BYTES: usize = 256 << 10;
/// A watch that has caught up looks again no sooner: on a busy shard one look serves many commits.
const COALESCE_INTERVAL: Duration = Duration::from_millis(5);
/// A replica that is not up to date is looked at again this often.
const POLL_INTERVAL: Duration = limits::RETRY_INTERVAL;
/// What a change adds to its key and value in a message.
const CHANGE_OVERHEAD_BYTES: usize = 32;

/// One watch at one replica.
#[derive(Clone, Debug)]
pub struct Watch {
    shard: ShardId,
    range: KeyRange,
    /// Everything up to here was given out; `None` until it has begun.
    at: Option<WatchPosition>,
    /// When the replica was last seen to be up to date.
    fresh_at: Option<Mono>,
    /// When the last message was made.
    sent_at: Option<Mono>,
    /// The commit point at the last look: who has reached it may rest.
    commit: Seq,
    coalesce_until: Mono,
}

/// What a look at the replica finds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchStep {
    /// Committed records: hand them to [`Watch::consume`].
    Records(Vec<Group>),
    /// They are on disk only: read [`WATCH_READ_BYTES`] after `after`, and hand them to [`Watch::consume_stored`].
    Stored {
        /// The position after which to read.
        after: Seq,
        /// What is committed; the disk may hold more.
        commit: Seq,
    },
    /// Send this: there is nothing else to say.
    Mark(WatchBatch),
    /// Look again when the commit point has moved, or at this moment.
    Wait(Mono),
    /// Look again at this moment, whatever moves.
    Rest(Mono),
    /// It cannot go on here.
    End(WatchEnd),
}

/// Why a watch cannot go on at a replica.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchEnd {
    /// S1: who is not synced has gaps. Another member may go on.
    #[error("the replica is not synced: it may lack records; ask another member")]
    NotWhole,
    /// It holds no lease, and so does not know what it lacks. Another member may go on.
    #[error("the replica is not up to date; ask another member")]
    Behind,
    /// The log begins later. Another member may have kept more.
    #[error("changes up to seq {oldest} are not kept any more")]
    Compacted {
        /// The oldest position that a watch can begin after.
        oldest: Seq,
    },
    /// No record ever had this number: under a lease, everything that was committed is in the log.
    #[error("it has never reached seq {asked}: its newest record is {last}")]
    Beyond {
        /// The position asked for.
        asked: Seq,
        /// The end of the log.
        last: Seq,
    },
    /// An operator chose the data of one member (rule M3): what was seen since may not have happened.
    #[error(
        "it was recovered with loss of data in epoch {recovered}, after this position was given out"
    )]
    TakenBack {
        /// The recovery.
        recovered: Epoch,
    },
    /// A record of the log is damaged here. Another member may have it whole.
    #[error("its record {at} is damaged: {why}")]
    Damaged {
        /// The first record that cannot be read.
        at: Seq,
        /// What was found.
        why: String,
    },
    /// The log's files cannot be read. Another member may go on.
    #[error("its records cannot be read: {0}")]
    Unreadable(String),
}

impl Watch {
    /// A watch of the keys of `range` after a position; without one it begins with what is committed at the first look.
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
        }
    }

    /// What comes next, as far as this replica knows.
    pub fn poll(&mut self, replica: &Replica, now: Mono) -> WatchStep {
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
        let recovered = replica.chain().map_or(Epoch::ZERO, |c| c.recovered);
        let at = self.at.get_or_insert(WatchPosition {
            shard: self.shard,
            seq: view.commit,
            recovered: Some(recovered),
        });
        let theirs = *at.recovered.get_or_insert(recovered);
        if theirs != recovered {
            // Whoever gave the position out may know of a recovery that this replica has not heard of yet.
            return WatchStep::End(match theirs < recovered {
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
            // Another member knew more. Under a lease the record is here and about to be committed, or there is none.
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

    /// Not up to date for too long, or not at the beginning: then another member is the better choice at once.
    fn is_stale_too_long(&self, now: Mono) -> bool {
        let fresh_at = self.fresh_at;
        fresh_at.is_none_or(|at| now.since(at) >= limits::WATCH_OUT_OF_DATE_MAX)
    }

    /// Makes messages of committed records that follow the position: what they did to the watched keys.
    ///
    /// # Errors
    /// [`WatchEnd::Unreadable`] if they are no records, or not the next ones.
    pub fn consume(&mut self, groups: &[Group], now: Mono) -> Result<Vec<WatchBatch>, WatchEnd> {
        let unreadable = |why: String| WatchEnd::Unreadable(why);
        let Some(mut at) = self.at else {
            return Err(unreadable("it has not begun".into()));
        };
        let mut batches = Vec::new();
        let (mut changes, mut bytes) = (Vec::new(), 0);
        for group in groups {
            let records = group.decode().map_err(|why| unreadable(why.to_string()))?;
            for (seq, record) in records {
                if seq != at.seq.next() {
                    return Err(unreadable(format!("{seq} comes after {}", at.seq)));
                }
                let (more, weight) = self.changes(seq, record);
                // All that one record did stays together.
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

    /// The same for what was read back from disk for [`WatchStep::Stored`].
    ///
    /// # Errors
    /// As [`Watch::consume`]; nothing at all is an error too.
    pub fn consume_stored(
        &mut self,
        groups: &[Group],
        commit: Seq,
        now: Mono,
    ) -> Result<Vec<WatchBatch>, WatchEnd> {
        let after = self.at.map_or(Seq::ZERO, |at| at.seq);
        let committed = groups.iter().filter_map(|g| log::slice(g, after, commit));
        let committed: Vec<Group> = committed.collect();
        if committed.is_empty() {
            let why = format!("nothing is stored after {after}");
            return Err(WatchEnd::Unreadable(why));
        }
        self.consume(&committed, now)
    }

    /// What a record did to the watched keys, and the bytes that it takes to say so.
    fn changes(&self, seq: Seq, record: Record) -> (Vec<WatchChange>, usize) {
        let effects = record.effects.into_iter();
        let watched = effects.filter(|effect| self.range.contains(&effect.key));
        let changes: Vec<WatchChange> = watched
            .map(|effect| WatchChange {
                seq,
                now: match (effect.is_expiration(), effect.value) {
                    (true, _) => KeyChange::Expired,
                    (false, NewValue::Gone) => KeyChange::Deleted,
                    (false, NewValue::Whole(value)) => KeyChange::Put(value),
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
    /// As clients are told by a replica that has committed up to `commit`; who else could go on is for the caller to add.
    #[must_use]
    pub fn to_client_error(&self, shard: ShardId, commit: Seq) -> Refusal {
        let reason = match self {
            Self::NotWhole | Self::Behind | Self::Unreadable(_) => Reason::NotReady,
            Self::Compacted { .. } | Self::Damaged { .. } => Reason::Compacted,
            Self::Beyond { .. } | Self::TakenBack { .. } => Reason::OutOfRange,
        };
        let error = Refusal::new(reason, format!("shard {shard}: {self}"));
        let oldest = match self {
            Self::Compacted { oldest } => *oldest,
            // Nobody knows where the next whole record begins.
            Self::Damaged { .. } => commit,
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
    use catena_proto::ids::{Incarnation, LogTime, Origin};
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

    /// A group from `first` on; each record sets its keys to a value of that length.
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
        group.take().expect("it has records")
    }

    #[test]
    fn a_watch_gets_what_happened_to_its_keys_and_says_how_far_that_reaches() {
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
            .expect("the next ones");
        let [batch] = &batches[..] else {
            panic!("one message is enough: {batches:?}");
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
    fn messages_are_bounded_and_a_record_is_never_divided() {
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
            .expect("the next ones");
        let events: Vec<_> = batches
            .iter()
            .map(|batch| (batch.position.seq.get(), batch.changes.len()))
            .collect();
        assert_eq!(events, [(1, 1), (2, 3), (4, 2)]);
    }

    #[test]
    fn a_gap_ends_the_watch_and_is_never_shown() {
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
