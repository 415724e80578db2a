//! Recovery of the replicas, and the start of a node's threads and background tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use catena_daemon::essential;
use catena_proto::ids::{Seq, ShardId};
use catena_security::TlsMode;
use catena_snapshots::SnapshotStore;
use catena_wal::{LogOptions, RealDisk};
use futures::future::OptionFuture;

use super::StartError;
use super::components::Components;
use super::startup::recover_shard;
use crate::node_log::{LogContents, NodeLog};
use crate::runtime::base::clock;
use crate::runtime::config::settings;
use crate::runtime::config::store::ConfigStore;
use crate::runtime::control::masters::MasterSelector;
use crate::runtime::control::report::{ReportContext, Reporter};
use crate::runtime::control::subscription::{Control, ControlContext};
use crate::runtime::driver::{Driver, DriverContext, expiry};
use crate::runtime::peer::outbound::Links;
use crate::runtime::peer::{
    access_gossip, duplicates, isolation, light_clients, liveness, shared_requests,
};
use crate::runtime::read::probe;
use crate::runtime::standby::StandbyContext;
use crate::runtime::storage::apply_thread::{ApplyQueue, ApplyThread, PendingInputs};
use crate::runtime::storage::epoch_file::{self, EpochFiles};
use crate::runtime::storage::log_thread::SegmentAges;
use crate::runtime::storage::log_thread::{self, LogThread};
use crate::runtime::storage::{hot_keys, load_monitor, spare_segment};
use crate::scrub::runtime::{old_rows, ranges, scrub};
use crate::space::disk::runtime::monitor::{MonitorContext, SpaceMonitor};
use crate::space::eviction;
use crate::space::quota::runtime::task::QuotaTask;
use crate::transfer::runtime::old_rows::unreplayed_records;
use crate::transfer::runtime::packed_chunks::PackedChunks;
use crate::transfer::runtime::staged_files::StagedFiles;
use crate::transfer::runtime::state_transfer::{TransferSender, Transfers};
use crate::watch::history;

