//! The node process: startup, graceful shutdown, and the exit status of each fatal error.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use catena_chainnode::RedisShards;
use catena_chainnode::runtime::{Fatal, Node, NodeConfig, NodeOptions, RunningNode, StartError};
use catena_client::KeyRange;
use catena_daemon::essential;
use catena_daemon::private_dir::SHARED_BITS;
use catena_platform::service::Stage;
use catena_proto::access::Identity;
use catena_resp::{ClusterLevel, HeadedShards, Store, sweep};
use catena_security::Security;
use futures::future::{BoxFuture, OptionFuture};
use prometheus_client::registry::Registry;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::task::JoinHandle;

use super::config::backup::BackupConfig;
use super::config::node::NodeStartup;
use super::local_cluster::LocalCluster;
use super::service_manager::notify;
use super::signals::StopSignals;
use super::start_failure::{DUPLICATE_HELP, start_failure, unassigned};
use super::{etcd, resp};
use crate::cli::exit::{DaemonExit, Failure};

/// Runs the node until a signal stops it or it fails.
pub(crate) async fn run(start: NodeStartup, security: Security) -> Result<(), Failure> {
    // Install the handlers first, so that a signal can also interrupt startup.
    let mut stop = StopSignals::of_daemon(security.clone())?;
    let what = format!("node {}", start.node);
    tracing::info!(advertise = start.advertise, zone = start.zone, dir = %start.common.dir.display(), "starting {what}");
    let (id, masters) = (start.common.cluster, &start.common.masters);
    let stored = catena_chainnode::runtime::stored_config(&start.common.dir, id);
    super::older_cluster::check_node((id, start.node), masters, stored, &security).await?;
    let cluster = LocalCluster::new(&start, &security);
    let binding = async {
        let resp = resp::BoundListener::bind(&start, &cluster);
        tokio::try_join!(resp, etcd::BoundListener::bind(&start, &cluster))
    };
    let (resp, etcd) = tokio::select! {
        bound = binding => bound?,
        () = stop.next() => return Ok(()),
    };
    notify(
        Stage::Starting,
        &format!("{what} is reading its data directory"),
    );
    let umask = PrivateUmask::set(&start.common.dir);
    let mut options = NodeOptions::default();
    options.memory_budget_bytes = start.memory_budget;
    options.disk_warn_bytes = start.disk_warn;
    options.ordered_start = start.common.ordered_start;
    let me = Identity::Node(start.node);
    options.http_routes = super::console(me, &start.advertise, &start.common, &security);
    options.security = security;
    options.load = cluster.load.clone();
    let mut metrics = Registry::default();
    resp.iter().for_each(|resp| resp.register(&mut metrics));
    etcd.iter().for_each(|etcd| etcd.register(&mut metrics));
    options.metrics = metrics.into();
    options.probe_handler = resp.as_ref().map(resp::BoundListener::probe_handler);
    options.etcd = etcd.as_ref().map(etcd::BoundListener::handle);
    options.backup = start.backup.map(BackupConfig::open).transpose()?;
    let config = NodeConfig {
        cluster: start.common.cluster,
        node: start.node,
        dir: start.common.dir,
        listen: start.common.listen,
        http: start.common.http,
        advertise: Some(start.advertise),
        http_advertise: None,
        zone: start.zone,
        masters: start.common.masters,
        snapshot_store: start.common.snapshot_store,
        engine: start.engine,
        speaks: super::supported_levels(),
    };
    let starting = Node::start_with(config, options);
    let node = tokio::select! {
        started = starting => started.map_err(|why| failed_to_start(&what, &why))?,
        () = stop.next() => return Ok(()),
    };
    cluster.pipes.get_or_init(|| node.local_pipes());
    cluster.rates.connect(node.quotas());
    let mut is_held = node.is_cut_off();
    if resp.is_some() || etcd.is_some() {
        is_held = super::hold::follow(&cluster, is_held, node.is_standby()).await;
    }
    let resp = resp.map(|bound| bound.start(is_held.clone(), &node));
    let etcd = etcd.map(|bound| bound.start(is_held, &node));
    let sweeper = start_sweeper(&cluster, &node);
    tracing::info!(addr = %node.addr, http = %node.http, "{what} is listening");
    notify(
        Stage::Ready,
        &format!("{what} is listening on {}", node.addr),
    );
    tokio::select! {
        why = node.failed() => {
            if node.restart_rebuilds_state() {
                umask.restore();
                let why = super::exec_self(&[]);
                tracing::error!(%why, "{what} cannot restart itself");
            }
            return Err(fatal_failure(&what, &node, why));
        }
        () = stop.next() => {}
    }
    sweeper.abort();
    tracing::info!("{what} is leaving its chains and shutting down");
    notify(Stage::Stopping, &format!("{what} is leaving its chains"));
    tokio::select! {
        () = leave(resp, etcd, &node) => {}
        why = node.failed() => return Err(fatal_failure(&what, &node, why)),
        // A second signal skips the handover.
        () = stop.next() => {}
    }
    node.shutdown().await;
    Ok(())
}

