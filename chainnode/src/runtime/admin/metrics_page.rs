//! The `/metrics` endpoint. Gauges are sampled at each scrape, which keeps them off the data path.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use axum::Router;
use axum::http::{HeaderMap, Response};
use catena_backup::ship::Shipper;
use catena_daemon::metrics::{gauge_value as gauge, register_alarms, respond, text};
use catena_proto::report::{DISK_FULL, DISK_LOW};
use catena_security::Security;
use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::engine_metrics;
use super::replica_metrics::ReplicaTotals;
use super::transaction_metrics::{TransactionCounters, TransactionTotals};
use crate::runtime::base::clock;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::base::metrics::{Metrics, ShardLabel};
use crate::runtime::control::alarms::{FENCED, OverdueLock, TRANSACTION_BLOCKED, node_alarms};
use crate::runtime::server::watch::Watches;
use crate::runtime::state::meter::Meter;
use crate::runtime::state::replies::ReplyRouter;
use crate::runtime::state::signals::ControlSignals;
use crate::runtime::state::topology::Topology;
use crate::runtime::storage::Storage;
use crate::runtime::storage::corruption::CorruptRows;
use crate::runtime::storage::disk_space::SpaceState;
use crate::runtime::storage::throttle::RepairThrottle;

/// The metrics registry and the sources of its gauges.
pub(crate) struct MetricsContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) security: Security,
    pub(crate) topology: Arc<Topology>,
    pub(crate) replies: Arc<ReplyRouter>,
    pub(crate) signals: Arc<ControlSignals>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) throttle: Arc<RepairThrottle>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) backup: Option<Arc<Shipper>>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) extra_metrics: Arc<Registry>,
}

/// Adds the open alarms to the registry of one scrape.
fn sample_alarms(
    ctx: &MetricsContext,
    fenced_replicas: usize,
    blocked_heads: usize,
    registry: &mut Registry,
) {
    let alarms = node_alarms(
        &ctx.space,
        &ctx.security,
        ctx.backup.as_deref(),
        &ctx.corruption,
        &*ctx.storage.engine,
        &ctx.topology,
    );
    let names = alarms.iter().map(|alarm| alarm.name);
    let names = names.chain(std::iter::repeat_n(FENCED, fenced_replicas));
    let names = names.chain(std::iter::repeat_n(TRANSACTION_BLOCKED, blocked_heads));
    register_alarms(registry, &[DISK_LOW, DISK_FULL, FENCED], names);
}

/// Copies a replica's size and request counts into its series.
fn sample_meter(metrics: &Metrics, label: &ShardLabel, meter: &Meter) {
    let bytes = meter.size.lock().as_ref().map_or(0, |size| size.bytes);
    metrics.replica_bytes.get_or_create(label).set(gauge(bytes));
    let (writes, reads) = meter.totals();
    for (family, total) in [
        (&metrics.replica_writes, writes),
        (&metrics.replica_reads, reads),
    ] {
        family
            .get_or_create(label)
            .inner()
            .fetch_max(total, Ordering::Relaxed);
    }
}

