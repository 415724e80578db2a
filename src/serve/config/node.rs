//! Startup configuration of a node.

use std::net::SocketAddr;

use catena_chainnode::engine::EngineKind;
use catena_chainnode::runtime::MEMORY_BUDGET_BYTES_MIN;
use catena_input::address;
use catena_input::quantity::size;
use catena_proto::access::Identity;
use catena_proto::ids::NodeId;
use catena_proto::limits::ZONE_BYTES_MAX;
use catena_resp::{ServiceName, Version};
use catena_security::TlsMode;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use super::backup::{BackupConfig, BackupFlags};
use super::etcd::{EtcdFlags, EtcdStartup};
use super::{CommonConfig, CommonFlags, bad_config, key, listen_key, process_id};
use crate::cli::exit::Failure;
use crate::config::schema::NodeFile;

/// The default gRPC port of a node.
pub(crate) const DEFAULT_PORT: u16 = 7401;

/// Parses an engine's name, and lists the names in help and completions.
pub(crate) fn engine_parser() -> impl TypedValueParser<Value = EngineKind> {
    let value = |kind: EngineKind| {
        let old_name = Some(kind.as_str()).filter(|old| *old != kind.name());
        PossibleValue::new(kind.name()).aliases(old_name)
    };
    PossibleValuesParser::new(EngineKind::ALL.map(value)).try_map(|name| name.parse::<EngineKind>())
}

/// Parses a memory budget, and rejects one below a node's minimum.
pub(crate) fn memory_budget(text: &str) -> Result<u64, String> {
    let bytes = size(text)?;
    if bytes < MEMORY_BUDGET_BYTES_MIN {
        let min = crate::cli::output::format_bytes(MEMORY_BUDGET_BYTES_MIN);
        return Err(format!("`{text}` is less than the {min} that a node needs"));
    }
    Ok(bytes)
}

/// Arguments of `catena serve node`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct NodeFlags {
    /// Node ID, from 1; unique in the cluster and stable across restarts (required without
    /// --pod-name)
    #[arg(long, env = "CATENA_NODE_ID", value_name = "N")]
    node_id: Option<u64>,
    #[command(flatten)]
    pub(crate) common: CommonFlags,
    /// Address to listen on for Redis clients, such as 127.0.0.1:6379 [default: none]
    #[arg(long, env = "CATENA_RESP_LISTEN", value_name = "ADDR", value_parser = address::parse)]
    resp_listen: Option<String>,
    /// Address that Sentinel clients are told to dial [default: the host of --advertise, with the
    /// port of --resp-listen]
    #[arg(long, env = "CATENA_RESP_ADVERTISE", value_name = "ADDR", value_parser = address::parse)]
    resp_advertise: Option<String>,
    /// Name of the service that Sentinel clients ask for, such as mymaster; the same on every node
    /// [default: catena]
    #[arg(long, env = "CATENA_RESP_SENTINEL_NAME", value_name = "NAME")]
    resp_sentinel_name: Option<ServiceName>,
    /// Release of Redis to report, for clients that demand a certain one; it changes no behavior
    /// [default: 7.0.15]
    #[arg(long, env = "CATENA_RESP_VERSION", value_name = "VERSION")]
    resp_version: Option<Version>,
    /// Run without Redis clients if their port is not free
    #[arg(long, hide = true)]
    resp_optional: bool,
    #[command(flatten)]
    etcd: EtcdFlags,
    /// Let Redis and etcd clients connect and send passwords without TLS, as behind a service mesh;
    /// anyone on the way can then read them [default: false]
    #[arg(long, env = "CATENA_PLAINTEXT_PASSWORDS", value_name = "BOOL", value_parser = parse_bool,
          num_args = 0..=1, default_missing_value = "true")]
    plaintext_passwords: Option<bool>,
    /// Failure domain, such as a rack or availability zone; chains are spread over zones [default:
    /// none]
    #[arg(long, env = "CATENA_ZONE", value_name = "NAME")]
    zone: Option<String>,
    /// Storage engine [default: lsm, formerly named fjall]
    #[arg(long, env = "CATENA_ENGINE", value_parser = engine_parser(), value_name = "NAME")]
    engine: Option<EngineKind>,
    /// Memory for caches, buffers and requests, such as 4GiB [default: a quarter of the machine's
    /// or cgroup's memory]
    #[arg(long, env = "CATENA_MEMORY_BUDGET", value_parser = memory_budget, value_name = "SIZE")]
    memory_budget: Option<u64>,
    /// Raise the DISK_LOW alarm below this much free space, such as 20GiB; 0 disables it [default:
    /// a fifth of the disk, at most 2GiB]
    #[arg(long, env = "CATENA_DISK_WARN", value_parser = size, value_name = "SIZE")]
    disk_warn: Option<u64>,
    #[command(flatten)]
    backup: BackupFlags,
}

