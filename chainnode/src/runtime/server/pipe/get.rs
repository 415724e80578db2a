//! A get of a pipe, which is either ready to be read or waiting.

use bytes::Bytes;
use catena_proto::call::StaleBound;
use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;

use super::tally::Ticket;
use crate::runtime::server::admit::{Admitted, Waiting};

/// A pending get.
#[derive(Clone)]
pub(super) struct Get<Key = Admitted<Bytes>> {
    pub(super) shard: ShardId,
    pub(super) call: Ticket,
    pub(super) key: Key,
    /// The staleness bound; `None` for a linearizable read.
    pub(super) stale: Option<StaleBound>,
    /// The record whose commit the read has already waited for.
    pub(super) waited_for: Option<Seq>,
    /// True if the response for a missing key must carry the commit point.
    pub(super) wants_commit_point: bool,
    pub(super) deadline: Mono,
}

/// A get that waits for a commit, the disk or room for its response.
pub(super) type WaitingGet = Get<Waiting<Bytes>>;

impl Get {
    pub(super) fn wait(self) -> WaitingGet {
        let Ok(get) = self.try_map_key(|key| Ok::<_, !>(key.wait()));
        get
    }
}

impl<Key> Get<Key> {
    pub(super) fn try_map_key<New, E>(
        self,
        convert: impl FnOnce(Key) -> Result<New, E>,
    ) -> Result<Get<New>, E> {
        Ok(Get {
            shard: self.shard,
            call: self.call,
            key: convert(self.key)?,
            stale: self.stale,
            waited_for: self.waited_for,
            wants_commit_point: self.wants_commit_point,
            deadline: self.deadline,
        })
    }
}
