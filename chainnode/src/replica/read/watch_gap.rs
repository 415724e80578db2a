//! A watch of one key, from a version whose successors have left the log.
//!
//! A key that is rarely written keeps its version long after the log has been trimmed, or replaced
//! by a state transfer. Every change gives the key another version or removes it, so a row that
//! still has the watch's position as its version proves that the missing records have no change.
//! Nothing else does: a range can lose keys, and a restored row is older than its record (V2).

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::Seq;
use catena_proto::watch::WatchPosition;

use crate::replica::{Mutant, Replica};

/// The records that a watch of one key cannot read.
#[derive(Clone, Debug)]
pub(crate) struct WatchGap {
    /// The watched key. Read its committed row *after* creating this value.
    pub(crate) key: Bytes,
    after: Seq,
    /// The commit point before that read.
    end: WatchPosition,
    ignores_version: bool,
}

impl WatchGap {
    /// Returns the gap of a watch at `at`, if `range` is one key of the replica's shard.
    pub(crate) fn of(replica: &Replica, range: &KeyRange, at: WatchPosition) -> Option<Self> {
        let chain = replica.chain()?;
        let is_provable = range.end == Some(key_after(&range.start))
            && chain.range.contains(&range.start)
            && at.recovered.is_none_or(|epoch| epoch == chain.recovered)
            && at.seq < replica.disclosed();
        is_provable.then(|| Self {
            key: range.start.clone(),
            after: at.seq,
            end: WatchPosition {
                shard: at.shard,
                seq: replica.disclosed(),
                recovered: Some(chain.recovered),
            },
            ignores_version: replica.has_mutant(Mutant::WatchSkipsChangedKey),
        })
    }

    /// Returns the position after the gap, if a row with this version shows that it has no change.
    pub(crate) fn skip(&self, version: Option<Seq>) -> Option<WatchPosition> {
        (version == Some(self.after) || self.ignores_version).then_some(self.end)
    }
}
