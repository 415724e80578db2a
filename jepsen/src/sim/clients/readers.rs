//! Readers at individual nodes. Each key of a response, including each key of a scan, is recorded
//! as a separate read in the history.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use catena_chainnode::sim::{ReadResponse, World};
use catena_proto::ids::{Seq, ShardId};

use crate::check::history::History;
use crate::check::operation::{self, Op, Outcome, Process};

/// The first process id for readers.
const FIRST_READER: u64 = 1_000;

/// A replica: its shard and its node.
type ReplicaId = (ShardId, u64);

/// Reads that a node has admitted and not yet responded to.
#[derive(Debug, Default)]
pub(in crate::sim) struct Readers {
    open: BTreeMap<ReplicaId, Vec<(Bytes, Process)>>,
    made: u64,
    /// The number of reads that returned a result.
    pub(in crate::sim) responses: u64,
}

/// Returns true if `what`, a key or a range `from..to`, includes `key`.
fn includes(what: &str, key: &[u8]) -> bool {
    match what.split_once("..") {
        None => key == what.as_bytes(),
        Some((start, end)) => key >= start.as_bytes() && (end.is_empty() || key < end.as_bytes()),
    }
}

impl Readers {
    /// Records the invocation of a read that a node has just admitted.
    pub(in crate::sim) fn begin(&mut self, at: ReplicaId, what: &str, history: &mut History) {
        self.end(at, None, history);
        // A scan is checked only for the keys that occur in the history.
        let known: BTreeSet<Bytes> = history.operations().iter().map(|o| o.key.clone()).collect();
        let mut keys: Vec<Bytes> = known.into_iter().filter(|k| includes(what, k)).collect();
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

    /// Completes the replica's open read. Without a response the read is recorded as failed.
    pub(in crate::sim) fn end(
        &mut self,
        at: ReplicaId,
        response: Option<&ReadResponse>,
        history: &mut History,
    ) {
        self.responses += u64::from(response.is_some());
        for (key, reader) in self.open.remove(&at).unwrap_or_default() {
            let found = match response {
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

    /// Fails the reads whose node has crashed.
    pub(in crate::sim) fn settle(&mut self, world: &World, history: &mut History) {
        let open: Vec<ReplicaId> = self.open.keys().copied().collect();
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
