//! Garbage collection of a shard's expiry index.
//!
//! A write never reads the row that it replaces, so that row's index entry stays behind, stale.
//! Two cursors remove such entries, each with constant work per write:
//!
//! - One follows the head's expiry through the deadlines that have passed.
//! - The other makes a pass over the whole index whenever there have been enough writes to leave
//!   as much garbage as there are live entries. It finds stale entries with distant deadlines, and
//!   those behind a backlog.
//!
//! The collector also drives the handover of index entries after a split to its end.

use catena_proto::ids::{LogTime, ShardId};
use catena_proto::record::Effect;

use super::{Engine, EngineError, ExpiryPosition, ExpirySearch};

/// Garbage weight per live entry at which a pass starts. A put adds 1, so a pass follows two
/// overwrites per entry.
const PASS_WEIGHT_PER_ENTRY: u64 = 2;
/// Garbage weight of a delete: a pass starts before half of the entries have lost their rows.
const DELETE_WEIGHT: u64 = 2 * PASS_WEIGHT_PER_ENTRY;

/// Returns the garbage weight that an applied effect adds. Expirations add none, since the cursor
/// that follows expiry collects their entries.
pub(crate) fn garbage_weight(effect: &Effect) -> u64 {
    if !effect.value.is_gone() {
        1
    } else if effect.is_expiration() {
        0
    } else {
        DELETE_WEIGHT
    }
}

/// The state of the expiry index's garbage collector for one shard. It is kept in memory only, so a
/// new collector starts with a full pass.
#[derive(Clone, Debug)]
pub(crate) struct IndexGc {
    /// The cursor that follows expiry. It rests at the oldest entry that was still live at the last
    /// step.
    expired_to: ExpiryPosition,
    /// The cursor of the pass over the whole index; `None` between passes.
    pass: Option<ExpiryPosition>,
    /// Estimated number of live entries: the count of the last pass, minus the entries that the
    /// expiry cursor has removed since.
    live: u64,
    /// Writes since the last pass began, weighted by [`garbage_weight`].
    garbage: u64,
}

impl Default for IndexGc {
    fn default() -> Self {
        Self {
            expired_to: ExpiryPosition::default(),
            pass: Some(ExpiryPosition::default()),
            live: 0,
            garbage: 0,
        }
    }
}

/// The result of [`IndexGc::step`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Collected {
    /// Stale entries that were removed.
    pub(crate) removed: usize,
    /// True if another step has work to do even without further writes.
    pub(crate) more: bool,
}

impl IndexGc {
    pub(crate) const fn add_garbage(&mut self, garbage: u64) {
        self.garbage = self.garbage.saturating_add(garbage);
    }

    /// Advances each cursor by one bounded search of the index. May wait for the disk.
    pub(crate) fn step(
        &mut self,
        engine: &dyn Engine,
        shard: ShardId,
    ) -> Result<Collected, EngineError> {
        let search = |span, keys_max| {
            let search = ExpirySearch {
                span,
                newest_first: false,
                keys_max,
            };
            engine.search_expiry_index(shard, &search)
        };
        let is_handing_over = engine.continue_handover(shard)?;
        let now = engine.view()?.progress(shard)?.log_time;
        let end = ExpiryPosition::first_at(now.plus_ms(1));
        // A wipe resets log time.
        let start = self.expired_to.clone().min(end.clone());
        let expired = search(start.clone()..end.clone(), 0)?;
        let has_moved = expired
            .rest
            .as_ref()
            .is_some_and(|rest| rest.start != start);
        self.expired_to = expired.rest.map_or(end, |rest| rest.start);
        self.live = self.live.saturating_sub(expired.removed as u64);
        let mut removed = expired.removed;

        if self.pass.is_none() && self.needs_pass() {
            (self.pass, self.live, self.garbage) = (Some(ExpiryPosition::default()), 0, 0);
        }
        if let Some(start) = self.pass.clone() {
            let found = search(
                start..ExpiryPosition::first_at(LogTime::new(u64::MAX)),
                usize::MAX,
            )?;
            self.pass = found.rest.map(|rest| rest.start);
            self.live += found.keys.len() as u64;
            removed += found.removed;
        }
        let more = is_handing_over || has_moved || self.pass.is_some() || self.needs_pass();
        Ok(Collected { removed, more })
    }

    const fn needs_pass(&self) -> bool {
        self.garbage > self.live.saturating_mul(PASS_WEIGHT_PER_ENTRY)
    }
}
