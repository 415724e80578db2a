//! State transfer: copying a shard's rows to a follower that the log cannot bring up to date (M4).
//!
//! The follower requests chunks one at a time, in key order, and writes each one before it requests
//! the next. The source keeps serving writes, so later chunks hold newer rows. The follower then
//! replays the log from the position of the first chunk, and compares row versions up to
//! `merge_until`. The messages and the public types call a chunk a "page" and a transfer a "scan".

use bytes::Bytes;
use catena_proto::ids::{LinkId, Seq};
use catena_proto::limits;
use catena_proto::message::{PullPage, StatePage};
use catena_proto::time::Mono;

use crate::replica::TransferCursor;
use crate::replica::log::engine_state::EngineState;

/// Ticks of the retry timer after which the request for a chunk is repeated. The source may have to
/// read the chunk from its disk.
const REPEAT_AFTER_TICKS: u32 = 5;

/// The follower's state of a transfer.
#[derive(Clone, Debug)]
pub(in crate::replica) struct Transfer {
    /// The number of the next chunk.
    chunk_no: u64,
    /// The last key received.
    after: Option<Bytes>,
    /// True until the first chunk of a new transfer, which replaces the local log and state.
    awaits_first: bool,
    /// The chunk that the engine is writing, if any.
    writing: Option<Written>,
    requested_at: Mono,
    /// True if the chunks go to a staged copy instead of the engine (F5).
    is_staged: bool,
}

/// The result of checking a chunk.
pub(super) enum Chunk {
    /// The engine must write the chunk, together with `cursor`.
    Accepted {
        cursor: TransferCursor,
        is_first: bool,
    },
    /// The chunk is a duplicate, or too old.
    Ignored,
    /// The chunk does not continue the earlier ones in key order.
    OutOfOrder,
}

/// The position of a chunk in its transfer.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica) enum Written {
    NotLast,
    Last,
}

impl Transfer {
    /// Resumes an interrupted transfer, or starts a new one. The source's log has the records after
    /// `retained_after`.
    pub(in crate::replica) fn new(now: Mono, state: &EngineState, retained_after: Seq) -> Self {
        // M4: the earlier chunks become current only by a replay of the log from the first one's
        // position. They are useless if the source has trimmed those records.
        let is_resumable = !state.is_invalid() && retained_after <= state.applied();
        Self::at(now, state.progress().scan.as_ref().filter(|_| is_resumable))
    }

    /// Resumes a staged transfer at `cursor`, or starts a new one.
    pub(in crate::replica) fn staged(now: Mono, cursor: Option<&TransferCursor>) -> Self {
        Self {
            is_staged: true,
            ..Self::at(now, cursor)
        }
    }

    fn at(now: Mono, cursor: Option<&TransferCursor>) -> Self {
        Self {
            chunk_no: cursor.map_or(0, |cursor| cursor.page_no),
            after: cursor.and_then(|cursor| cursor.after.clone()),
            awaits_first: cursor.is_none(),
            writing: None,
            requested_at: now,
            is_staged: false,
        }
    }

    pub(super) const fn is_staged(&self) -> bool {
        self.is_staged
    }

    /// Returns the request for the next chunk, and counts it as sent.
    pub(super) fn request(&mut self, now: Mono, link: LinkId) -> PullPage {
        self.requested_at = now;
        PullPage {
            link,
            page_no: self.chunk_no,
            after: self.after.clone(),
            // The form of the rows is up to the driver, which knows the engine.
            accepts_packed: false,
        }
    }

    /// Returns true if the last request has had no response for too long.
    pub(super) fn is_overdue(&self, now: Mono) -> bool {
        self.writing.is_none()
            && now.since(self.requested_at) >= REPEAT_AFTER_TICKS * limits::RETRY_INTERVAL
    }

    /// Checks a chunk, and moves past it if it is the next one. The local state is at `applied`.
    pub(super) fn on_chunk(&mut self, chunk: &StatePage, applied: Seq) -> Chunk {
        // A restarted source may be behind the position that this transfer resumes from. Its chunk
        // would restore overwritten rows, so the request is repeated until it has caught up.
        let is_behind = !self.awaits_first && !self.is_staged && chunk.applied < applied;
        if self.writing.is_some() || chunk.page_no != self.chunk_no || is_behind {
            return Chunk::Ignored;
        }
        let keys = self
            .after
            .iter()
            .chain(chunk.rows.iter().map(|row| &row.key))
            .chain(chunk.packed.iter().map(|rows| &rows.first_key));
        // An empty chunk leaves the cursor where it is, so the transfer would never end.
        if !keys.is_sorted_by(|key, next| key < next) || (last_key(chunk).is_none() && !chunk.last)
        {
            return Chunk::OutOfOrder;
        }
        if let Some(key) = last_key(chunk) {
            self.after = Some(key.clone());
        }
        self.chunk_no += 1;
        self.writing = Some(if chunk.last {
            Written::Last
        } else {
            Written::NotLast
        });
        Chunk::Accepted {
            cursor: TransferCursor {
                after: self.after.clone(),
                page_no: self.chunk_no,
            },
            is_first: std::mem::take(&mut self.awaits_first),
        }
    }

    /// Records that the engine has written a chunk. Returns `None` if this transfer did not wait
    /// for it.
    pub(super) fn on_written(&mut self, chunk_no: u64) -> Option<Written> {
        if self.chunk_no == chunk_no + 1 {
            self.writing.take()
        } else {
            None
        }
    }
}

pub(in crate::replica) fn last_key(chunk: &StatePage) -> Option<&Bytes> {
    let packed = chunk.packed.as_ref().map(|rows| &rows.last_key);
    packed.or(chunk.rows.last().map(|row| &row.key))
}

/// Returns the size of a chunk's rows without compression, in bytes.
pub(crate) fn row_bytes(chunk: &StatePage) -> usize {
    let rows = chunk.rows.iter().map(|row| row.key.len() + row.value.len());
    rows.chain(chunk.packed.iter().map(|rows| rows.plain_bytes as usize))
        .sum()
}
