//! Creates a local cluster, or reopens the one in an existing directory.
//!
//! With masters, the masters bootstrap the cluster from the nodes that register. Without masters,
//! the initial config is written directly to the snapshot store.

use bytes::Bytes;
use catena_chainnode::runtime::data_dir;
use catena_master::state::bootstrap;
use catena_proto::config::{ClusterConfig, NodeInfo, Settings};
use catena_proto::ids::{ClusterId, DiskId, NodeId};
use catena_proto::level::Level;
use catena_security::Security;

use super::credentials::{self, Credentials};
use super::layout::{BootstrapEntry, ClusterFile, Layout, NodeEntry, write_json_atomically};
use super::ports::{self, Claims};
use super::{Args, randomness, store};
use crate::cli::exit::Failure;
use crate::cli::output::note;
use crate::config::settings_file;
use crate::serve;

/// Default number of masters.
const MASTERS_DEFAULT: u32 = 3;
/// Default number of nodes.
const NODES_DEFAULT: u32 = 3;
/// Default number of replicas per shard, if there are enough nodes.
const REPLICAS_DEFAULT: u32 = 3;

/// A local cluster whose processes are ready to be started.
#[derive(Debug)]
pub(super) struct LocalCluster {
    /// The IDs and addresses of the cluster and its processes.
    pub(super) cluster: ClusterFile,
    /// The config in the snapshot store, for a cluster without masters; otherwise `None`.
    pub(super) config: Option<ClusterConfig>,
    /// The credentials of a secured cluster.
    pub(super) credentials: Option<Credentials>,
    _ports: Claims,
}

/// Creates a cluster: picks its ID and ports, and writes the files that its processes need.
pub(super) async fn create(args: &Args, layout: &Layout) -> Result<LocalCluster, Failure> {
    let settings = settings_file::read(args.settings.as_deref())?;
    let masters = args.masters.unwrap_or(MASTERS_DEFAULT);
    let nodes = args.nodes.unwrap_or(NODES_DEFAULT);
    let replicas = args.replicas.unwrap_or_else(|| REPLICAS_DEFAULT.min(nodes));
    let cluster_id = randomness::cluster_id()?;
    let split_keys = split_keys(args)?;
    let mut claims = Claims::default();
    let mut entries = |count: u32| -> Result<Vec<NodeEntry>, Failure> {
        let entry = |id| {
            Ok(NodeEntry {
                id,
                addr: claims.choose()?,
                http: claims.choose()?,
                resp: None,
                etcd: None,
                zone: String::new(),
            })
        };
        (1..=u64::from(count)).map(entry).collect()
    };
    let mut cluster = ClusterFile {
        cluster_id,
        engine: args.engine.unwrap_or_default().to_string(),
        masters: entries(masters)?,
        nodes: entries(nodes)?,
        to_bootstrap: None,
        secure: args.secure,
    };
    assign_client_ports(&mut cluster, &mut claims)?;
    let zones = args.zones.iter().flatten().cycle();
    for (node, zone) in cluster.nodes.iter_mut().zip(zones) {
        node.zone.clone_from(zone);
    }
    let plan = plan(cluster_id, &cluster.nodes, &split_keys, replicas, settings);
    // Validate the plan before anything is written.
    bootstrap::initial_config(plan.clone()).map_err(|why| invalid_plan(&why))?;
    layout.begin_creation()?;
    write_json_atomically(&layout.flags_file(), &creation_flags(args)?)?;
    let credentials = credentials::prepare(layout, &cluster)?;
    if masters == 0 {
        let signer = credentials::signer(credentials.as_ref());
        let config = write_initial_config(layout, plan, &signer).await?;
        layout.finish_creation(&cluster)?;
        return Ok(LocalCluster {
            cluster,
            config: Some(config),
            credentials,
            _ports: claims,
        });
    }
    store::create(layout)?;
    if let Some(path) = &args.settings {
        // A master's restart must not depend on a file that the user may move.
        std::fs::copy(path, layout.settings_file()).map_err(|why| {
            Failure::local(
                format!("copying {}", path.display()),
                why,
                "check that the cluster directory is writable",
            )
        })?;
    }
    cluster.to_bootstrap = Some(BootstrapEntry {
        replicas,
        nodes: u32::try_from(cluster.nodes.len()).unwrap_or(0),
        split_keys,
        settings: args.settings.is_some(),
    });
    layout.finish_creation(&cluster)?;
    Ok(LocalCluster {
        cluster,
        config: None,
        credentials,
        _ports: claims,
    })
}

/// Gives ports for Redis and etcd clients to each node that has none, as in a directory of an earlier
/// release, or whose port another program has taken. Returns true if a node got one.
fn assign_client_ports(cluster: &mut ClusterFile, claims: &mut Claims) -> Result<bool, Failure> {
    let mut is_changed = false;
    for node in &mut cluster.nodes {
        // If the gRPC port is taken too, the node of a killed `dev` is still exiting.
        let is_ours = |addr| ports::is_free(addr) || !ports::is_free(node.addr);
        for port in [&mut node.resp, &mut node.etcd] {
            if !port.is_some_and(is_ours) {
                *port = Some(claims.choose()?);
                is_changed = true;
            }
        }
    }
    Ok(is_changed)
}

fn plan(
    cluster: ClusterId,
    nodes: &[NodeEntry],
    split_keys: &[String],
    replicas: u32,
    settings: Settings,
) -> bootstrap::Plan {
    bootstrap::Plan {
        cluster,
        nodes: nodes.iter().map(node_info).collect(),
        split_keys: split_keys
            .iter()
            .map(|key| Bytes::copy_from_slice(key.as_bytes()))
            .collect(),
        replicas: usize::try_from(replicas).unwrap_or(usize::MAX),
        settings,
    }
}