/// Recovers every shard from the log and the engine, then starts the storage threads and the
/// driver.
pub(super) fn start_data_path(
    parts: &Components,
    log: NodeLog<RealDisk>,
    found: &LogContents,
    segment_bytes: u32,
    disk_warn_bytes: Option<u64>,
) -> Result<Vec<JoinHandle<()>>, StartError> {
    log_thread::publish_usage(&log, &parts.disk, &parts.metrics, &parts.space);
    let monitored = MonitorContext {
        identity: parts.identity,
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        inbox: Arc::clone(&parts.inbox),
        signals: Arc::clone(&parts.signals),
        storage: Arc::clone(&parts.storage),
        space: Arc::clone(&parts.space),
    };
    let mut monitor = SpaceMonitor::new(monitored, disk_warn_bytes, segment_bytes);
    // Measure before the first request, and before the log can allocate another segment.
    monitor.step();

    let (engine, data_dir) = (&parts.storage.engine, &parts.storage.data_dir);
    let (mut replicas, mut unreplayed) = (BTreeMap::new(), BTreeMap::new());
    let mut epoch_files = EpochFiles::new(data_dir.epochs_dir(), Arc::clone(data_dir.reserve()));
    let (mut progress, mut flushed) = (BTreeMap::new(), BTreeMap::new());
    let mut shards: BTreeSet<ShardId> = found.shards().collect();
    shards.extend(epoch_file::shards(&data_dir.epochs_dir()));
    for shard in shards {
        if let Some(corruption) = found.corruption(shard) {
            tracing::error!(
                shard = shard.get(),
                damage = corruption,
                "the log is corrupt"
            );
        }
        let kept = epoch_file::read(&data_dir.epochs_dir(), shard);
        let known = kept.as_ref().map(|meta| meta.chain.epoch);
        let mut replica = recover_shard(engine, &log, found, shard, kept)?;
        replica.held_since = Some(parts.lifecycle.started);
        // The previous process may have exited between the log sync and the epoch file.
        let newer = replica.meta.iter().find(|m| Some(m.chain.epoch) > known);
        if let Some(meta) = newer {
            epoch_files.persist(shard, meta);
        }
        let view = engine.view()?;
        let state = view.progress(shard)?;
        let is_complete = state.scan.is_none();
        flushed.insert(
            shard,
            if is_complete {
                state.applied
            } else {
                Seq::ZERO
            },
        );
        progress.insert(shard, state);
        unreplayed.insert(shard, unreplayed_records(&log, shard, &replica));
        replicas.insert(shard, replica);
    }
    let shards = replicas.len();
    let staged_files = StagedFiles::new(data_dir.state_dir());
    let staged = staged_files.load(|shard| replicas.contains_key(&shard));
    let staged = staged.map_err(|why| data_dir.failed(why))?;

    let apply_queue = Arc::new(ApplyQueue::new(Arc::clone(&parts.storage.backlog)));
    let driver = new_driver(parts, Arc::clone(&apply_queue));
    let log_thread = LogThread {
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        inbox: Arc::clone(&parts.inbox),
        settings: Arc::clone(&parts.settings),
        metrics: Arc::clone(&parts.metrics),
        storage: Arc::clone(&parts.storage),
        disk: Arc::clone(&parts.disk),
        space: Arc::clone(&parts.space),
        throttle: Arc::clone(&parts.throttle),
        queue: Arc::clone(&parts.log),
        log,
        epoch_files,
        segment_ages: SegmentAges::default(),
    };
    let apply_thread = ApplyThread {
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        inbox: Arc::clone(&parts.inbox),
        storage: Arc::clone(&parts.storage),
        space: Arc::clone(&parts.space),
        corruption: Arc::clone(&parts.corruption),
        prev_values: Arc::clone(&parts.prev_values),
        metrics: Arc::clone(&parts.metrics),
        queue: apply_queue,
        staged_files,
        progress,
        flushed,
        unreplayed,
        unflushed_bytes: 0,
        pending_inputs: PendingInputs::default(),
        held: BTreeMap::new(),
        waiting: BTreeMap::new(),
        merging: BTreeSet::new(),
        flush_at: None,
    };
    let mut threads = vec![
        spawn("catena-log", move || log_thread.run())?,
        spawn("catena-apply", move || apply_thread.run())?,
    ];
    essential::spawn("driver", driver.run(replicas, staged));
    threads.push(spawn("catena-space", move || monitor.run())?);
    tracing::info!(shards, "recovered");
    Ok(threads)
}

fn new_driver(parts: &Components, apply_queue: Arc<ApplyQueue>) -> Driver {
    let transfer_sender = TransferSender {
        inbox: Arc::clone(&parts.inbox),
        storage: Arc::clone(&parts.storage),
        throttle: Arc::clone(&parts.throttle),
        corruption: Arc::clone(&parts.corruption),
        transfers: Transfers::default(),
    };
    let packed_chunks = PackedChunks::new(Arc::clone(&parts.inbox), Arc::clone(&parts.storage));
    let ctx = DriverContext {
        admission: parts.admission,
        traffic: parts.traffic.clone(),
        identity: parts.identity,
        topology: Arc::clone(&parts.topology),
        inbox: Arc::clone(&parts.inbox),
        replies: Arc::clone(&parts.replies),
        signals: Arc::clone(&parts.signals),
        settings: Arc::clone(&parts.settings),
        space: Arc::clone(&parts.space),
        throttle: Arc::clone(&parts.throttle),
        corruption: Arc::clone(&parts.corruption),
        restore_fence: Arc::clone(&parts.restore_fence),
        peers: Arc::clone(&parts.peers),
        packed_chunks: Arc::new(packed_chunks),
        transfer_sender: Arc::new(transfer_sender),
        expiry: parts.expiry_context(),
        reads: parts.read_path(),
        metrics: Arc::clone(&parts.metrics),
        quotas: Arc::clone(&parts.quotas),
        timestamps_records: parts.backup.is_some(),
    };
    let links = Links::new(parts.peer_context());
    Driver::new(ctx, links, Arc::clone(&parts.log), apply_queue)
}

