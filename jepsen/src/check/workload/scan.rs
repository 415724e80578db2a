//! Scans in a history, and their conversion to single-key reads.
//!
//! Each page is read at one instant between the scan's invocation and its completion. Every row is
//! therefore a read of its key, and so is every key in the range that is missing. [`as_reads`]
//! creates these reads for the linearizability search. [`super::page`] checks that all rows of a
//! page come from *the same* instant.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::ids::Seq;

use crate::check::history::History;
use crate::check::operation::{EventIndex, Op, Operation, Outcome, Process, Response};

/// The maximum number of single-key reads that are created from scans, about 500 MB. Further scans
/// are counted as not checked.
const READS_MAX: usize = 4_000_000;

/// The parameters of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// The inclusive start of the range.
    pub from: Bytes,
    /// The exclusive end of the range; `None` is the end of the key space.
    pub to: Option<Bytes>,
    /// The maximum number of rows to return; `None` is unlimited.
    pub limit: Option<u64>,
    /// True for descending key order.
    pub reverse: bool,
}

/// A row that a scan returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The row's key.
    pub key: Bytes,
    /// The value that the scan returned for the key.
    pub value: Bytes,
    /// The version of the value, if the history records it.
    pub version: Option<Seq>,
}

/// A scan that returned all its pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletedScan {
    /// The client that issued the scan.
    pub process: Process,
    /// The parameters of the scan.
    pub scan: Scan,
    /// The position of the invocation in the history's order of events.
    pub call: EventIndex,
    /// The position of the completion, after the last page, in the history's order of events.
    pub end: EventIndex,
    /// The pages in order of arrival. A page never spans shards.
    pub pages: Vec<Vec<Row>>,
}

impl CompletedScan {
    /// Returns true if the scan observed `key`: it is in the range, and not beyond the row at which
    /// the limit was reached.
    fn covers(&self, key: &Bytes) -> bool {
        let is_in_range = *key >= self.scan.from && self.scan.to.as_ref().is_none_or(|to| key < to);
        let rows: usize = self.pages.iter().map(Vec::len).sum();
        let is_truncated = self.scan.limit.is_some_and(|limit| rows as u64 >= limit);
        let last = self.pages.iter().flatten().last();
        let is_reached = match last.filter(|_| is_truncated) {
            Some(last) if self.scan.reverse => *key >= last.key,
            Some(last) => *key <= last.key,
            None => !is_truncated,
        };
        is_in_range && is_reached
    }
}

/// Converts the scans of a history to single-key reads. Also returns the number of scans that were
/// skipped to limit memory.
#[must_use]
pub fn as_reads(history: &History) -> (Vec<Operation>, u64) {
    let rows = history
        .scans()
        .iter()
        .flat_map(|scan| &scan.pages)
        .flatten();
    let written = history.operations().iter().map(|operation| &operation.key);
    let keys: BTreeSet<&Bytes> = rows.map(|row| &row.key).chain(written).collect();
    let (mut reads, mut left_out) = (Vec::new(), 0);
    for scanned in history.scans() {
        if reads.len() >= READS_MAX {
            left_out += 1;
            continue;
        }
        let mut rows: Vec<&Row> = scanned.pages.iter().flatten().collect();
        rows.sort_unstable_by_key(|row| &row.key);
        for key in keys.range::<Bytes, _>(&scanned.scan.from..) {
            if scanned.scan.to.as_ref().is_some_and(|to| *key >= to) {
                break;
            }
            if !scanned.covers(key) {
                continue;
            }
            let row = rows
                .binary_search_by_key(key, |row| &row.key)
                .ok()
                .map(|at| rows[at]);
            reads.push(Operation {
                process: scanned.process,
                key: (*key).clone(),
                op: Op::Get,
                call: scanned.call,
                end: Some(scanned.end),
                outcome: Outcome::Ok(Response::Read {
                    value: row.map(|row| row.value.clone()),
                    version: row.and_then(|row| row.version),
                }),
                call_time_ns: None,
                end_time_ns: None,
            });
        }
    }
    (reads, left_out)
}