/// The resolved configuration of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeStartup {
    pub(crate) common: CommonConfig,
    pub(crate) node: NodeId,
    /// The address that clients and peers dial.
    pub(crate) advertise: String,
    /// The address for Redis clients; `None` if their listener is off.
    pub(crate) resp_listen: Option<SocketAddr>,
    /// The address that Sentinel clients dial; `None` for the default.
    pub(crate) resp_advertise: Option<String>,
    /// True if the node also starts when it cannot listen there.
    pub(crate) resp_optional: bool,
    pub(crate) resp_sentinel_name: ServiceName,
    pub(crate) resp_version: Version,
    /// `None` if the listener for etcd clients is off.
    pub(crate) etcd: Option<EtcdStartup>,
    /// True if the ports for Redis and etcd clients treat plaintext as TLS.
    pub(crate) plaintext_passwords: bool,
    /// The failure domain; empty if unset.
    pub(crate) zone: String,
    pub(crate) engine: EngineKind,
    /// The memory budget in bytes; `None` for the default.
    pub(crate) memory_budget: Option<u64>,
    /// The warning threshold for free disk space in bytes; `None` for the default.
    pub(crate) disk_warn: Option<u64>,
    pub(crate) backup: Option<BackupConfig>,
}

/// Reads the `--config` file, if there is one, and merges the flags and variables over it.
pub(crate) fn resolve(flags: NodeFlags) -> Result<NodeStartup, Failure> {
    let text = flags.common.read_file()?;
    merge(flags, &text)
}

fn merge(flags: NodeFlags, file: &str) -> Result<NodeStartup, Failure> {
    let mut file: NodeFile = flags.common.parse_file(file, "node")?;
    let engine = key("engine", flags.engine, file.engine.take(), |name| {
        let engine = name.to_lowercase().parse::<EngineKind>();
        engine.map_err(|why| why.to_string())
    })?;
    let id = flags.node_id.or(flags.common.pod_id());
    let node = NodeId::new(process_id("node_id", id, file.node_id.take())?);
    let me = Identity::Node(node);
    let mut common = CommonConfig::resolve(flags.common, file.take_common(), &me, DEFAULT_PORT)?;
    let backup = flags.backup.resolve(&mut file, &mut common.warnings)?;
    let etcd = flags.etcd.resolve(&mut file)?;
    let resp_listen = listen_key("resp_listen", flags.resp_listen, file.resp_listen)?;
    let (flag, in_file) = (flags.resp_sentinel_name, file.resp_sentinel_name);
    let resp_sentinel_name = key("resp_sentinel_name", flag, in_file, str::parse)?;
    let (flag, in_file) = (flags.resp_version, file.resp_version);
    let resp_version = key("resp_version", flag, in_file, str::parse)?;
    let etcd_listen = etcd.as_ref().map(|etcd| etcd.listen);
    check_distinct(&common, resp_listen, etcd_listen)?;
    common.check_closed(&[("resp_listen", resp_listen), ("etcd_listen", etcd_listen)])?;
    let (flag, in_file) = (flags.plaintext_passwords, file.plaintext_passwords);
    let plaintext_passwords =
        key("plaintext_passwords", flag, in_file, parse_bool)?.unwrap_or(false);
    if plaintext_passwords && common.security.tls < TlsMode::Dial {
        let why = "this node has no users, because nodes and masters exchange them only over TLS";
        let help = "set `tls` to \"require\" and `auth` to \"enforce\"; Redis and etcd clients \
                    then still need no TLS";
        return Err(bad_config("plaintext_passwords", why, help));
    }
    let zone = flags.zone.or(file.zone.map(|zone| zone.to_string()));
    let zone = zone.unwrap_or_default();
    if zone.len() > ZONE_BYTES_MAX {
        let why = format!("the name is longer than {ZONE_BYTES_MAX} bytes");
        return Err(bad_config("zone", why, "choose a shorter name"));
    }
    if !zone.is_ascii() || zone.trim() != zone {
        common.warnings.push(format!(
            "zone {zone:?} has non-ASCII characters or outer spaces; zones are compared byte for byte"
        ));
    }
    // The masters' names may not resolve while they are down, and a restart must work then.
    let advertise = common.dialable_address().or_else(|no_route| {
        let stored = catena_chainnode::runtime::stored_config(&common.dir, common.cluster);
        let stored = stored.and_then(|config| Some(config.nodes.get(&node)?.addr.clone()));
        let stored = stored.ok_or(no_route)?;
        common.warnings.push(format!(
            "no route to a master: advertising {stored}, as at the last start"
        ));
        Ok::<_, Failure>(stored)
    })?;
    Ok(NodeStartup {
        common,
        node,
        advertise,
        resp_listen,
        resp_advertise: key(
            "resp_advertise",
            flags.resp_advertise,
            file.resp_advertise,
            address::parse,
        )?,
        resp_optional: flags.resp_optional,
        resp_sentinel_name: resp_sentinel_name.unwrap_or_default(),
        resp_version: resp_version.unwrap_or_default(),
        etcd,
        plaintext_passwords,
        zone,
        engine: engine.unwrap_or_default(),
        memory_budget: key(
            "memory_budget",
            flags.memory_budget,
            file.memory_budget,
            memory_budget,
        )?,
        disk_warn: key("disk_warn", flags.disk_warn, file.disk_warn, size)?,
        backup,
    })
}

