//! The index of expiring rows: searched for the head, and kept short on every member.

use catena_proto::ids::{LogTime, ShardId};

use super::shared::Shared;
use crate::engine::{DueKeys, EngineError};
use crate::replica::{Due, DueRead, Input};

/// Searches for the head and hands it what is found.
pub(crate) fn serve(shared: &Shared, shard: ShardId, read: DueRead) {
    // An engine that cannot be read finds nothing; the head asks again.
    let found = shared.engine.due(shard, read.until, read.keys_max);
    let found = found.unwrap_or_else(|why| {
        tracing::error!(shard = shard.get(), %why, "keys whose time is up cannot be found");
        DueKeys {
            next: Some(LogTime::ZERO),
            ..DueKeys::default()
        }
    });
    let due = Due {
        as_of: found.as_of,
        keys: found.keys,
        next: found.next,
    };
    let input = Input::Due(due);
    shared.tell(shard, input);
}

/// Clears away what overwritten and expired rows left in the index, up to the log time that is applied.
///
/// The head's searches do the same on its own disk; others have no reason to search.
pub(crate) fn tidy(shared: &Shared, shard: ShardId, until: LogTime) -> Result<(), EngineError> {
    /// 16 searches look at 65,536 places: twice what the fastest writer makes in the second between two calls.
    const SEARCHES_MAX: usize = 16;
    /// Until then the head lets them die; what is younger is left to the next call.
    const GRACE_MS: u64 = 2000;
    let until = LogTime::new(until.get().saturating_sub(GRACE_MS));
    for _ in 0..SEARCHES_MAX {
        let found = match shared.engine.due(shard, until, usize::MAX) {
            Err(why @ EngineError::Damaged { .. }) => {
                tracing::warn!(shard = shard.get(), %why, "keys whose time is up cannot be found");
                break;
            }
            found => found?,
        };
        // Rows that still live wait for the head's record, and for nothing here.
        if found.next.is_none_or(|next| next > until) || !found.keys.is_empty() {
            break;
        }
    }
    Ok(())
}
