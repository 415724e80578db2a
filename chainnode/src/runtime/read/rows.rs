//! Reads for the requests that a head has let through its locks: the rows on which they depend, and
//! the keys that fail a condition on a range.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::errors::Reason;
use catena_proto::ids::ShardId;
use catena_proto::limits;
use catena_proto::time::Mono;
use catena_shares::Party;

use super::ReadPath;
use super::range::PAGE_TOMBSTONES_MAX;
use crate::engine::EngineError;
use crate::replica::{PageLimit, Refusal, RowRead, Rows};
use crate::runtime::base::clock;
use crate::runtime::state::work::Work;
use crate::runtime::storage::read_pool::Lane;

/// The reason why a read from memory has no rows.
enum NotRead {
    /// A row is not cached, or the read must search a range.
    NeedsDisk,
    Refused(Refusal),
}

impl From<Refusal> for NotRead {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl ReadPath {
    /// Reads on the caller's task. Returns `None` if that needs the disk or takes too long.
    pub(crate) fn rows_from_memory(&self, read: &RowRead) -> Option<Result<Rows, Refusal>> {
        if read.is_long() {
            return None;
        }
        let get = |key: &Bytes| {
            let row = self
                .storage
                .engine
                .get_cached(key)
                .ok_or(NotRead::NeedsDisk)?;
            Ok(row.map(|row| row.with_key(key.clone())))
        };
        match read.run(get, |_, _| Err(NotRead::NeedsDisk)) {
            Ok(rows) => Some(Ok(rows)),
            Err(NotRead::Refused(refusal)) => Some(Err(refusal)),
            Err(NotRead::NeedsDisk) => None,
        }
    }

    /// Reads in the pool, and sends the result to the replica.
    pub(crate) async fn send_rows(self: Arc<Self>, shard: ShardId, read: Box<RowRead>) {
        let read = Arc::<RowRead>::from(read);
        let lane = if read.is_long() {
            Lane::Scan
        } else {
            Lane::Point
        };
        let job = Arc::clone(&read);
        // Other clients may be waiting for the transaction's locks.
        let rows = self.in_pool(lane, (Party::NODE, 1), read.deadline, move |reads| {
            Ok(reads.rows_from_disk(shard, &job))
        });
        let rows = rows.await.unwrap_or_else(|refusal| match refusal.reason {
            Reason::Overloaded => Err(Refusal::Overloaded { shard }),
            _ => Err(unread(shard)),
        });
        self.inbox
            .push(Work::Transaction(shard, Box::new(read.response(rows))));
    }

    fn rows_from_disk(&self, shard: ShardId, read: &RowRead) -> Result<Rows, Refusal> {
        let failed = |why| self.refuse_unread(shard, &why);
        let get = |key: &Bytes| {
            let row = self.storage.engine.get(key).map_err(failed)?;
            Ok(row.map(|row| row.with_key(key.clone())))
        };
        read.run(get, |range, ignored| {
            self.find_other_key(shard, range, ignored, read.deadline)
        })
    }

    /// Returns a stored key of `range` that is not in `ignored`, if there is one. Refuses the
    /// read if the deadline passes first.
    fn find_other_key(
        &self,
        shard: ShardId,
        range: &KeyRange,
        ignored: &BTreeSet<Bytes>,
        deadline: Mono,
    ) -> Result<Option<Bytes>, Refusal> {
        let failed = |why| self.refuse_unread(shard, &why);
        let limit = PageLimit {
            rows: (ignored.len() + 1).min(limits::SCAN_PAGE_ROWS_MAX),
            bytes: limits::SCAN_PAGE_BYTES_MAX,
        };
        let (view, mut rest) = (self.storage.engine.view().map_err(failed)?, range.clone());
        while clock::now() < deadline {
            let page = view.page_step(&rest, limit, false, PAGE_TOMBSTONES_MAX);
            let page = page.map_err(failed)?;
            let mut keys = page.rows.into_iter().map(|(key, _)| key);
            match (keys.find(|key| !ignored.contains(key)), page.resume) {
                (None, Some(last)) => rest.start = key_after(&last),
                (found, _) => return Ok(found),
            }
        }
        Err(unread(shard))
    }

    fn refuse_unread(&self, shard: ShardId, why: &EngineError) -> Refusal {
        self.on_engine_error(why);
        unread(shard)
    }
}

const fn unread(shard: ShardId) -> Refusal {
    let why = "its head could not read the rows in time";
    Refusal::NotReady { shard, why }
}
