//! What a start takes and opens: the folder, the addresses, the log and the state, with what can be saved of a damaged one.

use std::net::SocketAddr;
use std::time::Duration;

use catena_proto::config::ClusterConfig;
use catena_proto::ids::ShardId;
use catena_proto::level::{Level, ProtocolRange};
use catena_snapshots::SnapshotStore;
use catena_wal::{DiskError, LogError, LogOptions, RealDisk, Tail};
use tokio::net::TcpListener;

use super::{NodeConfig, StartError};
use crate::engine::{self, EngineError, EngineKind, EngineOptions, SharedEngine};
use crate::node_log::{LogContents, NodeLog};
use crate::replica::{Meta, Recovered, StateProgress, TransferCursor};
use crate::runtime::base::clock;
use crate::runtime::base::identity::{AdvertisedInfo, NodeIdentity};
use crate::runtime::config::store::load_newest_config;
use crate::runtime::peer::duplicates;
use crate::runtime::peer::state_transfer::session_state;
use crate::runtime::storage::data_dir::{DataDir, DataDirError};
use crate::runtime::storage::spare_segment::SPARE_NAME;

/// How long a start waits for another process that holds its folder or addresses: one that was
/// killed keeps them until its last write to the disk returns, and whoever killed it cannot tell.
const PREDECESSOR_EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two tries to take them.
const RETRY_EVERY: Duration = Duration::from_millis(20);

/// Takes the folder; a process that still holds it gets [`PREDECESSOR_EXIT_TIMEOUT`] to end.
pub(crate) async fn lock_data_dir(config: &NodeConfig) -> Result<DataDir, DataDirError> {
    let began = clock::now();
    loop {
        match DataDir::open(&config.dir, config.cluster, config.node) {
            Err(DataDirError::InUse { .. })
                if clock::now().since(began) < PREDECESSOR_EXIT_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_EVERY).await;
            }
            taken => return taken,
        }
    }
}

/// Returns the identity of the process that has taken `data_dir`.
pub(crate) const fn identity(data_dir: &DataDir, config: &NodeConfig) -> NodeIdentity {
    NodeIdentity {
        cluster: config.cluster,
        node: config.node,
        disk: data_dir.disk,
        incarnation: data_dir.incarnation,
    }
}

/// Fails if another process runs on a copy of this directory (C6).
pub(crate) async fn check_no_duplicate(
    data_dir: &DataDir,
    config: &NodeConfig,
    stored: &ClusterConfig,
) -> Result<(), DataDirError> {
    let me = identity(data_dir, config);
    let advertised = config.advertise.clone();
    let advertised = advertised.unwrap_or_else(|| config.listen.to_string());
    let Some(addr) = duplicates::find_at_start(me, &advertised, stored, &config.masters).await
    else {
        return Ok(());
    };
    tracing::error!(
        "node {} is already running at {addr}, with the same disk id",
        me.node
    );
    Err(DataDirError::InUse {
        dir: config.dir.clone(),
    })
}

/// Listens; the sockets of a process that is ending are still taken for a moment.
pub(crate) async fn listen(addr: SocketAddr) -> Result<TcpListener, StartError> {
    let began = clock::now();
    loop {
        match catena_transport::bind(addr) {
            Err(why)
                if why.kind() == std::io::ErrorKind::AddrInUse
                    && clock::now().since(began) < PREDECESSOR_EXIT_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_EVERY).await;
            }
            bound => return bound.map_err(|why| StartError::Listen { addr, why }),
        }
    }
}

pub(crate) fn local(listener: &TcpListener, addr: SocketAddr) -> Result<SocketAddr, StartError> {
    listener
        .local_addr()
        .map_err(|why| StartError::Listen { addr, why })
}

fn open_disk(data_dir: &DataDir) -> Result<RealDisk, StartError> {
    RealDisk::open(&data_dir.log_dir()).map_err(|e| StartError::Log(LogError::Broken(e)))
}

/// Whoever can read only what an older release wrote would take newer records for damage.
pub(crate) fn check_level(level: Level, speaks: &ProtocolRange) -> Result<(), StartError> {
    match level <= speaks.newest {
        true => Ok(()),
        false => Err(StartError::TooOld {
            level,
            program: speaks.program.clone(),
            newest: speaks.newest,
        }),
    }
}

/// Opens the log. One that is lost makes the folder another disk, before anything is promised in its name (C4).
pub(crate) fn open_log(
    data_dir: &mut DataDir,
) -> Result<(NodeLog<RealDisk>, LogContents, LogOptions), StartError> {
    loop {
        let mut options = LogOptions::new(data_dir.disk.get());
        // The log thread applies the setting `log_retained_bytes`, which can change at any time.
        options.retained_bytes = u64::MAX;
        let (log, found) = NodeLog::open(open_disk(data_dir)?, options)?;
        if let Tail::Torn { segment, offset } = found.tail {
            tracing::warn!(
                segment,
                offset,
                "a torn end of the log was cut: it was never acknowledged"
            );
        }
        if found.has_meta() {
            data_dir.mark_log_used()?;
        } else if data_dir.is_log_used() {
            drop(log);
            data_dir.reset_as_new_disk()?;
            tracing::error!(
                disk = %data_dir.disk,
                "the log is lost: this folder is a new disk now, and has to be added to its chains again"
            );
            continue;
        }
        restore_spare(data_dir, &log, &options)?;
        return Ok((log, found, options));
    }
}