/// Parses `true` or `false` in any case. The error is the message for the user.
fn parse_bool(text: &str) -> Result<bool, String> {
    let parsed = text.trim().to_ascii_lowercase().parse();
    parsed.map_err(|_| format!("`{text}` is neither true nor false"))
}

/// Refuses a port for Redis or etcd clients that another key has too.
fn check_distinct(
    common: &CommonConfig,
    resp: Option<SocketAddr>,
    etcd: Option<SocketAddr>,
) -> Result<(), Failure> {
    let mut taken = vec![("listen", common.listen), ("http", common.http)];
    for (key, addr, product, port) in [
        ("resp_listen", resp, "Redis", 6379),
        ("etcd_listen", etcd, "etcd", 2379),
    ] {
        let Some(addr) = addr.filter(|addr| addr.port() != 0) else {
            continue;
        };
        if let Some((other, _)) = taken.iter().find(|(_, other)| *other == addr) {
            let why = format!("{addr} is also the address of `{other}`");
            let help = format!("give {product} clients a port of their own, such as {port}");
            return Err(bad_config(key, why, &help));
        }
        taken.push((key, addr));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::ClusterId;

    use super::*;

    const FILE: &str = r#"
        cluster_id = "0000000000000000000000000000002a"
        node_id = 3
        dir = "/srv/catena"
        listen = "0.0.0.0:7000"
        auth = "off"
        advertise = "node-3:7000"
        masters = ["m1:1", "m2:2"]
        engine = "memory"
    "#;

    #[test]
    fn flag_overrides_file_and_file_overrides_default() {
        let flags = NodeFlags {
            node_id: Some(4),
            ..NodeFlags::default()
        };
        let start = merge(flags, FILE).expect("complete");
        assert_eq!(start.node, NodeId::new(4));
        assert_eq!(start.common.cluster, ClusterId::new(42));
        assert_eq!(start.advertise, "node-3:7000");
        assert_eq!(start.common.masters, ["m1:1", "m2:2"]);
        assert_eq!(start.engine, EngineKind::Memory);
        assert_eq!(start.common.http.port(), 7402);
        assert_eq!(start.resp_listen, None);
        let start = with("resp_listen = '127.0.0.1:6379'").expect("valid");
        assert_eq!(start.resp_listen.map(|addr| addr.port()), Some(6379));
    }

    fn with(line: &str) -> Result<NodeStartup, Failure> {
        let name = line.split(' ').next().expect("a key");
        let others = FILE.lines().filter(|l| !l.trim().starts_with(name));
        let file: Vec<&str> = others.chain([line]).collect();
        merge(NodeFlags::default(), &file.join("\n"))
    }

    #[test]
    fn equivalent_spellings_give_the_same_config() {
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
        assert_eq!(
            store.common.snapshot_store.as_deref(),
            Some("file:///srv/s")
        );
    }

    #[test]
    fn error_names_the_key_with_an_invalid_value() {
        let zone = format!("zone = '{}'", "z".repeat(ZONE_BYTES_MAX + 1));
        for line in [
            "node_id = 0",
            "dir = ''",
            "listen = 7000",
            "resp_listen = 6379",
            "resp_listen = '0.0.0.0:7000'",
            "resp_sentinel_name = ''",
            "resp_sentinel_name = 'my master'",
            "resp_version = '7.4'",
            "resp_version = '7.256.0'",
            "resp_version = '8.0.0-rc1'",
            "etcd_listen = 2379",
            "etcd_listen = '0.0.0.0:7000'",
            "etcd_advertise = '0.0.0.0:2379'",
            "etcd_namespace = 'a/b'",
            "etcd_history = '1 fortnight'",
            "etcd_history = '10ms'",
            "etcd_txn_ops_max = 0",
            "etcd_txn_ops_max = 20001",
            "etcd_request_bytes_max = '4MiB'",
            "etcd_version = '3.6'",
            "etcd_version = '2.3.8'",
            "etcd_version = '3.6.0-rc.1'",
            "log_format = 'xml'",
            "workers = 0",
            "workers = 1025",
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
            let mut flags = NodeFlags::default();
            flags.common.masters = Some(masters.iter().map(ToString::to_string).collect());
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
    fn missing_key_error_shows_how_to_set_it() {
        let failure = merge(NodeFlags::default(), "node_id = 1").expect_err("incomplete");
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
    fn unknown_engine_is_rejected() {
        let failure = merge(NodeFlags::default(), "engine = 'papyrus'").expect_err("unknown");
        assert!(failure.why.contains("papyrus"), "{}", failure.why);
    }
}
