//! The start-up config of a node: flag over `CATENA_*` variable over file.
//!
//! Everything that is not here is a *setting*: it lives in the cluster's state,
//! is versioned, and needs no restart.

use std::net::SocketAddr;
use std::path::PathBuf;

use catena_chainnode::engine::EngineKind;
use catena_chainnode::runtime::MEMORY_BUDGET_BYTES_MIN;
use catena_input::address;
use catena_input::quantity::size;
use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::limits::ZONE_BYTES_MAX;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use super::keys::{self, Startup, key, read};
use crate::cli::exit::{DaemonExit, Failure};
use crate::config::schema::{self, List, NodeFile};

/// Parses an engine's name, and lists the names in help and completions.
pub(crate) fn engine_parser() -> impl TypedValueParser<Value = EngineKind> {
    PossibleValuesParser::new(EngineKind::ALL.map(EngineKind::as_str))
        .try_map(|name| name.parse::<EngineKind>())
}

/// Parses a memory budget, and refuses one that no node can run in.
pub(crate) fn memory_budget(text: &str) -> Result<u64, String> {
    let bytes = size(text)?;
    if bytes < MEMORY_BUDGET_BYTES_MIN {
        let min = crate::cli::output::format_bytes(MEMORY_BUDGET_BYTES_MIN);
        return Err(format!("`{text}` is less than the {min} that a node needs"));
    }
    Ok(bytes)
}

/// Where the daemon's keys come from; each is a flag, a variable and a key of the file.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct NodeFlags {
    /// Read keys from this TOML file; flags and variables win over it
    #[arg(long, env = "CATENA_CONFIG", value_name = "FILE", value_parser = crate::cli::arguments::path())]
    pub(crate) config: Option<PathBuf>,
    /// The cluster that the node belongs to (32 hex digits or a UUID; `uuidgen` makes one for a new cluster)
    #[arg(long, env = "CATENA_CLUSTER_ID", value_name = "ID", value_parser = schema::cluster_id)]
    pub(crate) cluster_id: Option<ClusterId>,
    /// The node's number, stable over restarts
    #[arg(long, env = "CATENA_NODE_ID", value_name = "N")]
    pub(crate) node_id: Option<u64>,
    /// The node's folder
    #[arg(long, env = "CATENA_DIR", value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// The gRPC address to listen on [default: 127.0.0.1:7401]
    #[arg(long, env = "CATENA_LISTEN", value_name = "ADDR", value_parser = address::listen)]
    pub(crate) listen: Option<SocketAddr>,
    /// The gRPC address that others reach the node at, HOST:PORT [default: the listen address; for 0.0.0.0, the one on the route to the masters]
    #[arg(long, env = "CATENA_ADVERTISE", value_name = "ADDR", value_parser = address::parse)]
    pub(crate) advertise: Option<String>,
    /// The HTTP address for /livez, /readyz and /metrics [default: 127.0.0.1:7402]
    #[arg(long, env = "CATENA_HTTP", value_name = "ADDR", value_parser = address::listen)]
    pub(crate) http: Option<SocketAddr>,
    /// The failure domain that the node is in
    #[arg(long, env = "CATENA_ZONE", value_name = "NAME")]
    pub(crate) zone: Option<String>,
    /// The masters, HOST:PORT,HOST:PORT; none is fine
    #[arg(
        long,
        env = "CATENA_MASTERS",
        value_name = "LIST",
        value_delimiter = ','
    )]
    pub(crate) masters: Option<Vec<String>>,
    /// Where the snapshots of the cluster's state are, such as file:///srv/catena
    #[arg(long, env = "CATENA_SNAPSHOT_STORE", value_name = "URL")]
    pub(crate) snapshot_store: Option<String>,
    /// What keeps the state on disk [default: fjall]
    #[arg(long, env = "CATENA_ENGINE", value_parser = engine_parser(), value_name = "NAME")]
    pub(crate) engine: Option<EngineKind>,
    /// Memory for caches, buffers and requests, such as 4GiB [default: a quarter of the machine's or the cgroup's]
    #[arg(long, env = "CATENA_MEMORY_BUDGET", value_parser = memory_budget, value_name = "SIZE")]
    pub(crate) memory_budget: Option<u64>,
    /// Warn when less disk space is free, such as 20GiB; 0 never warns [default: a fifth of the disk, at most 2GiB]
    #[arg(long, env = "CATENA_DISK_WARN", value_parser = size, value_name = "SIZE")]
    pub(crate) disk_warn: Option<u64>,
}

