//! Startup configuration of nodes and masters.
//!
//! A flag overrides a `CATENA_*` variable, which overrides the `--config` file. Anything that is
//! not configured here is a cluster *setting*: the masters version it, and it needs no restart.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use catena_input::{address, limits, path, quantity, text};
use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::SecurityConfig;
use clap::ValueEnum;
use serde::de::DeserializeOwned;

use self::security::SecurityFlags;
use super::logging::LogFormat;
use super::security::is_exposed;
use super::start_failure::not_yet;
use crate::cli::arguments;
use crate::cli::exit::{DaemonExit, Failure};
use crate::config::schema;
use crate::config::schema::{CommonKeys, List, Scalar};

pub(super) mod backup;
pub(super) mod etcd;
pub(super) mod master;
pub(super) mod node;
mod security;

/// Flags of both `serve node` and `serve master`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct CommonFlags {
    /// TOML file with defaults for the other options
    #[arg(long, env = "CATENA_CONFIG", value_name = "FILE", value_parser = arguments::path())]
    pub(crate) config: Option<PathBuf>,
    /// Cluster ID, as 32 hex digits or a UUID; generate one with `uuidgen` for a new cluster
    /// (required)
    #[arg(long, env = "CATENA_CLUSTER_ID", value_name = "ID", value_parser = schema::cluster_id)]
    pub(crate) cluster_id: Option<ClusterId>,
    /// Name of this pod in a Kubernetes stateful set, such as catena-node-0. The ID defaults to its
    /// ordinal plus 1, and /readyz does not wait for pods that start only after this one is ready
    #[arg(long = "pod-name", env = "CATENA_POD_NAME", value_name = "NAME", value_parser = pod_ordinal)]
    pub(crate) pod_ordinal: Option<u32>,
    /// Data directory, used by this process only (required)
    #[arg(long, env = "CATENA_DIR", value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Address to listen on for gRPC [default: 127.0.0.1:7401 for a node, 127.0.0.1:7501 for a
    /// master]
    #[arg(long, env = "CATENA_LISTEN", value_name = "ADDR", value_parser = address::parse)]
    pub(crate) listen: Option<String>,
    /// HOST:PORT at which clients and peers reach this process; 0.0.0.0 is replaced by the local
    /// address on the route to the masters [default: a master's own entry in --masters, otherwise
    /// --listen]
    #[arg(long, env = "CATENA_ADVERTISE", value_name = "ADDR", value_parser = address::parse)]
    pub(crate) advertise: Option<String>,
    /// Address to listen on for the web console, the probes, /may-stop and /metrics [default:
    /// 127.0.0.1:7402 for a node, 127.0.0.1:7502 for a master]
    #[arg(long, env = "CATENA_HTTP", value_name = "ADDR", value_parser = address::parse)]
    pub(crate) http: Option<String>,
    /// Comma-separated HOST:PORT addresses of the masters; optional for a node. A new cluster's
    /// masters need the complete list, in order of ID; afterwards it is used only for discovery
    #[arg(
        long,
        env = "CATENA_MASTERS",
        value_name = "LIST",
        value_delimiter = ','
    )]
    pub(crate) masters: Option<Vec<String>>,
    /// Directory or bucket in which the masters publish the cluster config for the nodes: a
    /// file://, s3://, az:// or gs:// URL [default: none]
    #[arg(long, env = "CATENA_SNAPSHOT_STORE", value_name = "URL")]
    pub(crate) snapshot_store: Option<String>,
    /// Log level, or per-module levels such as info,catena_chainnode=debug [default: info]
    #[arg(long, env = "CATENA_LOG", value_name = "FILTER")]
    pub(crate) log: Option<String>,
    /// Format of the log on stderr [default: text]
    #[arg(
        long,
        env = "CATENA_LOG_FORMAT",
        value_enum,
        ignore_case = true,
        value_name = "FORMAT"
    )]
    pub(crate) log_format: Option<LogFormat>,
    /// Number of threads that serve connections [default: one fewer than the cores, and at least 1]
    #[arg(long, env = "CATENA_WORKERS", value_name = "N", value_parser = workers)]
    pub(crate) workers: Option<usize>,
    #[command(flatten)]
    pub(crate) security: SecurityFlags,
    /// Exit when this parent process exits
    #[arg(long, hide = true, value_name = "PID")]
    pub(crate) parent_pid: Option<u32>,
}

/// Returns the number at the end of a pod's name.
fn pod_ordinal(name: &str) -> Result<u32, String> {
    let ordinal = name.rsplit_once('-').and_then(|(_, end)| end.parse().ok());
    ordinal.ok_or_else(|| "expected a name that ends in an ordinal, such as catena-node-0".into())
}

/// Parses a number of workers. The limit only catches a mistake that would exhaust the threads.
fn workers(text: &str) -> Result<usize, String> {
    const WORKERS_MAX: u64 = 1024;
    match quantity::number(text) {
        Ok(count @ 1..=WORKERS_MAX) => Ok(count as usize),
        _ => Err(format!("`{text}` is not a number from 1 to {WORKERS_MAX}")),
    }
}