/// Starts the tasks that follow the snapshot store, check for duplicates, probe, scrub, back up and
/// collect garbage.
pub(super) fn start_background(
    parts: &Components,
    configs: &Arc<ConfigStore>,
    store: Option<SnapshotStore>,
) {
    duplicates::spawn(&parts.peer_context());
    update_own_address(parts, configs);
    start_access_tasks(parts);
    start_standby_tasks(parts);
    if let Some(store) = store {
        essential::spawn("snapshot store", Arc::clone(configs).follow_store(store));
    }
    let watch_settings = settings::watch(
        Arc::clone(&parts.settings_store),
        Arc::clone(&parts.lifecycle),
        Arc::clone(&parts.storage),
    );
    essential::spawn("settings", watch_settings);
    let probing = probe::run(
        parts.read_path(),
        parts.identity,
        Arc::clone(&parts.lifecycle),
    );
    essential::spawn("probe", probing);
    let isolation = isolation::run(
        parts.identity.node,
        Arc::clone(&parts.topology),
        parts.security.clone(),
        Arc::clone(&parts.lifecycle),
    );
    essential::spawn("isolation", isolation);
    let reporting = light_clients::run(
        parts.peer_context(),
        parts.traffic.clone(),
        Arc::clone(&parts.metrics),
    );
    essential::spawn("light clients", reporting);
    let sharing = shared_requests::run(parts.peer_context(), Arc::clone(&parts.load));
    essential::spawn("shared requests", sharing);
    let measuring = load_monitor::run(
        Arc::clone(&parts.topology),
        Arc::clone(&parts.metrics),
        Arc::clone(&parts.storage),
        Arc::clone(&parts.lifecycle),
    );
    essential::spawn("load monitor", measuring);
    let quotas = QuotaTask {
        state: Arc::clone(&parts.quotas),
        exchange: Arc::clone(&parts.usage),
        lifecycle: Arc::clone(&parts.lifecycle),
        inbox: Arc::clone(&parts.inbox),
        storage: Arc::clone(&parts.storage),
    };
    essential::spawn("quotas", quotas.run());
    let warming = hot_keys::run(Arc::clone(&parts.storage), Arc::clone(&parts.lifecycle));
    essential::spawn("hot keys", warming);
    essential::spawn(
        "expiry index",
        expiry::collect_garbage(parts.expiry_context()),
    );
    essential::spawn("eviction", eviction::runtime::run(parts.eviction_context()));
    essential::spawn(
        "history",
        history::runtime::copy::keep_history(Arc::clone(&parts.history)),
    );
    essential::spawn("scrub", scrub::run(parts.repair_context()));
    essential::spawn("range repair", ranges::run(parts.repair_context()));
    let space = Arc::clone(&parts.space);
    essential::spawn("old rows", old_rows::run(parts.repair_context(), space));
    if let Some(backup) = parts.backup.clone() {
        let closed = parts.lifecycle.closed();
        essential::spawn("backup", async move {
            tokio::select! {
                () = backup.run() => {}
                () = closed => {}
            }
        });
    }
    let lifecycle = Arc::clone(&parts.lifecycle);
    let peers = Arc::clone(&parts.peers);
    let settings = Arc::clone(&parts.settings);
    peers.tick(clock::now());
    essential::spawn("peer liveness", async move {
        while !lifecycle.is_stopping() {
            let now = clock::now();
            peers.tick(now);
            peers.note_lost(now, Duration::from_millis(settings.get().link_silence_ms));
            lifecycle
                .sleep(clock::until_next(liveness::TICK_EVERY))
                .await;
        }
    });
}

