//! The task that surveys the replicas, reports to the collector, and passes the grants to the heads.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_daemon::atomic_file::replace;
use catena_daemon::data_dir::read_if_exists;
use catena_proto::config::{ClusterConfig, KeyRange};
use tokio::sync::Notify;

use super::QuotaState;
use super::exchange::UsageExchange;
use crate::engine::PrefixSizes;
use crate::replica::Input;
use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::topology::Shard;
use crate::runtime::state::work::{DriverInbox, Work};
use crate::runtime::storage::Storage;
use crate::runtime::storage::data_dir::DataDir;
use crate::space::quota::messages::{Part, Report, Total};
use crate::space::quota::{FullSize, HURRY_FACTOR, Ledger, Limit, Survey, report_every};

/// Time without any change after which a node reports less often, and the interval from then on.
const IDLE_AFTER: Duration = Duration::from_secs(5);
const IDLE_REPORT_EVERY: Duration = Duration::from_millis(500);
/// The least time between the probes of nodes that have not responded.
const PROBE_EVERY: Duration = Duration::from_millis(200);
/// The least time between two writes of the sizes from which margins count.
const STORE_EVERY: Duration = Duration::from_secs(1);
const NAME: &str = "quota-margins.json";

pub(crate) struct QuotaTask {
    pub(crate) state: Arc<QuotaState>,
    pub(crate) exchange: Arc<UsageExchange>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) storage: Arc<Storage>,
}

/// The signals for work that must not delay the next report.
#[derive(Default)]
struct Wanted {
    refinement: Notify,
    probe: Notify,
    store: Notify,
}

impl QuotaTask {
    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        let storage = Arc::clone(&self.storage);
        let reading = tokio::task::spawn_blocking(move || read_full_sizes(&storage.data_dir));
        let stored = reading.await.unwrap_or_default();
        *self.state.ledger.lock() = Ledger::with_full_sizes(stored.clone());
        let wanted = Wanted::default();
        tokio::select! {
            () = self.keep_storing(&wanted, stored) => {}
            () = self.keep_reporting(&wanted) => {}
            () = self.keep_refining(&wanted) => {}
            () = self.keep_probing(&wanted) => {}
            () = self.lifecycle.closed() => {}
        }
    }

    async fn keep_reporting(&self, wanted: &Wanted) {
        let (mut seen, mut changed, mut hurried_at) = (None, clock::now(), None);
        loop {
            let (config, began) = (self.state.topology.config(), clock::now());
            let log_ends = self.log_ends();
            let totals = self.report_once(&config, wanted).await;
            if config.quotas.users.is_empty() && Limit::all_of(&config).is_empty() {
                drop(config);
                self.state.configured.notified().await;
                continue;
            }
            wanted.probe.notify_one();
            let current = Some((config.position, log_ends, totals));
            if seen != current {
                (seen, changed) = (current, began);
            }
            let every = report_every(config.nodes.len());
            if self.state.ledger.lock().is_hurried() {
                hurried_at = Some(began);
            }
            // A writer that has just been served may send its next large write at once.
            if hurried_at.is_some_and(|at| began.since(at) < every) {
                tokio::time::sleep(every / HURRY_FACTOR).await;
                continue;
            }
            loop {
                tokio::time::sleep(every).await;
                let is_idle = began.since(changed) >= IDLE_AFTER
                    && self.state.topology.config().position == config.position
                    && self.log_ends() == log_ends
                    && !self.state.users.has_unreported();
                if !is_idle || clock::now().since(began) >= IDLE_REPORT_EVERY {
                    break;
                }
            }
        }
    }

    /// Returns a number that changes when a replica logs a record, or begins to hold a large write.
    fn log_ends(&self) -> u64 {
        let shards = self.shards().into_iter();
        shards
            .map(|shard| {
                let replica = shard.replica.read();
                replica.last().get() + u64::from(replica.allowances().has_large_write())
            })
            .fold(0, u64::wrapping_add)
    }

    fn shards(&self) -> Vec<Arc<Shard>> {
        self.state
            .topology
            .shards
            .read()
            .values()
            .cloned()
            .collect()
    }

    async fn report_once(&self, config: &ClusterConfig, wanted: &Wanted) -> Vec<Total> {
        let state = &self.state;
        state.users.configure(config);
        self.exchange
            .set_nodes(config.nodes.values().map(|info| info.node));
        let (limits, shards) = (Limit::all_of(config), self.shards());
        let surveying = self.with_sizes(move |sizes| {
            let is_rough = sizes.track(&limits, clock::random());
            let survey_all = |limit: Limit| {
                let surveys = shards
                    .iter()
                    .filter_map(|shard| survey(sizes, &limit, shard));
                let surveys: Vec<Survey> = surveys.collect();
                (limit, surveys)
            };
            (
                is_rough,
                limits.into_iter().map(survey_all).collect::<Vec<_>>(),
            )
        });
        let (is_rough, limits) = surveying.await.unwrap_or_default();
        if is_rough {
            wanted.refinement.notify_one();
        }
        let prefixes = state.ledger.lock().report(&limits);
        let rates = state.users.take_reports();
        let summary = self.exchange.send_own(Report { prefixes, rates }).await;
        state.users.on_shares(&summary.rates);
        let inputs = state.ledger.lock().on_summary(limits, &summary.prefixes);
        state.publish_low_quotas();
        wanted.store.notify_one();
        if !inputs.is_empty() {
            let inputs = inputs
                .into_iter()
                .map(|(shard, input)| (shard, Input::Quota(input)));
            self.inbox.push(Work::Inputs(inputs.collect()));
        }
        state.exchanged.notify_waiters();
        summary.prefixes.iter().map(|prefix| prefix.total).collect()
    }

    async fn keep_refining(&self, wanted: &Wanted) {
        loop {
            wanted.refinement.notified().await;
            while self.with_sizes(refine_once).await == Some(true) {}
        }
    }

    async fn keep_storing(&self, wanted: &Wanted, mut stored: BTreeMap<Bytes, FullSize>) {
        loop {
            wanted.store.notified().await;
            let sizes = self.state.ledger.lock().full_sizes();
            if sizes == stored {
                continue;
            }
            let storage = Arc::clone(&self.storage);
            let write = move || write_full_sizes(&storage.data_dir, &sizes).map(|()| sizes);
            // After a failure, the next report leads to another attempt.
            if let Ok(Ok(written)) = tokio::task::spawn_blocking(write).await {
                stored = written;
            }
            tokio::time::sleep(STORE_EVERY).await;
        }
    }

    async fn keep_probing(&self, wanted: &Wanted) {
        loop {
            wanted.probe.notified().await;
            self.exchange.probe_failed().await;
            tokio::time::sleep(PROBE_EVERY).await;
        }
    }

    /// Runs `work` on a thread of its own, because writers would wait for a queue of the read pool.
    async fn with_sizes<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn PrefixSizes) -> T + Send + 'static,
    ) -> Option<T> {
        let storage = Arc::clone(&self.storage);
        let working = tokio::task::spawn_blocking(move || storage.engine.prefix_sizes().map(work));
        working.await.ok()?
    }
}

