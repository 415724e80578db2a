//! The transaction records in a prefix of one shard's log, in bounded memory. No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::internal::transaction::{
    Decision, LogPosition, Prepare, TransactionRecord, Verdict,
};
use catena_proto::record::RecordView;

/// The records in a new span. Older spans double in size, so their number is logarithmic.
const SPAN_RECORDS: u64 = 256;

/// The highest position that some records name in each shard.
#[derive(Clone, Debug, Default)]
pub(super) struct Named(BTreeMap<ShardId, Seq>);

impl Named {
    pub(super) fn extend(&mut self, positions: impl IntoIterator<Item = LogPosition>) {
        for position in positions {
            let highest = self.0.entry(position.shard).or_insert(position.seq);
            *highest = position.seq.max(*highest);
        }
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = LogPosition> {
        let position = |(&shard, &seq)| LogPosition { shard, seq };
        self.0.iter().map(position)
    }
}

/// The records in (`after`, `last`].
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) after: Seq,
    pub(super) last: Seq,
    pub(super) named: Named,
    records: u64,
}

/// The result of following a log from a full copy on.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    /// Exact from the copy's ceiling on.
    open: BTreeMap<Seq, TransactionRecord>,
    /// The positions that the copy's open decisions name.
    pub(super) named_by_copy: Named,
    /// The positions that the log names, oldest span first.
    pub(super) spans: Vec<Span>,
    /// True if the copy or the log has any record of a transaction.
    pub(super) has_records: bool,
}

impl Ledger {
    /// Starts with the open records of a copy.
    pub(super) fn new(open: BTreeMap<Seq, TransactionRecord>) -> Self {
        let mut named_by_copy = Named::default();
        named_by_copy.extend(open.values().flat_map(named_by));
        Self {
            has_records: !open.is_empty(),
            open,
            named_by_copy,
            spans: Vec::new(),
        }
    }

    /// Adds the next record. The error describes a malformed one.
    pub(super) fn push(&mut self, view: &RecordView<'_>) -> Result<(), String> {
        let Some(record) = decode(view)? else {
            return Ok(());
        };
        self.has_records = true;
        self.add_to_span(view.seq, named_by(&record));
        // The half of a split without the home key may drop a decision: the other half keeps it
        // until a forget names its resolves.
        match view.transaction().and_then(|payload| payload.closes) {
            Some(opened) => self.open.remove(&opened),
            None => self.open.insert(view.seq, record),
        };
        Ok(())
    }

    fn add_to_span(&mut self, seq: Seq, named: Vec<LogPosition>) {
        if (self.spans.last()).is_none_or(|span| span.records >= SPAN_RECORDS) {
            let are_alike = |three: &[Span]| three[0].records == three[2].records;
            while let Some(at) = self.spans.windows(3).position(are_alike) {
                let (later, span) = (self.spans.remove(at + 1), &mut self.spans[at]);
                span.named.extend(later.named.positions());
                (span.last, span.records) = (later.last, span.records + later.records);
            }
            self.spans.push(Span {
                after: seq.prev(),
                last: seq,
                named: Named::default(),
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

/// Returns a record's part in a transaction, if it has one. The error describes a malformed one.
pub(super) fn decode(view: &RecordView<'_>) -> Result<Option<TransactionRecord>, String> {
    let Some(payload) = view.transaction() else {
        return Ok(None);
    };
    // A copy, because a slice would keep its whole segment in memory.
    let record = TransactionRecord::decode(Bytes::copy_from_slice(payload.bytes));
    let malformed = |why| format!("its transaction at seq {} is invalid: {why}", view.seq);
    record.map(Some).map_err(malformed)
}

/// Returns the positions that a restore must include along with `record` (T13).
pub(super) fn named_by(record: &TransactionRecord) -> Vec<LogPosition> {
    match record {
        TransactionRecord::Decision(decision) => decision.parts.iter().map(|part| part.1).collect(),
        TransactionRecord::Resolve {
            verdict: Verdict::Committed { decision, .. },
            ..
        } => vec![*decision],
        TransactionRecord::Forget { resolves, .. } => resolves.clone(),
        TransactionRecord::Prepare(_) | TransactionRecord::Resolve { .. } => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_log_has_few_spans_that_cover_it() {
        let (mut ledger, shard) = (Ledger::default(), ShardId::new(2));
        for seq in (1..=100_000).map(Seq::new) {
            ledger.add_to_span(seq, vec![LogPosition { shard, seq }]);
        }
        assert!(ledger.spans.len() <= 20, "{}", ledger.spans.len());
        let mut end = Seq::ZERO;
        for span in &ledger.spans {
            assert_eq!(span.after, end);
            end = span.last;
            assert!(span.named.positions().eq([LogPosition { shard, seq: end }]));
        }
        assert_eq!(end, Seq::new(100_000));
    }
}