/// Bootstraps a cluster without masters: formats the data directories and writes the initial
/// config.
async fn write_initial_config(
    layout: &Layout,
    mut plan: bootstrap::Plan,
    signer: &Security,
) -> Result<ClusterConfig, Failure> {
    for info in &mut plan.nodes {
        let dir = layout.node_dir(info.node.get());
        let disk = data_dir::format(&dir, plan.cluster, info.node);
        info.disk = disk.map_err(|why| {
            Failure::local(
                format!("creating the data directory of node {}", info.node),
                why,
                "choose another directory with --dir",
            )
        })?;
    }
    let mut config = bootstrap::grouped_config(plan).map_err(|why| invalid_plan(&why))?;
    // All processes run this build, and there is no master to raise the level later.
    config.level = Level::NEWEST;
    store::write(layout, &config, signer).await?;
    Ok(config)
}

fn node_info(entry: &NodeEntry) -> NodeInfo {
    NodeInfo {
        node: NodeId::new(entry.id),
        // Assigned when the data directory is formatted.
        disk: DiskId::new(0),
        addr: entry.addr.to_string(),
        http: entry.http.to_string(),
        zone: entry.zone.clone(),
    }
}

fn split_keys(args: &Args) -> Result<Vec<String>, Failure> {
    if let Some(keys) = &args.split_keys {
        serve::split_keys(None, Some(keys))
            .map_err(|failure| Failure::usage("--split-keys", failure.why, failure.help))?;
        return Ok(keys.clone());
    }
    let shards = usize::try_from(args.shards.unwrap_or(1)).unwrap_or(usize::MAX);
    let keys = bootstrap::even_split_keys(shards).map_err(|why| invalid_plan(&why))?;
    // The keys are hex digits, so the conversion is lossless.
    let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
    Ok(keys.iter().map(text).collect())
}

fn invalid_plan(why: &bootstrap::BootstrapError) -> Failure {
    Failure::usage(
        "planning the cluster",
        why.to_string(),
        "`catena dev --help` explains the flags",
    )
}

/// Returns the creation flags that `cluster.json` does not record; null for a flag that was not
/// given.
fn creation_flags(args: &Args) -> Result<serde_json::Value, Failure> {
    let settings = args
        .settings
        .as_deref()
        .map(|path| settings_file::read(Some(path)));
    Ok(serde_json::json!({
        "--shards": args.shards,
        "--split-keys": args.split_keys,
        "--replicas": args.replicas,
        "--settings": settings.transpose()?,
        "--zones": args.zones,
    }))
}

/// Reopens the cluster in the directory. Fails if a flag differs from the one it was created with.
pub(super) async fn reopen(
    args: &Args,
    layout: &Layout,
    mut cluster: ClusterFile,
) -> Result<LocalCluster, Failure> {
    let differs = |given: Option<u32>, stored: usize| {
        given.is_some_and(|given| usize::try_from(given) != Ok(stored))
    };
    let engine_differs = args
        .engine
        .is_some_and(|engine| engine.as_str() != cluster.engine);
    // The command that created the cluster also starts it again, so it can be repeated after a
    // kill.
    let given = creation_flags(args)?;
    let stored = std::fs::read(layout.flags_file()).unwrap_or_default();
    let stored: serde_json::Value = serde_json::from_slice(&stored).unwrap_or_default();
    let changed =
        |flag: &'static str| (flag, !given[flag].is_null() && given[flag] != stored[flag]);
    let flag = [
        ("--nodes", differs(args.nodes, cluster.nodes.len())),
        ("--masters", differs(args.masters, cluster.masters.len())),
        ("--engine", engine_differs),
        ("--secure", args.secure && !cluster.secure),
        changed("--shards"),
        changed("--split-keys"),
        changed("--replicas"),
        changed("--settings"),
        changed("--zones"),
    ];
    if let Some((flag, _)) = flag.iter().find(|(_, given)| *given) {
        return Err(Failure::usage(
            format!("{flag} with --dir {}", layout.dir().display()),
            "the directory already holds a cluster that was created with a different value",
            format!("omit {flag}, or choose a new directory"),
        ));
    }
    let mut claims = Claims::default();
    for entry in cluster.masters.iter().chain(&cluster.nodes) {
        let addrs = [entry.addr, entry.http]
            .into_iter()
            .chain(entry.resp)
            .chain(entry.etcd);
        addrs.for_each(|addr| claims.renew(addr));
    }
    if assign_client_ports(&mut cluster, &mut claims)? {
        layout.write_cluster(&cluster)?;
    }
    let credentials = credentials::prepare(layout, &cluster)?;
    let config = if cluster.masters.is_empty() {
        // The stored config is needed only to finish creating chains; nodes start from their own
        // disks.
        let signer = credentials::signer(credentials.as_ref());
        let newest = store::newest(layout, cluster.cluster_id, &signer);
        match tokio::time::timeout(store::TIMEOUT, newest).await {
            // A replaced CA invalidates the signatures. The nodes' config is signed later.
            Ok(Err(_)) if cluster.secure => None,
            Ok(newest) => Some(newest?),
            Err(_) => {
                note("the snapshot store does not respond: starting without it\n");
                None
            }
        }
    } else {
        // Nodes start from their own disks; nothing here may depend on the store.
        store::create(layout)?;
        None
    };
    Ok(LocalCluster {
        cluster,
        config,
        credentials,
        _ports: claims,
    })
}