impl CommonFlags {
    /// Returns the ID that `--pod-name` gives. Ordinals start at 0, and IDs at 1.
    fn pod_id(&self) -> Option<u64> {
        self.pod_ordinal.map(|ordinal| u64::from(ordinal) + 1)
    }

    /// Reads the `--config` file. Returns an empty string if there is none.
    fn read_file(&self) -> Result<String, Failure> {
        let Some(file) = &self.config else {
            return Ok(String::new());
        };
        text::read_file(file, limits::CONFIG).map_err(|why| {
            let help = "pass --config a TOML file in UTF-8";
            bad_config(format!("reading {}", file.display()), why.to_string(), help)
        })
    }

    /// Parses the text of the `--config` file. `role` is `node` or `master`.
    fn parse_file<T: DeserializeOwned>(&self, text: &str, role: &str) -> Result<T, Failure> {
        schema::parse_toml(text).map_err(|why| {
            let file = self.config.as_deref().unwrap_or(Path::new("the config"));
            let help = format!(
                "`catena serve {role} --help` lists the keys; everything else is a cluster setting"
            );
            bad_config(file.display().to_string(), why, &help)
        })
    }
}

/// The resolved values of [`CommonFlags`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommonConfig {
    pub(crate) cluster: ClusterId,
    pub(crate) dir: PathBuf,
    pub(crate) listen: SocketAddr,
    /// The `advertise` key, if it is set. The default depends on the role.
    explicit_advertise: Option<String>,
    pub(crate) http: SocketAddr,
    pub(crate) masters: Vec<String>,
    pub(crate) snapshot_store: Option<String>,
    pub(crate) log_filter: Option<String>,
    pub(crate) log_format: LogFormat,
    /// The number of async workers, if it is set.
    pub(crate) workers: Option<usize>,
    pub(crate) security: SecurityConfig,
    /// True if the operator has chosen a value of `auth`.
    is_auth_set: bool,
    /// True if the process with the next ID may be started only once this one is ready.
    pub(crate) ordered_start: bool,
    /// Warnings about the configuration, to be logged once logging has started.
    pub(crate) warnings: Vec<String>,
}

impl CommonConfig {
    /// Merges flags and file for the process `me`. By default gRPC listens on `port`, and HTTP on
    /// the next port.
    fn resolve(
        flags: CommonFlags,
        file: CommonKeys,
        me: &Identity,
        port: u16,
    ) -> Result<Self, Failure> {
        let parse_format = |text: &str| {
            LogFormat::from_str(text, true).map_err(|_| format!("`{text}` is not text or json"))
        };
        let log_format = key(
            "log_format",
            flags.log_format,
            file.log_format,
            parse_format,
        )?;
        let cluster = key(
            "cluster_id",
            flags.cluster_id,
            file.cluster_id,
            schema::cluster_id,
        )?;
        let file_advertise = file.advertise.filter(|_| flags.advertise.is_none());
        let mut warnings = Vec::new();
        let cluster = required(cluster, "cluster_id")?;
        let dir = expand_path("dir", flags.dir.or(file.dir), &mut warnings)?;
        let dir = required(dir, "dir")?;
        Ok(Self {
            listen: listen("listen", flags.listen, file.listen, port)?,
            masters: masters(flags.masters.or(file.masters.map(List::into_items)))?,
            explicit_advertise: key("advertise", flags.advertise, file_advertise, address::parse)?,
            http: listen("http", flags.http, file.http, port + 1)?,
            snapshot_store: snapshot_store(flags.snapshot_store.or(file.snapshot_store))?,
            log_filter: flags.log.or(file.log),
            log_format: log_format.unwrap_or_default(),
            workers: key("workers", flags.workers, file.workers, workers)?,
            is_auth_set: flags.security.auth.is_some() || file.security.auth.is_some(),
            security: security::resolve(flags.security, file.security, me, &dir, &mut warnings)?,
            ordered_start: flags.pod_ordinal.is_some(),
            cluster,
            dir,
            warnings,
        })
    }

    /// Refuses a port beyond loopback unless `auth` is set, so that none is open by accident.
    /// `client_ports` are a node's further ports, with their keys.
    fn check_closed(&self, client_ports: &[(&str, Option<SocketAddr>)]) -> Result<(), Failure> {
        let own = [("listen", Some(self.listen)), ("http", Some(self.http))];
        let ports = own.iter().chain(client_ports);
        let mut ports = ports.filter_map(|(key, address)| Some((key, (*address)?)));
        match ports.find(|(_, address)| is_exposed(*address)) {
            Some((key, address)) if !self.is_auth_set => Err(bad_config(
                "auth",
                format!("`{key}` is {address}, which is not on loopback, and `auth` is not set"),
                "to require credentials, set `tls = \"require\"` and `auth = \"enforce\"` as in \
                 docs/operations/security.md; to let anyone who reaches the port read and change \
                 everything, set `auth = \"off\"`, or pass --auth off",
            )),
            _ => Ok(()),
        }
    }

