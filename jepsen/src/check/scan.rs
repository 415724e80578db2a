//! Scans in a history: what was asked for, and the pages that came.
//!
//! Each page is read at one moment between the scan's call and its end. So each
//! row is a read of its key, and so is each key of the range that is not there:
//! [`as_reads`] turns them into such reads, and the search for linearizations
//! looks at them like at any other. That every row of a page comes from *the
//! same* moment is another property, with a checker of its own ([`super::page`]).

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_proto::ids::Seq;

use super::history::History;
use super::operation::{EventIndex, Op, Operation, Outcome, Process, Response};

#[doc(hidden)]
pub use crate::compat::check_scan::*;

/// Most reads that scans are turned into; what is beyond is counted as not checked. About 500 MB.
const READS_MAX: usize = 4_000_000;

/// What a scan asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scan {
    /// First key.
    pub from: Bytes,
    /// First key beyond; `None` is the end of the key space.
    pub to: Option<Bytes>,
    /// Most rows.
    pub limit: Option<u64>,
    /// From the last key to the first.
    pub reverse: bool,
}

/// A key that was there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: Bytes,
    /// Its value.
    pub value: Bytes,
    /// Its version, if the history says so.
    pub version: Option<Seq>,
}

/// A scan that was answered whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompletedScan {
    /// Who asked.
    pub process: Process,
    /// What for.
    pub scan: Scan,
    /// When it was called.
    pub call: EventIndex,
    /// When the last page had come.
    pub end: EventIndex,
    /// The pages, in the order in which they came. A page lies in one shard.
    pub pages: Vec<Vec<Row>>,
}

impl CompletedScan {
    /// Whether the scan says something of `key`: it is in the range, and not behind the last row that fitted the limit.
    fn covers(&self, key: &Bytes) -> bool {
        let is_in_range = *key >= self.scan.from && self.scan.to.as_ref().is_none_or(|to| key < to);
        let rows: usize = self.pages.iter().map(Vec::len).sum();
        let is_cut = self.scan.limit.is_some_and(|limit| rows as u64 >= limit);
        let last = self.pages.iter().flatten().last();
        let is_reached = match last.filter(|_| is_cut) {
            Some(last) if self.scan.reverse => *key >= last.key,
            Some(last) => *key <= last.key,
            None => !is_cut,
        };
        is_in_range && is_reached
    }
}

/// The reads of single keys that the scans of a history contain, and how many scans are left out for want of room.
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
