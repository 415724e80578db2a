//! Readers at single nodes. Each key of an answer is a read of its own in the history, also those of a scan.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_chainnode::sim::{ReadResponse, World};
use catena_proto::ids::{Seq, ShardId};

use crate::check::history::History;
use crate::check::operation::{self, Op, Outcome, Process};

/// Processes from this number on are readers.
const FIRST_READER: u64 = 1_000;

/// Where somebody reads: a node's replica of a shard.
type Place = (ShardId, u64);

/// Reads between their halves.
#[derive(Debug, Default)]
pub(in crate::sim) struct Readers {
    open: BTreeMap<Place, Vec<(Bytes, Process)>>,
    made: u64,
    /// Answers that left.
    pub(in crate::sim) answered: u64,
}

/// Whether `what`, a key or `from..to`, names this key.
fn names(what: &str, key: &[u8]) -> bool {
    match what.split_once("..") {
        None => key == what.as_bytes(),
        Some((start, end)) => key >= start.as_bytes() && (end.is_empty() || key < end.as_bytes()),
    }
}

impl Readers {
    /// A node has admitted a read; nothing happened since it was asked.
    pub(in crate::sim) fn begin(&mut self, at: Place, what: &str, history: &mut History) {
        self.end(at, None, history);
        // What nobody ever asked to write is not looked for.
        let known: BTreeSet<Bytes> = history.operations().iter().map(|o| o.key.clone()).collect();
        let mut keys: Vec<Bytes> = known.into_iter().filter(|k| names(what, k)).collect();
        if keys.is_empty() && !what.contains("..") {
            keys.push(Bytes::copy_from_slice(what.as_bytes()));
        }
        let mut reads = Vec::new();
        for key in keys {
            self.made += 1;
            let reader = Process::new(FIRST_READER + self.made);
            let invoked = history.invoke(reader, key.clone(), Op::Get, None);
            debug_assert!(invoked.is_ok(), "{invoked:?}");
            reads.push((key, reader));
        }
        self.open.insert(at, reads);
    }

    /// The answer left, or was thrown away: then nobody saw anything.
    pub(in crate::sim) fn end(
        &mut self,
        at: Place,
        answer: Option<&ReadResponse>,
        history: &mut History,
    ) {
        self.answered += u64::from(answer.is_some());
        for (key, reader) in self.open.remove(&at).unwrap_or_default() {
            let found = match answer {
                Some(ReadResponse::Row { row, .. }) => Some(row.clone()),
                Some(ReadResponse::Page { range, rows }) if range.contains(&key) => {
                    let row = rows.iter().find(|(k, _)| *k == key);
                    Some(row.map(|(_, row)| (row.value.clone(), row.version)))
                }
                _ => None,
            };
            let outcome = found.map_or(Outcome::Failed, read);
            let done = history.complete(reader, outcome, None);
            debug_assert!(done.is_ok(), "{done:?}");
        }
    }

    /// Reads whose process died are answered by nobody.
    pub(in crate::sim) fn settle(&mut self, world: &World, history: &mut History) {
        let open: Vec<Place> = self.open.keys().copied().collect();
        for (shard, n) in open {
            if !world.shards_with_pending_read(n).contains(&shard) {
                self.end((shard, n), None, history);
            }
        }
    }
}

fn read(row: Option<(Bytes, Seq)>) -> Outcome {
    let version = row.as_ref().map(|(_, version)| *version);
    let value = row.map(|(value, _)| value);
    Outcome::Ok(operation::Response::Read { value, version })
}
