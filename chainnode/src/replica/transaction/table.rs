//! The open prepares and decisions as of the log's end, which every member keeps (rule T10).
//!
//! A record stays until the one that closes it is *committed*. Reads wait for that (T11), and a
//! truncation of the closing record only has to mark it open again.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::transaction::{
    AttemptId, Decision, OPEN_BYTES_MAX, OPEN_RECORDS_MAX, OpenRecord, Prepare, TransactionPayload,
    TransactionRecord,
};

use super::lock_index::LockIndex;
use super::tenure::Tenure;

const CHECKED: &str = "records are checked before they enter the log or the state";

#[derive(Clone, Debug)]
struct Entry {
    bytes: Bytes,
    record: TransactionRecord,
    /// The position of the record that closes this one.
    closed_at: Option<Seq>,
}

/// The open records of a shard.
#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Table {
    entries: BTreeMap<Seq, Entry>,
    prepares: BTreeMap<AttemptId, Seq>,
    decisions: BTreeMap<AttemptId, Seq>,
    /// The locks of the prepares, by their positions.
    pub(super) locks: LockIndex<Seq>,
    /// The positions of the uncommitted closing records, in order, each with the one it closes.
    closings: VecDeque<(Seq, Seq)>,
    bytes: usize,
}

impl Table {
    pub(in crate::replica) fn new(open: &[OpenRecord]) -> Self {
        let mut table = Self::default();
        for record in open {
            table.open(record.seq, record.bytes.clone());
        }
        table
    }

    /// Returns the records that are open at `at`, which must not be below the commit point that
    /// this table knows.
    pub(in crate::replica) fn open_at(&self, at: Seq) -> Vec<OpenRecord> {
        let entries = self.entries.range(..=at);
        let open = entries.filter(|(_, entry)| entry.closed_at.is_none_or(|closed| closed > at));
        let record = |(seq, entry): (&Seq, &Entry)| OpenRecord {
            seq: *seq,
            bytes: entry.bytes.clone(),
        };
        open.map(record).collect()
    }

    /// Applies the record at the end of the log.
    pub(in crate::replica) fn add(&mut self, seq: Seq, payload: TransactionPayload<'_>) {
        let Some(opened) = payload.closes else {
            // A slice would keep the record's entire group in memory.
            return self.open(seq, Bytes::copy_from_slice(payload.bytes));
        };
        if let Some(entry) = self.entries.get_mut(&opened) {
            // T11: the entry and its locks stay until this record is committed.
            entry.closed_at = Some(seq);
            self.closings.push_back((seq, opened));
        }
    }

    fn open(&mut self, seq: Seq, bytes: Bytes) {
        let record = TransactionRecord::decode(bytes.clone()).expect(CHECKED);
        match &record {
            TransactionRecord::Prepare(prepare) => {
                self.locks.insert(seq, &prepare.locks);
                self.prepares.insert(prepare.attempt, seq);
            }
            TransactionRecord::Decision(decision) => {
                self.decisions.insert(decision.attempt, seq);
            }
            TransactionRecord::Resolve { .. } | TransactionRecord::Forget { .. } => {
                unreachable!("{CHECKED}")
            }
        }
        self.bytes += bytes.len();
        let entry = Entry {
            bytes,
            record,
            closed_at: None,
        };
        self.entries.insert(seq, entry);
    }

    fn remove(&mut self, seq: Seq) {
        let Some(entry) = self.entries.remove(&seq) else {
            return;
        };
        self.bytes -= entry.bytes.len();
        let (index, attempt) = match &entry.record {
            TransactionRecord::Prepare(prepare) => {
                self.locks.remove(seq, &prepare.locks);
                (&mut self.prepares, prepare.attempt)
            }
            TransactionRecord::Decision(decision) => (&mut self.decisions, decision.attempt),
            TransactionRecord::Resolve { .. } | TransactionRecord::Forget { .. } => return,
        };
        // After a split, another part of the attempt can follow an inherited one.
        if index.get(&attempt) == Some(&seq) {
            index.remove(&attempt);
        }
    }

    /// Undoes the records above `after` (rule L2).
    pub(in crate::replica) fn truncate(&mut self, after: Seq) {
        // T10: a prepare whose resolve is truncated holds its locks again, until the next head has
        // learned the verdict (T8).
        while let Some((_, opened)) = self.closings.pop_back_if(|(seq, _)| *seq > after) {
            if let Some(entry) = self.entries.get_mut(&opened) {
                entry.closed_at = None;
            }
        }
        while let Some(last) = self.entries.keys().next_back().copied()
            && last > after
        {
            self.remove(last);
        }
    }

