//! TTL expiry: searches of the expiry index for the head, and its garbage collection on every
//! member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};

use crate::engine::index_gc::IndexGc;
use crate::engine::{Engine, EngineError};
use crate::replica::{ExpiryRequest, Input};
use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::topology::{Shard, Topology};
use crate::runtime::state::work::DriverInbox;
use crate::runtime::storage::Storage;
use crate::runtime::storage::read_pool::{Lane, PoolError};

/// Interval between checks for garbage while there is none.
const COLLECT_EVERY: Duration = Duration::from_secs(1);
/// The garbage collector's pause after a step, as a multiple of the step's duration. It therefore
/// uses at most a quarter of one thread and of the engine's writer lock.
const REST_FACTOR: u32 = 3;
/// The collector's shortest pause. Shorter ones are accumulated, because the timer counts in
/// milliseconds.
const REST_MIN: Duration = Duration::from_millis(5);
/// Minimum number of removed index entries for which an idle collector flushes the engine: about
/// 100 KiB of the index.
const FLUSH_ENTRIES_MIN: usize = 4096;

/// The state that expiry searches and the garbage collector use.
pub(crate) struct ExpiryContext {
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) storage: Arc<Storage>,
}

/// Runs a head's search and sends the result to its replica.
pub(crate) async fn serve(ctx: Arc<ExpiryContext>, shard: ShardId, read: ExpiryRequest) {
    let search = read.search();
    let search = move |engine: &dyn Engine| engine.search_expiry_index(shard, &search);
    let found = in_pool(&ctx, search).await.inspect_err(|why| {
        tracing::error!(
            shard = shard.get(),
            why = why.to_string(),
            "cannot search the expiry index; retrying"
        );
    });
    ctx.inbox
        .send_input(shard, Input::Due(read.response(found.ok())));
}

/// The reason why a job on the expiry index failed.
#[derive(Debug, thiserror::Error)]
enum JobError {
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(transparent)]
    Engine(#[from] EngineError),
}

async fn in_pool<T: Send + 'static>(
    ctx: &Arc<ExpiryContext>,
    job: impl FnOnce(&dyn Engine) -> Result<T, EngineError> + Send + 'static,
) -> Result<T, JobError> {
    let owner = Arc::clone(ctx);
    let job = move || job(&*owner.storage.engine);
    let done = ctx
        .storage
        .read_pool
        .run_background(Lane::Expiry, job)
        .await;
    Ok(done??)
}

/// The garbage collector of one shard's expiry index.
#[derive(Default)]
struct Collector {
    gc: IndexGc,
    /// The applied position at which the last step left no work.
    done_at: Option<Seq>,
}

/// Removes stale entries from the expiry indexes of all shards, until the node stops.
pub(crate) async fn collect_garbage(ctx: Arc<ExpiryContext>) {
    let mut collectors: BTreeMap<ShardId, Collector> = BTreeMap::new();
    let (mut unflushed, mut rest) = (0, Duration::ZERO);
    while !ctx.lifecycle.is_stopping() {
        let shards: Vec<Arc<Shard>> = ctx.topology.shards.read().values().cloned().collect();
        collectors.retain(|id, _| ctx.topology.shard(*id).is_some());
        let mut is_idle = true;
        for shard in shards {
            let collector = collectors.entry(shard.id).or_default();
            let applied = shard.replica.read().applied();
            if collector.done_at == Some(applied) || ctx.lifecycle.is_stopping() {
                continue;
            }
            is_idle = false;
            let began = clock::now();
            unflushed += collector.step(&ctx, &shard, applied).await;
            rest += clock::now().since(began) * REST_FACTOR;
            if rest >= REST_MIN {
                ctx.lifecycle
                    .sleep(std::mem::take(&mut rest).min(COLLECT_EVERY))
                    .await;
            }
        }
        // Without writes the apply thread does not flush, and the removals would free no space.
        if is_idle
            && std::mem::take(&mut unflushed) >= FLUSH_ENTRIES_MIN
            && let Err(why) = in_pool(&ctx, |engine| engine.flush()).await
        {
            tracing::warn!(
                why = why.to_string(),
                "cannot flush removed entries of the expiry index"
            );
        }
        if collectors
            .values()
            .all(|collector| collector.done_at.is_some())
        {
            ctx.lifecycle.sleep(clock::until_next(COLLECT_EVERY)).await;
        }
    }
}

impl Collector {
    /// Takes one step; returns the number of entries removed.
    async fn step(&mut self, ctx: &Arc<ExpiryContext>, shard: &Shard, applied: Seq) -> usize {
        self.gc
            .add_garbage(shard.index_garbage.swap(0, Ordering::Relaxed));
        let (id, mut gc) = (shard.id, self.gc.clone());
        let step = move |engine: &dyn Engine| Ok((gc.step(engine, id)?, gc));
        self.done_at = Some(applied);
        match in_pool(ctx, step).await {
            Ok((collected, gc)) => {
                self.gc = gc;
                self.done_at.take_if(|_| collected.more);
                collected.removed
            }
            Err(why) => {
                tracing::warn!(
                    shard = id.get(),
                    why = why.to_string(),
                    "cannot clean the expiry index"
                );
                0
            }
        }
    }
}
