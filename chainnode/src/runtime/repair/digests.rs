//! This node's copies, as its fellows and its own search for damage look at them.

use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Seq, ShardId};
use catena_proto::limits;
use catena_proto::repair::{CompareCall, Comparison, FetchRowCall, FetchedRow, ReplicaRef};

use super::RepairContext;
use crate::engine::{self, EngineError, PageLimit, RowDigests, View};

/// What the search looks at at once.
pub(crate) const STRETCH: PageLimit = PageLimit {
    rows: limits::SCAN_PAGE_ROWS_MAX,
    bytes: limits::SCAN_PAGE_BYTES_MAX,
};
/// A fellow may hold more in the same range for a moment, since it is at another position.
const COMPARED_MAX: PageLimit = PageLimit {
    rows: 2 * STRETCH.rows,
    bytes: 2 * STRETCH.bytes,
};

/// Why a copy is not looked at.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    /// It is none now: another epoch, a replica that is not synced, a state that has not come far enough.
    #[error("{0}")]
    NotNow(&'static str),
    /// The engine's own words.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl CopyError {
    pub(crate) fn refusal(&self) -> Refusal {
        Refusal::new(Reason::NotReady, format!("{self}; ask another member"))
    }
}

/// The chain that a shard's replica is a whole copy for (S1), if it is one.
pub(crate) fn chain_of(ctx: &RepairContext, shard: ShardId) -> Option<ChainConfig> {
    let held = ctx.topology.shard(shard)?;
    let replica = held.replica.read();
    replica.synced_chain().cloned()
}

/// Looks at a copy at one moment; says at which position. Blocks on the disk.
pub(crate) fn look<T>(
    ctx: &RepairContext,
    of: ReplicaRef,
    read: impl FnOnce(&dyn View) -> Result<T, EngineError>,
) -> Result<(Seq, T), CopyError> {
    let is_copy = || chain_of(ctx, of.shard).is_some_and(|chain| chain.epoch == of.epoch);
    let view = ctx.storage.engine.view()?;
    let progress = view.progress(of.shard)?;
    if progress.scan.is_some() || progress.merge_until > progress.applied {
        return Err(CopyError::NotNow("the copy is not settled yet"));
    }
    if progress.applied < of.as_of {
        return Err(CopyError::NotNow("the state has not come so far"));
    }
    let found = read(&*view)?;
    drop(view);
    // Afterwards: whoever is a copy of this epoch now was one when the view was taken.
    if !is_copy() {
        return Err(CopyError::NotNow("this is no whole copy of that epoch"));
    }
    Ok((progress.applied, found))
}

/// The prints of a range, at one moment.
pub(crate) fn prints(
    ctx: &RepairContext,
    of: ReplicaRef,
    range: &KeyRange,
) -> Result<(Seq, RowDigests), CopyError> {
    look(ctx, of, |view| view.prints(range, STRETCH))
}

/// Answers a fellow that compares.
pub(crate) fn compare(
    ctx: &RepairContext,
    call: &CompareCall,
) -> Result<(Comparison, usize), CopyError> {
    let (applied, prints) = look(ctx, call.of, |view| view.prints(&call.range, COMPARED_MAX))?;
    if prints.more {
        return Err(CopyError::NotNow("there is far more in that range here"));
    }
    let is_same = engine::digest(&prints.rows) == call.digest;
    let rows = (!is_same).then_some(prints.rows);
    let compared = Comparison {
        applied,
        rows,
        vouches: ctx.corruption.is_nothing_open(),
    };
    Ok((compared, prints.bytes))
}

/// Answers a fellow whose row is damaged.
pub(crate) fn fetch(ctx: &RepairContext, call: &FetchRowCall) -> Result<FetchedRow, CopyError> {
    let (applied, row) = look(ctx, call.of, |view| view.get(&call.key))?;
    let row = row.map(|row| row.with_key(call.key.clone()));
    Ok(FetchedRow { applied, row })
}
