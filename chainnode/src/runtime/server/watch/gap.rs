//! The read that lets a watch of one key pass records which the log no longer has.

use std::sync::Arc;

use catena_proto::call::StaleBound;
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::watch::WatchPosition;
use catena_shares::Party;

use crate::replica::{WatchEnd, WatchGap};
use crate::runtime::base::clock;
use crate::runtime::base::limits::TIMEOUT_DEFAULT;
use crate::runtime::server::unary::kv::KvService;
use crate::runtime::state::topology::Shard;

impl KvService {
    /// Returns the position at which a watch at `at` continues in spite of `end`, if its key has
    /// provably not changed in between.
    pub(super) async fn skip_gap(
        &self,
        party: Party,
        shard: &Arc<Shard>,
        range: &KeyRange,
        at: Option<WatchPosition>,
        end: &WatchEnd,
    ) -> Result<Option<WatchPosition>, Refusal> {
        let at = at.filter(|_| {
            matches!(
                end,
                WatchEnd::Compacted { .. } | WatchEnd::BeforeMerge { .. }
            )
        });
        let Some(gap) = at.and_then(|at| WatchGap::of(&shard.replica.read(), range, at)) else {
            return Ok(None);
        };
        let (bound, deadline) = (StaleBound::default(), clock::now().plus(TIMEOUT_DEFAULT));
        let reads = &self.ctx.reads;
        let read = reads.wait_and_get_stale(party, shard, &gap.key, bound, deadline);
        match Box::pin(read).await {
            Ok((row, _)) => Ok(gap.skip(row.map(|row| row.version))),
            // A watch has no deadline, and another member may be faster.
            Err(late) if late.reason == Reason::Deadline => {
                Err(Refusal::new(Reason::NotReady, late.message))
            }
            Err(refusal) => Err(refusal),
        }
    }
}