    /// Returns the address that peers dial: `advertise`, or else `listen`.
    ///
    /// A wildcard such as `0.0.0.0` would lead each peer to itself, so it is replaced by the local
    /// address on the route to the masters.
    fn dialable_address(&mut self) -> Result<String, Failure> {
        let advertise = self.explicit_advertise.clone();
        let advertise = advertise.unwrap_or_else(|| self.listen.to_string());
        let parsed = advertise.parse::<SocketAddr>().ok();
        let Some(wildcard) = parsed.filter(|address| address.ip().is_unspecified()) else {
            return Ok(advertise);
        };
        let ip = address::local_ip_towards(&self.masters, wildcard.ip()).ok_or_else(|| {
            let why = format!(
                "peers cannot dial {wildcard}, and no route to a master shows a better address"
            );
            let help =
                "set `advertise` to the HOST:PORT at which other machines reach this process";
            if self.masters.is_empty() {
                bad_config("advertise", why, help)
            } else {
                not_yet("advertise", why, help)
            }
        })?;
        let found = SocketAddr::new(ip, wildcard.port());
        self.warnings.push(format!(
            "advertising {found}, the address on the route to the masters, in place of {wildcard}; \
             set `advertise` to choose another"
        ));
        Ok(found.to_string())
    }
}

/// Returns the value of a flag or variable, or else that of the file's key `name`. The file's
/// value is validated in either case.
fn key<T>(
    name: &str,
    flag: Option<T>,
    file: Option<Scalar>,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>, Failure> {
    let file = file.map(|value| parse(&value.to_string())).transpose();
    let help = format!("fix `{name}` in the --config file");
    Ok(flag.or(file.map_err(|why| bad_config(name, why, &help))?))
}

/// Returns the ID of a node or master, which is required and not zero.
fn process_id(name: &str, flag: Option<u64>, file: Option<Scalar>) -> Result<u64, Failure> {
    match required(key(name, flag, file, quantity::number)?, name)? {
        0 => Err(bad_config(
            name,
            "IDs start at 1",
            "number the processes 1, 2, 3 and so on; in a StatefulSet, pass --pod-name instead",
        )),
        id => Ok(id),
    }
}

/// Expands `~` and variables in the path of the key `name`.
fn expand_path(
    name: &str,
    path: Option<PathBuf>,
    warnings: &mut Vec<String>,
) -> Result<Option<PathBuf>, Failure> {
    let Some(path) = path else { return Ok(None) };
    let resolved = path::resolve(&path)
        .map_err(|why| bad_config(name, why, "use a path such as /srv/catena"))?;
    warnings.extend(resolved.warning.map(|warning| format!("{name}: {warning}")));
    Ok(Some(resolved.path))
}

/// Returns the failure for an invalid configuration (status 2).
pub(crate) fn bad_config(what: impl Into<String>, why: impl Into<String>, help: &str) -> Failure {
    Failure::daemon(DaemonExit::BadConfig, "bad_config", what, why, help)
}

/// Returns the value of a key that has no default.
fn required<T>(value: Option<T>, key: &str) -> Result<T, Failure> {
    value.ok_or_else(|| {
        let (flag, variable) = (key.replace('_', "-"), key.to_uppercase());
        let help = format!(
            "pass --{flag}, set CATENA_{variable}, or add `{key} = …` to the --config file"
        );
        bad_config(key, "required, but not set", &help)
    })
}

/// Returns the resolved value of a flag or key that is an address to listen on.
fn listen_key(
    name: &str,
    flag: Option<String>,
    file: Option<Scalar>,
) -> Result<Option<SocketAddr>, Failure> {
    let file = file.filter(|_| flag.is_none());
    let given = key(name, flag, file, address::parse)?;
    let resolved = given.as_deref().map(address::listen).transpose();
    resolved.map_err(|why| not_yet(name, why, "correct the name"))
}

/// Returns an address to listen on; the default is `port` on loopback.
fn listen(
    name: &str,
    flag: Option<String>,
    file: Option<Scalar>,
    port: u16,
) -> Result<SocketAddr, Failure> {
    let given = listen_key(name, flag, file)?;
    Ok(given.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], port))))
}

/// Validates and normalizes each master address.
fn masters(list: Option<Vec<String>>) -> Result<Vec<String>, Failure> {
    let list = list.unwrap_or_default();
    let addresses = list.iter().flat_map(|item| address::split_list(item));
    let help = "write each master as HOST:PORT";
    addresses
        .map(|text| {
            address::parse(text).map_err(|why| bad_config(format!("master {text:?}"), why, help))
        })
        .collect()
}

/// Returns the URL of the snapshot store; an empty value means that there is none.
fn snapshot_store(given: Option<String>) -> Result<Option<String>, Failure> {
    let given = given.filter(|text| !text.trim().is_empty());
    let url = given.map(|text| path::store_url(&text)).transpose();
    let help = "use a directory or a bucket that all processes can reach";
    url.map_err(|why| bad_config("snapshot_store", why, help))
}
