//! The facts about a head that its coordinator and its queue read, and cannot change.

use catena_proto::ids::{Origin, ShardId};
use catena_proto::level::Level;
use catena_proto::rng::mix;

use crate::replica::mutant::ActiveMutant;

/// One process as the head of one shard in one epoch, with the limits that apply in this step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Term {
    pub(super) shard: ShardId,
    pub(super) origin: Origin,
    pub(super) level: Level,
    /// Memory for the requests that wait, in bytes.
    pub(super) pending_bytes_max: usize,
    pub(super) mutant: ActiveMutant,
}

impl Term {
    /// Returns the number by which the token of a turn names this term (Q4).
    pub(super) fn id(self) -> u64 {
        let shard_and_epoch = mix(self.shard.get()) ^ self.origin.epoch.get();
        mix(mix(shard_and_epoch) ^ self.origin.incarnation.get())
    }
}