/// Hands the node's chains over, after the calls of Redis and etcd clients have finished.
async fn leave(
    resp: Option<resp::RunningListener>,
    etcd: Option<etcd::RunningListener>,
    node: &RunningNode,
) {
    tokio::join!(
        OptionFuture::from(resp.map(resp::RunningListener::stop)),
        OptionFuture::from(etcd.map(etcd::RunningListener::stop)),
    );
    node.leave().await;
}

fn fatal_failure(what: &str, node: &RunningNode, why: Fatal) -> Failure {
    if let Some(evidence) = node.duplicate() {
        return Failure::daemon(
            DaemonExit::AlreadyRunning,
            "already_running",
            what,
            format!("a copy of this node is running: {evidence}"),
            DUPLICATE_HELP,
        );
    }
    match why {
        Fatal::Disk => Failure::daemon(
            DaemonExit::DiskFailed,
            "disk_failed",
            what,
            "disk failure",
            "check the disk and the node's log, then restart it; a failed fsync is never retried",
        ),
        Fatal::Bug => Failure::daemon(
            DaemonExit::Failed,
            "bug",
            what,
            "an essential task or thread panicked",
            "this is a bug: report it with the node's log, keep a copy of its data directory, \
             and restart it",
        ),
    }
}

fn failed_to_start(what: &str, error: &StartError) -> Failure {
    if let StartError::Listen { addr, why } = error
        && let Some(failure) = unassigned(*addr, why)
    {
        return failure;
    }
    start_failure(what, error.exit_status(), error)
}

/// Starts the sweeper of Redis collections. Any node can be a head, so one without a listener for
/// Redis clients runs it too. The task may be aborted at any time, and connects once it has work.
pub(super) fn start_sweeper(cluster: &LocalCluster, node: &RunningNode) -> JoinHandle<()> {
    let connect = cluster.connector(Some(&Identity::Node(cluster.node)));
    let store = Store::new(Box::new(move || connect(Store::client_options())));
    let shards = Box::new(LocalShards(RedisShards::of(node)));
    essential::spawn("sweeper", sweep(store, shards, cluster_level(node)))
}

/// Returns the level that decides the format of new Redis collections.
pub(super) fn cluster_level(node: &RunningNode) -> ClusterLevel {
    let shards = RedisShards::of(node);
    ClusterLevel(Box::new(move || shards.level()))
}

struct LocalShards(RedisShards);

impl HeadedShards for LocalShards {
    fn list(&self) -> BTreeMap<KeyRange, u64> {
        self.0.list()
    }

    fn has_quota(&self) -> bool {
        self.0.has_quota()
    }

    fn defer_evictions(&self, key: &Arc<Bytes>) {
        self.0.defer_evictions(key);
    }

    fn may_have_rows(&self, range: KeyRange) -> BoxFuture<'_, bool> {
        Box::pin(self.0.may_have_rows(range))
    }

    fn headers(&self, keys: Vec<Bytes>) -> BoxFuture<'_, Option<Vec<Option<Bytes>>>> {
        Box::pin(self.0.headers(keys))
    }
}

/// The narrowed umask of a node, with the original one. It makes the files of the storage engine
/// private.
///
/// A master keeps its umask, because nodes that run as another user may read the snapshots that it
/// writes. It sets the modes of its own files explicitly.
#[derive(Debug)]
pub(super) struct PrivateUmask(Mode);

impl PrivateUmask {
    /// Makes all new files private, except for the parents of `data_dir` and the directory of a
    /// snapshot store.
    pub(super) fn set(data_dir: &Path) -> Self {
        if let Some(parent) = data_dir.parent() {
            // Opening the data directory reports the error.
            let _ = std::fs::create_dir_all(parent);
        }
        let original = umask(Mode::from_raw_mode(SHARED_BITS));
        catena_snapshots::keep_directory_umask(original.as_raw_mode());
        Self(original)
    }

    /// Restores the original umask, for a program that replaces this process.
    pub(super) fn restore(self) {
        umask(self.0);
    }
}
