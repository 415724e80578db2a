//! The sending side of a state transfer (rule M4): reads chunks of the engine's state for a
//! follower that the log cannot catch up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::limits;
use catena_proto::message::{SessionState, SlotState, StatePage};
use catena_proto::record::ORIGIN_NONE;
use parking_lot::Mutex;

use crate::engine::{EngineError, Page, PageLimit, StoredSession, View};
use crate::replica::{ChunkRead, Input, row_bytes};
use crate::runtime::state::work::DriverInbox;
use crate::runtime::storage::corruption::CorruptRows;
use crate::runtime::storage::read_pool::Lane;
use crate::runtime::storage::throttle::RepairThrottle;
use crate::runtime::storage::{Storage, measure};

/// Chunks measured for each chunk sent, until the total size of the transfer is known.
const CHUNKS_MEASURED_PER_CHUNK: usize = 8;
/// Number of rows in a chunk from which the size of the transfer is estimated instead. Counting
/// small rows costs about as much CPU time as sending them, which a busy source takes from writes.
/// Counting packed rows would cost far more.
const ESTIMATE_FROM_ROWS: usize = 1000;

/// The sending side of state transfers.
pub(crate) struct TransferSender {
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) throttle: Arc<RepairThrottle>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) transfers: Transfers,
}

/// The id of a chunk: shard, follower, link and chunk number.
type ChunkId = (ShardId, NodeId, u64, u64);

/// A guard that marks a chunk as in flight.
struct InFlightChunk<'a> {
    transfers: &'a Transfers,
    id: ChunkId,
}

impl Drop for InFlightChunk<'_> {
    fn drop(&mut self) {
        self.transfers.chunks.lock().remove(&self.id);
    }
}

/// The measured size of a shard's state in bytes.
#[derive(Clone, Debug)]
enum StateSize {
    Complete(u64),
    /// An unfinished measurement: `bytes` have been counted, and the range `rest` is still to be
    /// scanned.
    Partial {
        bytes: u64,
        rest: KeyRange,
    },
}

impl StateSize {
    /// Returns the size, or 0 while the measurement is incomplete.
    const fn known(&self) -> u64 {
        match self {
            Self::Complete(bytes) => *bytes,
            Self::Partial { .. } => 0,
        }
    }
}

/// Bookkeeping of the outgoing state transfers.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    /// The chunks that are being read.
    chunks: Mutex<BTreeSet<ChunkId>>,
    sizes: Mutex<BTreeMap<ShardId, StateSize>>,
}

impl Transfers {
    /// Marks a chunk as in flight. Returns `None` if it already is.
    fn begin_chunk(&self, shard: ShardId, read: &ChunkRead) -> Option<InFlightChunk<'_>> {
        let id = (shard, read.to, read.link.no, read.page_no);
        let is_new = self.chunks.lock().insert(id);
        // A guard that is created and dropped would end the mark of the chunk in flight.
        is_new.then(|| InFlightChunk {
            transfers: self,
            id,
        })
    }

    fn size(&self, shard: ShardId) -> Option<StateSize> {
        self.sizes.lock().get(&shard).cloned()
    }

    fn set_size(&self, shard: ShardId, size: StateSize) {
        self.sizes.lock().insert(shard, size);
    }

    /// Drops the measured size of a deleted replica.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.sizes.lock().remove(&shard);
    }
}

/// Waits for the throttle, reads one chunk from a single engine view, and passes it to the replica.
pub(crate) async fn serve(
    sender: Arc<TransferSender>,
    shard: ShardId,
    range: KeyRange,
    read: ChunkRead,
) {
    // A waiting follower repeats its request. The chunk in flight serves the repetition too.
    let Some(_in_flight) = sender.transfers.begin_chunk(shard, &read) else {
        return;
    };
    sender.throttle.wait_for_budget().await;
    let (reader, request) = (Arc::clone(&sender), read.clone());
    let page = move || read_chunk(&reader, shard, &range, &request);
    match sender
        .storage
        .read_pool
        .run_background(Lane::Repair, page)
        .await
    {
        Ok(Ok(page)) => {
            sender.throttle.charge_transfer(shard, row_bytes(&page));
            let input = Input::PageRead {
                to: read.to,
                page: Box::new(page),
            };
            sender.inbox.send_input(shard, input);
        }
        Ok(Err(why)) => {
            // The follower repeats its request, and the row is repaired meanwhile.
            tracing::error!(shard = shard.get(), %why, "cannot read a state transfer chunk");
            sender.corruption.suspect(&why);
        }
        Err(why) => {
            tracing::error!(shard = shard.get(), %why, "the read of a state transfer chunk did not run")
        }
    }
}

