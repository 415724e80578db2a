//! The facts from which the sweeper of Redis collections learns, without a request, that it has work.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use catena_composite::{DATABASE_ROWS, may_be_header};
use catena_proto::level::Level;
use catena_proto::range::KeyRange;
use catena_proto::standby::ClusterMode;

use super::RunningNode;
use crate::engine::{EngineError, PageLimit, View};
use crate::runtime::state::topology::{Shard, Topology};
use crate::runtime::storage::Storage;
use crate::runtime::storage::read_pool::Lane;
use crate::space::quota::runtime::QuotaState;

/// The deleted keys after which the search for a row gives up.
const TOMBSTONES_MAX: usize = 1024;
/// A size that no header of a collection reaches. It bounds the memory of those read together.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// The shards of Redis databases that a node heads.
pub struct RedisShards {
    topology: Arc<Topology>,
    quotas: Arc<QuotaState>,
    /// A strong reference would keep the data directory locked.
    storage: Weak<Storage>,
}

impl RedisShards {
    /// Returns the shards of `node`.
    #[must_use]
    pub fn of(node: &RunningNode) -> Self {
        Self {
            topology: Arc::clone(&node.ctx.topology),
            quotas: Arc::clone(&node.quotas),
            storage: Arc::downgrade(&node.ctx.storage),
        }
    }

    /// Returns each shard's part of the databases, and the number of times that it has changed. A
    /// cluster that accepts no writes has none.
    #[must_use]
    pub fn list(&self) -> BTreeMap<KeyRange, u64> {
        if self.topology.mode.get() != ClusterMode::Open {
            return BTreeMap::new();
        }
        let part = |shard: Arc<Shard>| {
            let replica = shard.replica.read();
            let chain = replica.synced_chain().filter(|_| replica.is_head())?;
            let changes = shard.redis_changes.load(Ordering::Acquire);
            Some((chain.range.overlap(&DATABASE_ROWS)?, changes))
        };
        let shards = Vec::from_iter(self.topology.shards.read().values().cloned());
        shards.into_iter().filter_map(part).collect()
    }

    /// Returns true if a quota limits the size of some rows of the databases.
    #[must_use]
    pub fn has_quota(&self) -> bool {
        let config = self.topology.config();
        let mut quotas = config.quotas.prefixes.iter();
        quotas.any(|quota| quota.bytes.is_some() && quota.range().overlap(&DATABASE_ROWS).is_some())
    }

    /// Makes evictions wait for the deletion of a collection's dead rows, until its `key` is dropped.
    pub fn defer_evictions(&self, key: &Arc<Bytes>) {
        self.quotas.dead_rows.add(Arc::downgrade(key));
    }

    /// Returns false if the engine is known to have no row in `range`.
    pub async fn may_have_rows(&self, range: KeyRange) -> bool {
        let limit = PageLimit { rows: 1, bytes: 1 };
        let page = self.read(move |view| view.key_step(&range, limit, false, TOMBSTONES_MAX));
        page.await
            .is_none_or(|page| !page.rows.is_empty() || page.resume.is_some())
    }

    /// Returns each key's value in the engine, if it may be the header of a collection. A corrupt row
    /// has none.
    pub async fn headers(&self, keys: Vec<Bytes>) -> Option<Vec<Option<Bytes>>> {
        let headers = self.read(move |view| {
            let header = |key: &Bytes| {
                let value = view.get(key).ok()??.value;
                // A copy does not keep the row's block in memory.
                (may_be_header(&value) && value.len() <= HEADER_BYTES_MAX)
                    .then(|| Bytes::copy_from_slice(&value))
            };
            Ok(keys.iter().map(header).collect())
        });
        headers.await
    }

    /// Returns the level of the cluster.
    #[must_use]
    pub fn level(&self) -> Level {
        self.topology.config().level
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, EngineError> + Send + 'static,
    ) -> Option<T> {
        let storage = self.storage.upgrade()?;
        let for_job = Arc::clone(&storage);
        let job = move || read(&*for_job.engine.view()?);
        let result = storage.read_pool.run_background(Lane::Repair, job).await;
        result.ok()?.ok()
    }
}