/// Returns false if further rows can wait for the next report.
fn refine_once(sizes: &dyn PrefixSizes) -> bool {
    sizes.refine().unwrap_or_else(|why| {
        tracing::warn!(%why, "cannot read the rows under a quota; its use is less exact until a restart");
        true
    })
}

/// Describes a replica's part of a prefix, if it has one and holds its rows.
fn survey(sizes: &dyn PrefixSizes, limit: &Limit, shard: &Shard) -> Option<Survey> {
    let keys = KeyRange::prefix(limit.prefix.clone());
    let (range, applied) = {
        let replica = shard.replica.read();
        (
            replica.synced_chain()?.range.overlap(&keys)?,
            replica.applied(),
        )
    };
    let reading = sizes.reading(&limit.prefix, &range)?;
    let replica = shard.replica.read();
    let part = Part {
        is_head: replica.is_head(),
        has_lease: replica.read_view().admit(clock::now()).is_ok(),
        ..replica
            .allowances()
            .part(limit, range, applied..replica.commit(), &reading)
    };
    Some(Survey {
        shard: shard.id,
        applied,
        reading,
        part,
    })
}

// The file with the sizes from which the margins of full prefixes count. Without it, they would
// count from the current size after each restart, and so grow without bound. Every function blocks.

/// Returns the sizes by prefix. If the file is unusable, the other nodes still know them.
pub(super) fn read_full_sizes(data_dir: &DataDir) -> BTreeMap<Bytes, FullSize> {
    let json = read_if_exists(data_dir.root(), NAME).ok().flatten();
    let sizes = json.and_then(|json| serde_json::from_slice::<Vec<_>>(&json).ok());
    sizes.into_iter().flatten().collect()
}

pub(super) fn write_full_sizes(
    data_dir: &DataDir,
    sizes: &BTreeMap<Bytes, FullSize>,
) -> io::Result<()> {
    let json = serde_json::to_vec(&Vec::from_iter(sizes))?;
    let write = || replace(data_dir.root(), NAME, &json);
    data_dir.reserve().lend_to_file(write)
}
