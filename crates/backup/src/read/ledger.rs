//! The transaction records, splits and merges in a prefix of one shard's log. Its memory does not
//! grow with the number of transactions. No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::conversion::ParseError;
use catena_proto::ids::{LogTime, Seq, ShardId};
use catena_proto::merge::MergeRecord;
use catena_proto::record::{Group, RecordView};
use catena_proto::transaction::{Decision, Dependencies, LogPosition, Prepare, TransactionRecord};

use super::fetch::{FullCopy, LogSegment};
use crate::catalog::Owners;
use crate::names::{Seal, SegmentName};

/// The records in a new span. Older spans double in size, so their number is logarithmic.
const SPAN_RECORDS: u64 = 256;

/// The records in (`after`, `last`].
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) after: Seq,
    pub(super) last: Seq,
    pub(super) named: Dependencies,
    records: u64,
}

/// A merge record in a shard's log.
#[derive(Clone, Debug)]
pub(super) struct Merge {
    pub(super) at: Seq,
    pub(super) seal: Seal,
    pub(super) record: MergeRecord,
    /// The log time before the record.
    pub(super) log_time: LogTime,
    /// Every write that was acknowledged before this Unix time precedes the record.
    pub(super) complete_ms: u64,
}

/// The result of following a log from a full copy on.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    /// Exact from the copy's ceiling on.
    pub(super) open: BTreeMap<Seq, TransactionRecord>,
    /// The positions that the records in the copy name.
    pub(super) named_by_copy: Dependencies,
    /// The positions that the log names, oldest span first.
    pub(super) spans: Vec<Span>,
    /// True if the copy or the log has any record of a transaction.
    pub(super) has_records: bool,
    /// The merge records, oldest first.
    pub(super) merges: Vec<Merge>,
    /// The end of the copy's keys.
    copy_end: Option<Bytes>,
    /// The split records, each with the first key of its child.
    splits: Vec<(SegmentName, Bytes)>,
}

impl Ledger {
    /// Starts with the open records and the dependencies of a copy.
    pub(super) fn new(copy: &FullCopy) -> Self {
        let mut named_by_copy = Dependencies::default();
        named_by_copy.extend(copy.open.values().flat_map(TransactionRecord::named));
        named_by_copy.extend(copy.dependencies.iter().copied());
        Self {
            has_records: !copy.open.is_empty() || !copy.dependencies.is_empty(),
            open: copy.open.clone(),
            named_by_copy,
            copy_end: copy.end.clone(),
            ..Self::default()
        }
    }

    /// Returns the end of the keys after the record at `position`, in the history of `owners`.
    pub(super) fn end_at(&self, position: Seq, owners: &Owners) -> Option<Bytes> {
        let merge = self.merges.iter().rfind(|merge| merge.at <= position);
        let (after, end) = merge.map_or((Seq::ZERO, &self.copy_end), |merge| {
            (merge.at, &merge.record.range.end)
        });
        let narrows = |(split, _): &&(SegmentName, Bytes)| {
            let next = owners.of_record((split.recovered, split.last.next()));
            split.last > after && split.last <= position && split.child != Some(next)
        };
        let starts = self.splits.iter().filter(narrows).map(|(_, start)| start);
        starts.chain(end).min().cloned()
    }

    /// Returns the child and its first key, if the record at `position` is a split.
    pub(super) fn split_at(&self, position: Seq) -> Option<(ShardId, Bytes)> {
        let (name, start) = self.splits.iter().rfind(|split| split.0.last == position)?;
        name.child.zip(Some(start.clone()))
    }

    /// Forgets the split and merge records after `position`.
    pub(super) fn drop_range_changes_after(&mut self, position: Seq) {
        self.merges.retain(|merge| merge.at <= position);
        self.splits.retain(|(split, _)| split.last <= position);
    }

    /// Returns the positions that the copy and the log name.
    pub(super) fn named(&self) -> impl Iterator<Item = LogPosition> {
        let logged = self.spans.iter().flat_map(|span| span.named.positions());
        self.named_by_copy.positions().chain(logged)
    }