/// Samples the gauges and returns all metrics as text.
fn render(ctx: &MetricsContext, counters: &mut TransactionCounters) -> String {
    let metrics = &ctx.metrics;
    let pending = ctx.storage.read_pool.pending();
    metrics.engine_reads_pending.set(gauge(pending));
    let shards: Vec<_> = ctx.topology.shards.read().values().cloned().collect();
    let mut totals = ReplicaTotals::default();
    let mut transactions = TransactionTotals::default();
    let (config, mut blocked_heads) = (ctx.topology.config(), 0);
    for shard in shards {
        let label = ShardLabel {
            shard: shard.id.get(),
        };
        let replica = shard.replica.read();
        if replica.is_deleted() {
            metrics.forget(&label);
            continue;
        }
        let status = replica.status(clock::now());
        totals.add(&status);
        transactions.add(shard.id, &replica, clock::now());
        blocked_heads += usize::from(OverdueLock::of(&replica, &config).is_some());
        metrics
            .last
            .get_or_create(&label)
            .set(gauge(status.last.get()));
        metrics
            .commit
            .get_or_create(&label)
            .set(gauge(status.commit.get()));
        metrics
            .applied
            .get_or_create(&label)
            .set(gauge(status.applied.get()));
        let epoch = replica.chain().map_or(0, |c| c.epoch.get());
        metrics.epoch.get_or_create(&label).set(gauge(epoch));
        metrics
            .in_sync
            .get_or_create(&label)
            .set(i64::from(status.in_sync));
        metrics
            .pending_bytes
            .get_or_create(&label)
            .set(gauge(status.pending_bytes));
        let copied = status.copied;
        metrics
            .copied_log_bytes
            .get_or_create(&label)
            .set(gauge(copied.log_bytes));
        metrics
            .copied_state_bytes
            .get_or_create(&label)
            .set(gauge(copied.state_bytes));
        sample_meter(metrics, &label, &shard.meter);
    }
    metrics
        .connections
        .set(gauge(ctx.replies.connection_count()));
    let usage = ctx.storage.engine.disk_usage();
    metrics.state_bytes.set(gauge(usage.disk_bytes));
    metrics.state_live_bytes.set(gauge(usage.live_bytes));
    metrics.watches.set(gauge(ctx.watches.count()));
    let space = ctx.space.measured();
    metrics.disk_free_bytes.set(gauge(space.free_bytes));
    metrics.disk_total_bytes.set(gauge(space.total_bytes));
    metrics.disk_space_level.set(space.level as i64);
    let (corruption, engine) = (&ctx.corruption, &*ctx.storage.engine);
    let repairs = corruption.ranges.of_members(engine, &ctx.topology);
    let ranges = repairs.iter().map(|(_, repair)| repair.ranges.len());
    let open = corruption.unrepaired_keys().len() + ranges.sum::<usize>();
    metrics.unrepaired.set(gauge(open));
    let waiting = ctx.throttle.transfers_waiting.load(Ordering::Relaxed);
    metrics.transfers_waiting.set(gauge(waiting));
    let version = ctx.topology.config().position.version;
    metrics.config_version.set(gauge(version.get()));
    let effective = ctx.topology.effective_position(ctx.identity.node).version;
    metrics.config_effective_version.set(gauge(effective.get()));
    let connected = ctx.signals.master_connected.load(Ordering::Relaxed);
    metrics.master_connected.set(i64::from(connected));
    let mut registry = Registry::with_prefix("catena");
    totals.register(&mut registry);
    transactions.register(counters, &mut registry);
    sample_alarms(ctx, totals.fenced, blocked_heads, &mut registry);
    engine_metrics::register(ctx.storage.engine.stats(), &mut registry);
    metrics.encode() + &text(&registry) + &text(&ctx.extra_metrics)
}

/// The page, for another port than the HTTP port. It does not keep the node from stopping.
#[derive(Clone, Debug)]
pub struct MetricsPage(Weak<Scrapes>);

struct Scrapes {
    ctx: MetricsContext,
    /// Locked for a whole scrape, so that an older sample never follows a newer one.
    counters: Arc<Mutex<TransactionCounters>>,
}

impl MetricsPage {
    /// Returns the response to a request with these headers. It renders on a thread of its own.
    pub fn respond(&self, headers: HeaderMap) -> BoxFuture<'static, Response<tonic::body::Body>> {
        let scrapes = self.0.upgrade();
        Box::pin(async move {
            let mut page = String::new();
            if let Some(scrapes) = scrapes {
                let mut counters = Arc::clone(&scrapes.counters).lock_owned().await;
                let rendering = spawn_blocking(move || render(&scrapes.ctx, &mut counters));
                page = rendering.await.unwrap_or_default();
            }
            respond(&headers, page).await.map(tonic::body::Body::new)
        })
    }
}

/// Returns the route of `/metrics`, and its page.
pub(crate) fn route(ctx: MetricsContext) -> (Router, MetricsPage) {
    let counters = Arc::default();
    let scrapes = Arc::new(Scrapes { ctx, counters });
    let page = MetricsPage(Arc::downgrade(&scrapes));
    let scrape = move |headers: HeaderMap| async move {
        let page = render(&scrapes.ctx, &mut *scrapes.counters.lock().await);
        respond(&headers, page).await
    };
    let routes = Router::new().route("/metrics", axum::routing::get(scrape));
    (routes, page)
}