    /// Drops the records that committed ones have closed.
    pub(super) fn commit(&mut self, commit: Seq) {
        while let Some((_, opened)) = self.closings.pop_front_if(|(seq, _)| *seq <= commit) {
            self.remove(opened);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns true if no prepare is left, and the log has a forget for every decision.
    pub(super) fn has_only_forgotten_decisions(&self) -> bool {
        self.entries.values().all(|entry| {
            entry.closed_at.is_some() && matches!(entry.record, TransactionRecord::Decision(_))
        })
    }

    /// Returns the position of the first record whose closing is not committed.
    pub(super) fn oldest(&self) -> Option<Seq> {
        self.entries.keys().next().copied()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Asserts that the indexes fit the records, in constant time. `last` is the log's end.
    pub(super) fn check_invariants(&self, last: Seq) {
        assert!(
            self.closings.back().is_none_or(|(seq, _)| *seq <= last),
            "T10: a resolve or forget is truncated with the log"
        );
        assert!(
            self.prepares.len() + self.decisions.len() <= self.entries.len(),
            "T10: each indexed prepare or decision is an open record"
        );
        assert!(
            !self.is_empty() || (self.locks.is_empty() && self.bytes == 0),
            "T7: no lock outlasts its prepare"
        );
    }

    /// Returns true if a record of this many bytes may be opened.
    pub(super) fn has_room_for(&self, bytes: usize) -> bool {
        self.entries.len() < OPEN_RECORDS_MAX && self.bytes + bytes <= OPEN_BYTES_MAX
    }

    /// Returns true if the log has the record at `seq`, and none that closes it.
    pub(super) fn is_open(&self, seq: Seq) -> bool {
        let entry = self.entries.get(&seq);
        entry.is_some_and(|entry| entry.closed_at.is_none())
    }

    pub(super) fn prepare_at(&self, seq: Seq) -> Option<&Prepare> {
        match &self.entries.get(&seq)?.record {
            TransactionRecord::Prepare(prepare) => Some(prepare),
            _ => None,
        }
    }

    /// Returns an attempt's prepare with its position, even if it is being closed.
    pub(super) fn prepare(&self, attempt: AttemptId) -> Option<(Seq, &Prepare)> {
        let seq = *self.prepares.get(&attempt)?;
        Some((seq, self.prepare_at(seq)?))
    }

    /// Returns an attempt's decision with its position, even if it is being closed.
    pub(super) fn decision(&self, attempt: AttemptId) -> Option<(Seq, &Decision)> {
        let seq = *self.decisions.get(&attempt)?;
        match &self.entries.get(&seq)?.record {
            TransactionRecord::Decision(decision) => Some((seq, decision)),
            _ => None,
        }
    }

    /// Returns the shard that must act to release the locks of the prepare at `holder`: its home,
    /// unless this shard has yet to commit the prepare or its resolve.
    pub(super) fn awaited_shard(&self, holder: Option<Seq>, tenure: Tenure) -> ShardId {
        let voted = holder.filter(|seq| *seq <= tenure.commit && self.is_open(*seq));
        let prepare = voted.and_then(|seq| self.prepare_at(seq));
        prepare.map_or(tenure.shard, |prepare| prepare.attempt.shard)
    }

    /// Returns the positions of all prepares.
    pub(super) fn prepares(&self) -> impl ExactSizeIterator<Item = Seq> {
        self.prepares.values().copied()
    }

    /// Returns the attempts of all decisions.
    pub(super) fn decisions(&self) -> impl ExactSizeIterator<Item = AttemptId> {
        self.decisions.keys().copied()
    }

    /// Returns true if an open record concerns keys from `start` on. Only a split leaves those.
    pub(in crate::replica) fn has_records_from(&self, start: &Bytes) -> bool {
        let keys = KeyRange {
            start: start.clone(),
            end: None,
        };
        let mut locks = self
            .prepares()
            .filter_map(|seq| Some(&self.prepare_at(seq)?.locks));
        let mut homes = self
            .decisions()
            .filter_map(|id| Some(&self.decision(id)?.1.home));
        homes.any(|home| keys.contains(home))
            || locks.any(|locks| {
                locks.keys.last().is_some_and(|(key, _)| keys.contains(key))
                    || locks
                        .ranges
                        .iter()
                        .any(|range| range.overlap(&keys).is_some())
            })
    }
}