/// Gives a log of one segment its spare at once if space is short. Opening the log has removed a
/// half-made spare, and the reserve would otherwise take a part of that space.
fn restore_spare(
    data_dir: &DataDir,
    log: &NodeLog<RealDisk>,
    options: &LogOptions,
) -> Result<(), StartError> {
    let segment_bytes = u64::from(options.segment_bytes);
    let disk = data_dir.reserve().file_system_bytes();
    let is_short = disk.is_some_and(|(free, _)| free < 2 * segment_bytes);
    if !is_short || log.usage().total_bytes > segment_bytes {
        return Ok(());
    }
    match catena_wal::make_spare(&mut open_disk(data_dir)?, SPARE_NAME, options.segment_bytes) {
        Ok(_) | Err(DiskError::Full { .. }) => Ok(()),
        Err(why) => Err(StartError::Log(LogError::Broken(why))),
    }
}

/// Opens the engine, and keeps catena 0.2 away from a state that it would take for an empty one.
pub(crate) fn open_engine(
    data_dir: &mut DataDir,
    kind: EngineKind,
    log: &LogContents,
    memory_budget_bytes: Option<u64>,
) -> Result<SharedEngine, StartError> {
    if kind == EngineKind::Memory {
        return open_or_rebuild(data_dir, kind, log, memory_budget_bytes);
    }
    // Before the migration, so that no crash leaves a migrated state without the mark.
    data_dir.set_requires_0_3(true)?;
    let opened = open_or_rebuild(data_dir, kind, log, memory_budget_bytes);
    // A migration that failed, for example for lack of space, leaves the way back open.
    if opened.is_err() && engine::open::needs_migration(kind, &data_dir.state_dir()) {
        data_dir.set_requires_0_3(false)?;
    }
    opened
}

/// Opens the engine. Files that cannot be read are put aside: log and fellows rebuild the state.
fn open_or_rebuild(
    data_dir: &DataDir,
    kind: EngineKind,
    log: &LogContents,
    memory_budget_bytes: Option<u64>,
) -> Result<SharedEngine, StartError> {
    let budget_bytes =
        memory_budget_bytes.unwrap_or_else(crate::runtime::base::memory::default_memory_budget);
    let options = EngineOptions::for_budget(budget_bytes);
    tracing::info!(budget_bytes, ?options, "memory budget");
    let open = || -> Result<SharedEngine, EngineError> {
        let engine = engine::open::open(kind, &data_dir.state_dir(), options)?;
        let view = engine.view()?;
        for shard in log.shards() {
            view.progress(shard)?;
            view.sessions(shard)?;
        }
        drop(view);
        Ok(engine)
    };
    if data_dir.is_state_marked_corrupt() {
        let quarantined = data_dir.quarantine(&data_dir.state_dir())?;
        data_dir.clear_state_corrupt_mark()?;
        tracing::error!(quarantined = %quarantined.display(), "the state was found damaged: it is put aside and rebuilt");
    }
    let open = || data_dir.reserve().lend_to_engine(0, open);
    match open() {
        Err(why @ (EngineError::Unusable { .. } | EngineError::Damaged { .. })) => {
            let quarantined = data_dir.quarantine(&data_dir.state_dir())?;
            tracing::error!(%why, quarantined = %quarantined.display(), "the state is put aside and rebuilt");
            Ok(open()?)
        }
        opened => Ok(opened?),
    }
}

/// What the log and the engine hold of a shard.
pub(crate) fn recover_shard(
    engine: &SharedEngine,
    log: &NodeLog<RealDisk>,
    found: &LogContents,
    shard: ShardId,
    kept: Option<Meta>,
) -> Result<Recovered, StartError> {
    let view = engine.view()?;
    let progress = view.progress(shard)?;
    let sessions = view.sessions(shard)?;
    let state = StateProgress {
        applied: progress.applied,
        applied_origin: progress.applied_origin,
        log_time: progress.log_time,
        merge_until: progress.merge_until,
        scan: progress.scan.map(|scan| TransferCursor {
            after: scan.cursor,
            page_no: scan.page_no,
        }),
    };
    let sessions = sessions.into_iter().map(session_state).collect();
    Ok(log.recovered(found, shard, kept, state, sessions))
}

/// How the node says that it is reached.
pub(super) fn advertised_info(
    config: &NodeConfig,
    addr: SocketAddr,
    http: SocketAddr,
) -> AdvertisedInfo {
    let advertised = config.advertise.clone().unwrap_or_else(|| addr.to_string());
    let host = advertised.rsplit_once(':').map(|(host, _)| host);
    let http = match (&config.http_advertise, host) {
        (Some(named), _) => named.clone(),
        (None, Some(host)) if http.ip().is_unspecified() => format!("{host}:{}", http.port()),
        (None, _) => http.to_string(),
    };
    AdvertisedInfo {
        addr: advertised,
        http,
        zone: config.zone.clone(),
        speaks: config.speaks.clone(),
    }
}

/// Disk, then store; a node that finds neither waits for one with an empty config.
pub(super) async fn first_config(
    data_dir: &DataDir,
    config: &NodeConfig,
    store: Option<&SnapshotStore>,
) -> (ClusterConfig, &'static str) {
    if let Some(found) = load_newest_config(&data_dir.config_dir(), config.cluster) {
        return (found, "disk");
    }
    if store.is_none() {
        tracing::warn!("no config on disk and no snapshot store: waiting for a master");
    }
    // The store is read by `follow_store`, through the one place where configs are accepted.
    (ClusterConfig::empty(config.cluster), "none")
}
