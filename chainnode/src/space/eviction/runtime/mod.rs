//! Eviction: one task for each part of an evicting prefix that this node heads.
//!
//! The replica reports how many bytes to free, and `crate::space::eviction` chooses the keys. A task deletes
//! them as a client would, so it needs no rule of the protocol, and may stop at any time.

#![allow(clippy::disallowed_methods, reason = "runtime: I/O and timers")]

mod evictor;
pub(crate) mod members;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_daemon::essential;
use catena_proto::config::KeyRange;
use catena_proto::quota::{Policy, PrefixQuota, Quotas};
use tokio::task::JoinHandle;

use self::evictor::Evictor;
use self::members::Members;
use crate::runtime::base::clock;
use crate::runtime::read::ReadPath;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::replies::ReplyRouter;
use crate::runtime::state::topology::{Shard, Topology};
use crate::space::quota::runtime::QuotaState;

/// Interval between checks for new heads, and for an excess that writes to other shards have caused.
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The state that eviction uses.
pub(crate) struct EvictionContext {
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) replies: Arc<ReplyRouter>,
    pub(crate) quotas: Arc<QuotaState>,
    pub(crate) members: Members,
    /// The number of parts, which share the memory for samples.
    pub(crate) part_count: AtomicUsize,
}

/// The keys of an evicting prefix in a shard that this node heads.
#[derive(Clone)]
struct Part {
    shard: Arc<Shard>,
    prefix: Bytes,
    policy: Policy,
    range: KeyRange,
    /// The quotas within the prefix, whose policies may keep keys.
    nested: Vec<PrefixQuota>,
}

impl Part {
    fn of(shard: &Arc<Shard>, quota: &PrefixQuota, all: &Quotas) -> Option<Self> {
        let replica = shard.replica.read();
        let chain = replica
            .synced_chain()
            .filter(|_| replica.is_head() && evicts(quota))?;
        let is_nested = |other: &&PrefixQuota| {
            other.prefix != quota.prefix && other.prefix.starts_with(&quota.prefix)
        };
        Some(Self {
            range: chain.range.overlap(&quota.range())?,
            shard: Arc::clone(shard),
            prefix: quota.prefix.clone(),
            policy: quota.policy,
            nested: all.prefixes.iter().filter(is_nested).cloned().collect(),
        })
    }

    /// Returns false once the shard has another head or range, or a policy has changed.
    fn is_current(&self, topology: &Topology) -> bool {
        let (shard, config) = (topology.shard(self.shard.id), topology.config());
        let quota = config.quotas.of_prefix(&self.prefix);
        let current = quota.and_then(|quota| Self::of(&self.shard, quota, &config.quotas));
        shard.is_some_and(|shard| Arc::ptr_eq(&shard, &self.shard))
            && current.is_some_and(|part| {
                part.policy == self.policy && part.range == self.range && part.nested == self.nested
            })
    }

    fn excess_bytes(&self) -> u64 {
        let all = self.shard.replica.read().quota_excess();
        let own = all
            .iter()
            .find(|excess| excess.prefix == self.prefix && excess.policy == self.policy);
        own.map_or(0, |excess| excess.bytes)
    }
}

fn evicts(quota: &PrefixQuota) -> bool {
    quota.policy.evicts() && quota.bytes.is_some()
}

/// Starts a task for each new part, until the node stops. A task ends with its part.
pub(crate) async fn run(ctx: Arc<EvictionContext>) {
    let topology = &ctx.reads.topology;
    let mut tasks: BTreeMap<_, JoinHandle<()>> = BTreeMap::new();
    while !ctx.lifecycle.is_stopping() {
        tasks.retain(|_, task| !task.is_finished());
        let config = topology.config();
        if !config.quotas.prefixes.iter().any(evicts) {
            tokio::select! {
                () = topology.recency.configured.notified() => continue,
                () = ctx.lifecycle.closed() => return,
            }
        }
        let shards = Vec::from_iter(topology.shards.read().values().cloned());
        for shard in shards
            .into_iter()
            .filter(|shard| shard.replica.read().is_head())
        {
            let quotas = config.quotas.prefixes.iter();
            for part in quotas.filter_map(|quota| Part::of(&shard, quota, &config.quotas)) {
                tasks
                    .entry((shard.id, part.prefix.clone()))
                    .or_insert_with(|| {
                        essential::spawn("evictor", Evictor::new(Arc::clone(&ctx), part).run())
                    });
            }
        }
        ctx.part_count.store(tasks.len(), Ordering::Relaxed);
        ctx.lifecycle.sleep(clock::until_next(CHECK_EVERY)).await;
    }
}