/// Advances the measurement of a shard's size. Returns the approximate bytes, or 0 while unknown.
fn size(
    sender: &TransferSender,
    shard: ShardId,
    range: &KeyRange,
    is_first: bool,
    is_estimated: bool,
) -> u64 {
    // A size from an earlier transfer may be outdated.
    let counted = sender.transfers.size(shard).filter(|_| !is_first);
    let (before, rest) = match counted {
        Some(StateSize::Complete(bytes)) => return bytes,
        Some(StateSize::Partial { bytes, rest }) if rest.end == range.end => (bytes, rest),
        _ => (0, range.clone()),
    };
    if is_estimated {
        let bytes = before + sender.storage.engine.estimate_size(&rest).bytes;
        sender.transfers.set_size(shard, StateSize::Complete(bytes));
        return bytes;
    }
    let mut chunks = 1..CHUNKS_MEASURED_PER_CHUNK;
    // Reading the chunk itself reports any corruption.
    let Ok((bytes, rest)) = measure::measure(&sender.storage, rest, || chunks.next().is_some())
    else {
        return 0;
    };
    let bytes = before + bytes;
    let size = rest.map_or(StateSize::Complete(bytes), |rest| StateSize::Partial {
        bytes,
        rest,
    });
    let known = size.known();
    sender.transfers.set_size(shard, size);
    known
}

fn read_chunk(
    sender: &TransferSender,
    shard: ShardId,
    range: &KeyRange,
    read: &ChunkRead,
) -> Result<StatePage, EngineError> {
    let view = sender.storage.engine.view()?;
    let progress = view.progress(shard)?;
    let start = read
        .after
        .as_ref()
        .map_or_else(|| range.start.clone(), |key| key_after(key));
    let rest = KeyRange {
        start,
        end: range.end.clone(),
    };
    let limit = PageLimit {
        rows: limits::SCAN_PAGE_ROWS_MAX,
        bytes: limits::SCAN_PAGE_BYTES_MAX,
    };
    let packed = (read.accepts_packed && read.page_no > 0)
        .then(|| view.pack(&rest, sender.throttle.chunk_bytes_max()));
    let (packed, page) = match packed.transpose()?.flatten() {
        Some((packed, more)) => (
            Some(Box::new(packed)),
            Page {
                rows: Vec::new(),
                more,
            },
        ),
        None => (None, view.page(&rest, limit, false)?),
    };
    let (sessions, transactions, dependencies) = if read.page_no == 0 {
        let (open, named) = (view.transactions(shard)?, view.dependencies(shard)?);
        (read_sessions(&*view, shard)?, open, named)
    } else {
        Default::default()
    };
    drop(view);
    let is_estimated = packed.is_some() || page.rows.len() >= ESTIMATE_FROM_ROWS;
    let state_bytes = size(sender, shard, range, read.page_no == 0, is_estimated);
    Ok(StatePage {
        link: read.link,
        page_no: read.page_no,
        applied: progress.applied,
        applied_origin: progress.applied_origin.unwrap_or(ORIGIN_NONE),
        log_time: progress.log_time,
        rows: page
            .rows
            .into_iter()
            .map(|(key, row)| row.with_key(key))
            .collect(),
        packed,
        last: !page.more,
        sessions,
        transactions,
        dependencies,
        state_bytes,
    })
}

/// Reads a shard's sessions and their owners, in the form that replicas exchange.
pub(crate) fn read_sessions(
    view: &dyn View,
    shard: ShardId,
) -> Result<Vec<SessionState>, EngineError> {
    let owners = view.session_owners(shard)?;
    let state = |stored: StoredSession| SessionState {
        owner: owners.get(&stored.session).copied(),
        session: stored.session,
        used: stored.used,
        slots: stored
            .slots
            .into_iter()
            .map(|s| SlotState {
                slot: s.slot,
                no: s.no,
                seq: s.seq,
                outcome: s.outcome,
            })
            .collect(),
    };
    Ok(view.sessions(shard)?.into_iter().map(state).collect())
}