/// The keys in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeStart {
    /// The cluster that the node belongs to.
    pub(crate) cluster: ClusterId,
    /// The node.
    pub(crate) node: NodeId,
    /// Its folder.
    pub(crate) dir: PathBuf,
    /// Its gRPC address.
    pub(crate) listen: SocketAddr,
    /// Where others reach it.
    pub(crate) advertise: String,
    /// Its HTTP address.
    pub(crate) http: SocketAddr,
    /// Its failure domain; empty when unset.
    pub(crate) zone: String,
    /// The masters, possibly none.
    pub(crate) masters: Vec<String>,
    /// Where snapshots are, if anywhere.
    pub(crate) snapshot_store: Option<String>,
    /// What keeps the state on disk.
    pub(crate) engine: EngineKind,
    /// Its memory budget in bytes, unless it is the default.
    pub(crate) memory_budget: Option<u64>,
    /// Its warning threshold for free disk space in bytes, unless it is the default.
    pub(crate) disk_warn: Option<u64>,
    /// The logging keys, and warnings about the other keys.
    pub(crate) startup: Startup,
}

/// Reads the file, if one is named, and puts flags and variables over it.
pub(crate) fn resolve(flags: NodeFlags) -> Result<NodeStart, Failure> {
    let text = read(flags.config.as_deref())?;
    merge(flags, &text)
}

fn merge(flags: NodeFlags, file: &str) -> Result<NodeStart, Failure> {
    let name = flags
        .config
        .as_ref()
        .map_or_else(|| "the config".into(), |p| p.display().to_string());
    let file: NodeFile = schema::start_config(file).map_err(|why| {
        bad(
            name,
            why,
            "`catena serve node --help` lists the keys; everything else is a cluster setting",
        )
    })?;
    let mut startup = Startup::new(file.log, file.log_format)?;
    let cluster = key(
        "cluster_id",
        flags.cluster_id,
        file.cluster_id,
        schema::cluster_id,
    )?;
    let engine = key("engine", flags.engine, file.engine, |name| {
        name.to_lowercase()
            .parse::<EngineKind>()
            .map_err(|why| why.to_string())
    })?;
    let listen = keys::listen("listen", flags.listen, file.listen, 7401)?;
    let masters = masters(flags.masters.or(file.masters.map(List::into_items)))?;
    let file_advertise = file.advertise.filter(|_| flags.advertise.is_none());
    let advertise = key("advertise", flags.advertise, file_advertise, address::parse)?;
    let zone = flags.zone.or(file.zone.map(|zone| zone.to_string()));
    let zone = zone.unwrap_or_default();
    if zone.len() > ZONE_BYTES_MAX {
        let why = format!("the name is longer than {ZONE_BYTES_MAX} bytes");
        return Err(bad("zone", why, "choose a shorter name"));
    }
    if !zone.is_ascii() || zone.trim() != zone {
        startup.warn(format!(
            "zone {zone:?} has non-ASCII characters or outer spaces; zones are compared byte for byte"
        ));
    }
    let cluster = needed(cluster, "cluster_id")?;
    let node = NodeId::new(keys::id("node_id", flags.node_id, file.node_id)?);
    let dir = startup.dir(flags.dir.or(file.dir))?;
    // The masters' names may not resolve while they are down, and a restart must work then.
    let advertise = startup
        .advertise(advertise, listen, &masters)
        .or_else(|no_route| {
            let stored = catena_chainnode::runtime::stored_address(&dir, cluster, node);
            let stored = stored.ok_or(no_route)?;
            startup.warn(format!(
                "no route to a master: advertising {stored}, as at the last start"
            ));
            Ok::<_, Failure>(stored)
        })?;
    Ok(NodeStart {
        cluster,
        node,
        dir,
        listen,
        advertise,
        http: keys::listen("http", flags.http, file.http, 7402)?,
        zone,
        masters,
        snapshot_store: keys::snapshot_store(flags.snapshot_store.or(file.snapshot_store))?,
        engine: engine.unwrap_or_default(),
        memory_budget: key(
            "memory_budget",
            flags.memory_budget,
            file.memory_budget,
            memory_budget,
        )?,
        disk_warn: key("disk_warn", flags.disk_warn, file.disk_warn, size)?,
        startup,
    })
}

/// Checks the masters' addresses one by one.
pub(crate) fn masters(list: Option<Vec<String>>) -> Result<Vec<String>, Failure> {
    let list = list.unwrap_or_default();
    let words = list.iter().flat_map(|item| address::split_list(item));
    words
        .map(|word| {
            address::parse(word).map_err(|why| {
                bad(
                    format!("master {word:?}"),
                    why,
                    "name each master as HOST:PORT",
                )
            })
        })
        .collect()
}

/// The value of a key that has no default.
pub(crate) fn needed<T>(value: Option<T>, key: &str) -> Result<T, Failure> {
    value.ok_or_else(|| {
        let flag = key.replace('_', "-");
        let variable = key.to_uppercase();
        bad(
            key,
            "it is not set",
            &format!(
                "pass --{flag}, set CATENA_{variable}, or write `{key} = …` into the --config file"
            ),
        )
    })
}