    /// Adds the next record, which is in `segment`. Returns the log time after it.
    pub(super) fn push(
        &mut self,
        view: &RecordView<'_>,
        segment: &LogSegment,
    ) -> Result<LogTime, InvalidTransaction> {
        // A split or a merge record ends its segment.
        let (name, group) = (segment.name, segment.groups.last());
        let group = group.filter(|_| view.seq == name.last);
        if let Some(child) = group.and_then(Group::split) {
            self.splits.push((name, child.range.start));
        } else if let Some((record, seal)) = group.and_then(Group::merge).zip(name.merged) {
            let log_time = record.log_time;
            self.merges.push(Merge {
                at: view.seq,
                seal,
                record,
                log_time: view.header.at,
                complete_ms: name.complete_ms,
            });
            return Ok(log_time);
        }
        self.push_transaction(view).map(|()| view.header.at)
    }

    fn push_transaction(&mut self, view: &RecordView<'_>) -> Result<(), InvalidTransaction> {
        let Some(record) = decode(view)? else {
            return Ok(());
        };
        self.has_records = true;
        self.add_to_span(view.seq, record.named());
        // The half of a split without the home key may drop a decision: the other half keeps it
        // until a forget names its resolves.
        match view.transaction().and_then(|payload| payload.closes) {
            Some(opened) => self.open.remove(&opened),
            None => self.open.insert(view.seq, record),
        };
        Ok(())
    }

    fn add_to_span(&mut self, seq: Seq, named: impl IntoIterator<Item = LogPosition>) {
        if self
            .spans
            .last()
            .is_none_or(|span| span.records >= SPAN_RECORDS)
        {
            let are_alike = |three: &[Span]| three[0].records == three[2].records;
            while let Some(at) = self.spans.windows(3).position(are_alike) {
                let (later, span) = (self.spans.remove(at + 1), &mut self.spans[at]);
                span.named.extend(later.named.positions());
                (span.last, span.records) = (later.last, span.records + later.records);
            }
            self.spans.push(Span {
                after: seq.prev(),
                last: seq,
                named: Dependencies::default(),
                records: 0,
            });
        }
        if let Some(span) = self.spans.last_mut() {
            span.named.extend(named);
            (span.last, span.records) = (seq, span.records + 1);
        }
    }

    /// Returns the open prepares with their positions.
    pub(super) fn prepares(&self) -> impl Iterator<Item = (Seq, &Prepare)> {
        self.open.iter().filter_map(|(seq, record)| match record {
            TransactionRecord::Prepare(prepare) => Some((*seq, prepare)),
            _ => None,
        })
    }

    /// Returns the open decisions.
    pub(super) fn decisions(&self) -> impl Iterator<Item = &Decision> {
        self.open.values().filter_map(|record| match record {
            TransactionRecord::Decision(decision) => Some(decision),
            _ => None,
        })
    }
}

/// A record whose part in a transaction cannot be decoded, which makes its segment corrupt.
#[derive(Debug, thiserror::Error)]
#[error("its transaction at seq {0} is invalid: {1}")]
pub(super) struct InvalidTransaction(Seq, ParseError);

/// Returns a record's part in a transaction, if it has one.
pub(super) fn decode(
    view: &RecordView<'_>,
) -> Result<Option<TransactionRecord>, InvalidTransaction> {
    let Some(payload) = view.transaction() else {
        return Ok(None);
    };
    // A copy, because a slice would keep its whole segment in memory.
    let record = TransactionRecord::decode(Bytes::copy_from_slice(payload.bytes));
    let malformed = |why| InvalidTransaction(view.seq, why);
    record.map(Some).map_err(malformed)
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::{Epoch, ShardId};

    use super::*;

    #[test]
    fn a_long_log_has_few_spans_that_cover_it() {
        let position = |seq| LogPosition {
            shard: ShardId::new(2),
            recovered: Epoch::ZERO,
            epoch: Epoch::new(1),
            seq,
        };
        let mut ledger = Ledger::default();
        for seq in (1..=100_000).map(Seq::new) {
            ledger.add_to_span(seq, [position(seq)]);
        }
        assert!(ledger.spans.len() <= 20, "{}", ledger.spans.len());
        let mut end = Seq::ZERO;
        for span in &ledger.spans {
            assert_eq!(span.after, end);
            end = span.last;
            assert!(span.named.positions().eq([position(end)]));
        }
        assert_eq!(end, Seq::new(100_000));
    }
}
