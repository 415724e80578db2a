//! This node's copies, as its fellows and its own search for damage look at them.

use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Seq, ShardId};
use catena_proto::limits;
use catena_proto::repair::{CompareCall, Comparison, FetchRowCall, FetchedRow, ReplicaRef};

use super::RepairContext;
use crate::engine::{self, EngineError, PageLimit, RowDigests, View};

/// What the search looks at at once.
pub(crate) const RANGE_LIMIT: PageLimit = PageLimit {
    rows: limits::SCAN_PAGE_ROWS_MAX,
    bytes: limits::SCAN_PAGE_BYTES_MAX,
};
/// A fellow may hold more in the same range for a moment, since it is at another position.
const COMPARED_MAX: PageLimit = PageLimit {
    rows: 2 * RANGE_LIMIT.rows,
    bytes: 2 * RANGE_LIMIT.bytes,
};

/// Why a copy is not looked at.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DigestError {
    /// It is none now: another epoch, a replica that is not synced, a state that has not come far enough.
    #[error("{0}")]
    Unavailable(&'static str),
    /// The engine's own words.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl DigestError {
    pub(crate) fn refusal(&self) -> Refusal {
        Refusal::new(Reason::NotReady, format!("{self}; ask another member"))
    }
}

/// The chain that a shard's replica is a whole copy for (S1), if it is one.
pub(crate) fn synced_chain(ctx: &RepairContext, shard: ShardId) -> Option<ChainConfig> {
    let handle = ctx.topology.shard(shard)?;
    let replica = handle.replica.read();
    replica.synced_chain().cloned()
}

/// Looks at a copy at one moment; says at which position. Blocks on the disk.
pub(crate) fn with_view<T>(
    ctx: &RepairContext,
    of: ReplicaRef,
    read: impl FnOnce(&dyn View) -> Result<T, EngineError>,
) -> Result<(Seq, T), DigestError> {
    let is_synced = || synced_chain(ctx, of.shard).is_some_and(|chain| chain.epoch == of.epoch);
    let view = ctx.storage.engine.view()?;
    let progress = view.progress(of.shard)?;
    if progress.scan.is_some() || progress.merge_until > progress.applied {
        return Err(DigestError::Unavailable("the copy is not settled yet"));
    }
    if progress.applied < of.as_of {
        return Err(DigestError::Unavailable("the state has not come so far"));
    }
    let found = read(&*view)?;
    drop(view);
    // Afterwards: whoever is a copy of this epoch now was one when the view was taken.
    if !is_synced() {
        return Err(DigestError::Unavailable(
            "this is no whole copy of that epoch",
        ));
    }
    Ok((progress.applied, found))
}

/// The prints of a range, at one moment.
pub(crate) fn row_digests(
    ctx: &RepairContext,
    of: ReplicaRef,
    range: &KeyRange,
) -> Result<(Seq, RowDigests), DigestError> {
    with_view(ctx, of, |view| view.prints(range, RANGE_LIMIT))
}

/// Answers a fellow that compares.
pub(crate) fn compare(
    ctx: &RepairContext,
    call: &CompareCall,
) -> Result<(Comparison, usize), DigestError> {
    let (applied, digests) =
        with_view(ctx, call.of, |view| view.prints(&call.range, COMPARED_MAX))?;
    if digests.more {
        return Err(DigestError::Unavailable(
            "there is far more in that range here",
        ));
    }
    let is_same = engine::digest(&digests.rows) == call.digest;
    let rows = (!is_same).then_some(digests.rows);
    let compared = Comparison {
        applied,
        rows,
        vouches: ctx.corruption.is_empty(),
    };
    Ok((compared, digests.bytes))
}

/// Answers a fellow whose row is damaged.
pub(crate) fn fetch(ctx: &RepairContext, call: &FetchRowCall) -> Result<FetchedRow, DigestError> {
    let (applied, row) = with_view(ctx, call.of, |view| view.get(&call.key))?;
    let row = row.map(|row| row.with_key(call.key.clone()));
    Ok(FetchedRow { applied, row })
}