/// A start-up config that cannot be used.
pub(crate) fn bad(what: impl Into<String>, why: impl Into<String>, help: &str) -> Failure {
    Failure::daemon(DaemonExit::BadConfig, "bad_config", what, why, help)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        cluster_id = "0000000000000000000000000000002a"
        node_id = 3
        dir = "/srv/catena"
        listen = "0.0.0.0:7000"
        advertise = "node-3:7000"
        masters = ["m1:1", "m2:2"]
        engine = "memory"
    "#;

    #[test]
    fn a_flag_wins_over_the_file_and_the_file_over_the_default() {
        let flags = NodeFlags {
            node_id: Some(4),
            ..NodeFlags::default()
        };
        let start = merge(flags, FILE).expect("complete");
        assert_eq!(start.node, NodeId::new(4));
        assert_eq!(start.cluster, ClusterId::new(42));
        assert_eq!(start.advertise, "node-3:7000");
        assert_eq!(start.masters, ["m1:1", "m2:2"]);
        assert_eq!(start.engine, EngineKind::Memory);
        assert_eq!(start.http.port(), 7402);
    }

    fn with(line: &str) -> Result<NodeStart, Failure> {
        let name = line.split(' ').next().expect("a key");
        let others = FILE.lines().filter(|l| !l.trim().starts_with(name));
        let file: Vec<&str> = others.chain([line]).collect();
        merge(NodeFlags::default(), &file.join("\n"))
    }

    #[test]
    fn ordinary_forms_give_the_same_config() {
        let clean = merge(NodeFlags::default(), FILE).expect("complete");
        for line in [
            "cluster_id = '00000000-0000-0000-0000-00000000002A'",
            "node_id = '3'",
            "masters = 'm1:1, m2:2'",
            "masters = ['http://m1:1', 'm2:2']",
            "http = 'localhost:7402'",
            "engine = 'Memory'",
            "snapshot_store = ''",
        ] {
            assert_eq!(with(line).expect(line), clean, "{line}");
        }
        let store = with("snapshot_store = '/srv/s'").expect("a directory");
        assert_eq!(store.snapshot_store.as_deref(), Some("file:///srv/s"));
    }

    #[test]
    fn a_value_that_cannot_work_is_refused_by_name() {
        let zone = format!("zone = '{}'", "z".repeat(ZONE_BYTES_MAX + 1));
        for line in [
            "node_id = 0",
            "dir = ''",
            "listen = 7000",
            "log_format = 'xml'",
            &zone,
        ] {
            let failure = with(line).expect_err(line);
            assert_eq!(failure.status, 2);
            assert!(line.starts_with(&failure.what), "{failure:?}");
        }
    }

    #[test]
    fn a_wildcard_is_never_advertised() {
        let file = FILE.replace("advertise", "# advertise");
        let with_masters = |masters: &[&str]| {
            let flags = NodeFlags {
                masters: Some(masters.iter().map(ToString::to_string).collect()),
                ..NodeFlags::default()
            };
            merge(flags, &file)
                .map(|start| start.advertise)
                .map_err(|failure| failure.what)
        };
        assert_eq!(with_masters(&["127.0.0.1:1"]), Ok("127.0.0.1:7000".into()));
        assert_eq!(with_masters(&[]), Err("advertise".into()));
    }

    #[test]
    fn an_unknown_key_is_named_and_has_status_2() {
        let failure = merge(NodeFlags::default(), "lease_ms = 5").expect_err("unknown key");
        assert_eq!(failure.status, 2);
        assert!(failure.why.contains("lease_ms"), "{}", failure.why);
    }

    #[test]
    fn a_missing_key_says_the_three_ways_to_set_it() {
        let failure = merge(NodeFlags::default(), "").expect_err("nothing is set");
        assert_eq!(failure.status, 2);
        assert!(
            failure.help.contains("--cluster-id") && failure.help.contains("CATENA_CLUSTER_ID")
        );
    }

    #[test]
    fn a_memory_budget_is_a_size_or_a_number_of_bytes_and_has_a_minimum() {
        let budget = |value: &str| {
            let start = merge(
                NodeFlags::default(),
                &format!("{FILE}\nmemory_budget = {value}"),
            );
            start
                .map(|start| start.memory_budget)
                .map_err(|failure| failure.why)
        };
        for value in ["'2GiB'", "'2048 MiB'", "2147483648"] {
            assert_eq!(budget(value), Ok(Some(2 << 30)));
        }
        for (value, cause) in [("512", "less than"), ("'2G'", "GiB"), ("1.5", "1.5GiB")] {
            let why = budget(value).expect_err("refused");
            assert!(why.contains(cause), "{why}");
        }
    }

    #[test]
    fn the_disk_warning_threshold_is_a_size() {
        let with = |value| {
            merge(
                NodeFlags::default(),
                &format!("{FILE}\ndisk_warn = {value}"),
            )
        };
        assert_eq!(with("'20GiB'").expect("valid").disk_warn, Some(20 << 30));
        assert_eq!(with("0").expect("valid").disk_warn, Some(0));
        assert_eq!(with("'10%'").expect_err("no size").status, 2);
    }

    #[test]
    fn an_engine_that_nobody_knows_is_refused() {
        let failure = merge(NodeFlags::default(), "engine = 'papyrus'").expect_err("unknown");
        assert!(failure.why.contains("papyrus"), "{}", failure.why);
    }
}