/// Starts the task that reads a standby's progress, and looks for a primary's fence.
fn start_standby_tasks(parts: &Components) {
    let ctx = StandbyContext {
        security: parts.security.clone(),
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        inbox: Arc::clone(&parts.inbox),
        storage: Arc::clone(&parts.storage),
    };
    let backup = parts.backup.clone();
    essential::spawn("standby", async move {
        let fences = OptionFuture::from(backup.as_deref().map(|backup| ctx.obey_fences(backup)));
        tokio::select! {
            biased;
            () = ctx.lifecycle.closed() => {}
            _ = async { tokio::join!(ctx.read_progress(), fences) } => {}
        }
    });
}

/// Starts the tasks that store the access table and exchange it with peers. It travels only over
/// TLS.
fn start_access_tasks(parts: &Components) {
    if parts.security.tls() != TlsMode::Off {
        let (storage, lifecycle) = (Arc::clone(&parts.storage), Arc::clone(&parts.lifecycle));
        let persisting = Arc::clone(&parts.access).persist(storage, lifecycle);
        essential::spawn("access table", persisting);
    }
    if parts.security.dials_tls() {
        let gossip = access_gossip::run(parts.peer_context(), Arc::clone(&parts.access));
        essential::spawn("access gossip", gossip);
    }
}

pub(super) fn new_control(
    parts: &Components,
    configs: &Arc<ConfigStore>,
    store: Option<SnapshotStore>,
    masters: Vec<String>,
) -> Control {
    let ctx = ControlContext {
        identity: parts.identity,
        advertised: parts.advertised.clone(),
        access: Arc::clone(&parts.access),
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        inbox: Arc::clone(&parts.inbox),
        signals: Arc::clone(&parts.signals),
        disk: Arc::clone(&parts.disk),
        restore_fence: Arc::clone(&parts.restore_fence),
        peers: Arc::clone(&parts.peers),
        duplicates: Arc::clone(&parts.duplicates),
        audit: Arc::clone(&parts.audit),
        space: Arc::clone(&parts.space),
        backup: parts.backup.clone(),
        last_master_contact: Default::default(),
        reach: Default::default(),
    };
    let reporter = Reporter::new(ReportContext {
        identity: parts.identity,
        security: parts.security.clone(),
        lifecycle: Arc::clone(&parts.lifecycle),
        topology: Arc::clone(&parts.topology),
        settings: Arc::clone(&parts.settings_store),
        metrics: Arc::clone(&parts.metrics),
        space: Arc::clone(&parts.space),
        corruption: Arc::clone(&parts.corruption),
        backup: parts.backup.clone(),
        peers: Arc::clone(&parts.peers),
        disk: Arc::clone(&parts.disk),
        engine: Arc::clone(&parts.storage.engine),
        quotas: Arc::clone(&parts.quotas),
        history: Arc::clone(&parts.history),
    });
    Control {
        ctx: Arc::new(ctx),
        configs: Arc::clone(configs),
        store,
        masters: MasterSelector::new(masters),
        reporter,
    }
}

/// Puts the advertised address into the stored config, so that a node that has moved never routes
/// clients to its old address.
fn update_own_address(parts: &Components, configs: &ConfigStore) {
    let (me, advertised) = (parts.identity, &parts.advertised);
    let known = parts.topology.config().nodes.get(&me.node).cloned();
    if known.is_some_and(|info| info.disk == me.disk)
        && let Err(why) = configs.update_address(me.node, &advertised.addr, &advertised.http)
    {
        tracing::warn!(%why, "cannot store this node's new address; clients may be routed to the old one");
    }
}

pub(super) fn start_spare_thread(
    parts: &Components,
    options: LogOptions,
) -> Result<JoinHandle<()>, StartError> {
    let lifecycle = Arc::clone(&parts.lifecycle);
    let (storage, space) = (Arc::clone(&parts.storage), Arc::clone(&parts.space));
    spawn("catena-spare", move || {
        spare_segment::run(&lifecycle, &storage, &space, options)
    })
}

/// Starts a thread whose panic ends the process.
fn spawn(
    name: &'static str,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    essential::spawn_thread(name, work).map_err(StartError::Thread)
}
