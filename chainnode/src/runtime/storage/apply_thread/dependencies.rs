//! Keeps a replica's dependencies (T13) from growing with the number of merges.
//!
//! A restore must reach the positions that a copy depends on. Once the config has forgotten a
//! retired shard, a restore refuses to end within that shard's log, so no dependency has to prevent
//! that.

use catena_backup::is_forgotten;
use catena_proto::ids::{Seq, ShardId};

use super::ApplyThread;
use crate::engine::{EngineError, SessionRowChange};

/// One batch in this many looks for expired dependencies, which reads all of them.
const BATCHES_PER_SEARCH: u64 = 64;

/// Returns true for the batches that search. The position is mixed, because batches of equal size
/// could otherwise miss every multiple.
const fn is_due(applied: Seq) -> bool {
    applied.get().wrapping_mul(0x9e37_79b9_7f4a_7c15) <= u64::MAX / BATCHES_PER_SEARCH
}

impl ApplyThread {
    /// Returns the removals for the batch of `shard` that ends at `applied`.
    pub(super) fn expired_dependencies(
        &self,
        shard: ShardId,
        applied: Seq,
    ) -> Result<Vec<SessionRowChange>, EngineError> {
        let config = is_due(applied).then(|| self.topology.config());
        let Some(config) = config.filter(|config| !config.retired.is_empty()) else {
            return Ok(Vec::new());
        };
        let is_forgotten = is_forgotten(&config);
        // Those who need the dependencies report their corruption.
        let held = self.storage.engine.view()?.dependencies(shard);
        let named = held.into_iter().flatten().map(|position| position.shard);
        let expired = named.filter(|named| is_forgotten(*named));
        Ok(expired.map(SessionRowChange::DependencyExpired).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_of_any_size_search_now_and_then() {
        for size in [1, 2, 64, 1000, 4096] {
            let due = (0..6400).filter(|no| is_due(Seq::new(1 + no * size)));
            assert!((50..200).contains(&due.count()), "{size}");
        }
    }
}
