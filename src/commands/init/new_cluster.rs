//! The options that `catena init` gives a whole cluster. Later hosts inherit theirs from its files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_proto::ids::ClusterId;
use catena_proto::settings::{SETTINGS, Settings};
use catena_security::issue::Authority;
use toml::{Table, Value};

use super::Args;
use super::existing::Role;
use crate::cert_dir::ca_files;
use crate::cli::exit::Failure;
use crate::config::settings_file;
use crate::serve::{self, MASTER_PORT, NODE_PORT, REPLICAS_DEFAULT};

const DATA_DIR: &str = "/var/lib/catena";

/// The validated options of a new cluster.
#[derive(Debug)]
pub(super) struct NewCluster {
    cluster: ClusterId,
    nodes: usize,
    pub(super) replicas: u32,
    /// True if `replicas` is below the default only for lack of hosts.
    is_growing: bool,
    pub(super) shards: usize,
    /// The shard boundaries, unless they are evenly spaced.
    split_keys: Option<Vec<String>>,
    /// True if the cluster starts with automatic splitting on.
    scaling: bool,
    settings: Settings,
    pub(super) backup_store: Option<String>,
    snapshot_store: Option<String>,
    /// The nodes' port for Redis clients, if they have one.
    pub(super) resp_port: Option<u16>,
    /// The nodes' port for etcd clients.
    pub(super) etcd_port: Option<u16>,
    pub(super) ipv6: bool,
    /// The validity period of the certificates; `None` for a cluster without TLS.
    pub(super) valid_for: Option<Duration>,
    /// The directory of another cluster's CA, which takes the place of a new one.
    pub(super) ca_dir: Option<PathBuf>,
    /// The cluster whose users' certificates are accepted too.
    users_of: Option<ClusterId>,
}

impl NewCluster {
    /// Validates the arguments. Reads the settings file, and writes nothing.
    pub(super) fn new(args: &Args, cluster: ClusterId) -> Result<Self, Failure> {
        let nodes = args.hosts.parse()?.len();
        let replicas_max = u32::try_from(nodes).unwrap_or(u32::MAX);
        let replicas = args.replicas.unwrap_or(REPLICAS_DEFAULT.min(replicas_max));
        if replicas > replicas_max {
            let why = format!("each replica needs its own node, and there are only {nodes}");
            let help = "list more hosts, or use fewer replicas";
            return Err(Failure::usage(format!("--replicas {replicas}"), why, help));
        }
        let accepted = args.ca_dir.as_deref().filter(|_| args.accept_users);
        Ok(Self {
            cluster,
            nodes,
            replicas,
            is_growing: args.replicas.is_none() && replicas < REPLICAS_DEFAULT,
            shards: serve::split_keys(args.shards, args.split_keys.as_deref())?.len() + 1,
            split_keys: args.split_keys.clone(),
            scaling: !args.no_scaling,
            settings: settings_file::read(args.settings.as_deref())?,
            backup_store: store("--backup-store", args.backup_store.as_deref())?,
            snapshot_store: store("--snapshot-store", args.snapshot_store.as_deref())?,
            resp_port: client_port("--resp-port", args.resp_port, None)?,
            etcd_port: client_port("--etcd-port", args.etcd_port, args.resp_port)?,
            ipv6: args.ipv6,
            valid_for: (!args.plaintext).then_some(args.valid_for),
            ca_dir: args.ca_dir.clone(),
            users_of: accepted
                .map(|dir| load_ca(dir, None).map(|ca| ca.cluster()))
                .transpose()?,
        })
    }

    /// Returns the gRPC port of the processes of `role`, and the keys that all of them start from.
    /// Each host replaces the unspecified addresses with its own.
    pub(super) fn template(&self, role: Role) -> (u16, Table) {
        let port = match role {
            Role::Master => MASTER_PORT,
            Role::Node => NODE_PORT,
        };
        let is_secure = self.valid_for.is_some();
        let any = |port: u16| format!("0.0.0.0:{port}");
        let mut keys = vec![
            ("cluster_id", Some(self.cluster.to_string())),
            ("dir", Some(format!("{DATA_DIR}/{}", role.name()))),
            ("listen", Some(any(port))),
            ("http", Some(any(port + 1))),
            ("snapshot_store", self.snapshot_store.clone()),
            ("tls", is_secure.then(|| "require".into())),
            ("auth", is_secure.then(|| "enforce".into())),
            ("tls_users_of", self.users_of.map(|id| id.to_string())),
        ];
        if role == Role::Node {
            keys.extend([
                ("resp_listen", self.resp_port.map(any)),
                ("etcd_listen", self.etcd_port.map(any)),
                ("backup_store", self.backup_store.clone()),
            ]);
        }
        let keys = keys.into_iter();
        let keys = keys.filter_map(|(key, value)| Some((key.to_owned(), Value::String(value?))));
        (port, keys.collect())
    }

    /// Returns the lines of a master's file that create the cluster.
    pub(super) fn bootstrap_keys(&self) -> String {
        let mut text = format!(
            "\n# The layout of the new cluster, which must be the same on all masters. These keys have\n\
             # no effect once the cluster exists.\n\
             bootstrap = true\n\
             nodes = {}\n",
            self.nodes
        );
        text += &if self.is_growing {
            "# Without `replicas`, each key gets three once three nodes are healthy.\n".to_owned()
        } else {
            format!("replicas = {}\n", self.replicas)
        };
        text += &match &self.split_keys {
            Some(keys) => format!("split_keys = {}\n", Value::from(keys.clone())),
            None => format!("shards = {}\n", self.shards),
        };
        text += &format!("scaling = {}\n", self.scaling);
        for setting in SETTINGS {
            let value = setting.of(&self.settings);
            if value != setting.of(&Settings::default()) {
                text += &format!("settings.{} = {value}\n", setting.name);
            }
        }
        text
    }

    /// Describes the risks of a layout that is valid, but may not be what the operator wants.
    pub(super) fn warnings(&self, masters: usize) -> Vec<String> {
        let nodes = self.nodes;
        let mut warnings = Vec::new();
        let mut warn_if =
            |condition: bool, text: &str| warnings.extend(condition.then(|| text.into()));
        warn_if(
            self.valid_for.is_none(),
            "--plaintext: anyone who reaches a port can read and change everything",
        );
        warn_if(
            self.replicas == 1,
            "each key has one replica, so a failed disk loses data: use three hosts in production",
        );
        warn_if(
            masters < 3 && nodes > 1,
            "there is no failover while a master is down, so the loss of its host can stop writes: \
             use three masters in production",
        );
        warn_if(
            masters > 2 && masters.is_multiple_of(2),
            "an even number of masters survives no more failures than one master fewer",
        );
        // One spare is good practice.
        warn_if(
            self.shards * self.replicas as usize + 1 < nodes,
            "some nodes will hold no data until shards are split: use `catena chain split` later, or \
             --split-keys now",
        );
        warn_if(
            self.backup_store.is_none(),
            "the data is not backed up: set `backup_store` in each node.toml, or use --backup-store",
        );
        warnings
    }
}

/// Loads the CA of `--ca-dir`, for `cluster` or else for the one that it records.
pub(super) fn load_ca(dir: &Path, cluster: Option<ClusterId>) -> Result<Authority, Failure> {
    let help = "pass the directory with the other cluster's ca.pem and ca.key, such as \
                catena-cluster/certs; for a CA from elsewhere, set `tls_users_of` yourself";
    Authority::load(&ca_files(dir), cluster).map_err(|why| Failure::local("--ca-dir", why, help))
}

/// Returns a port for Redis or etcd clients, which must differ from `other` and from the ports of
/// nodes and masters.
fn client_port(flag: &str, given: Option<u16>, other: Option<u16>) -> Result<Option<u16>, Failure> {
    let taken = [NODE_PORT, NODE_PORT + 1, MASTER_PORT, MASTER_PORT + 1];
    match given {
        Some(port) if taken.contains(&port) || given == other => Err(Failure::usage(
            format!("{flag} {port}"),
            "the nodes or masters already use this port",
            "choose another, such as 6379 for Redis clients or 2379 for etcd clients",
        )),
        _ => Ok(given),
    }
}

/// Returns the URL of a store. It is not opened, because only the hosts need access to it.
fn store(flag: &str, given: Option<&str>) -> Result<Option<String>, Failure> {
    let Some(given) = given else { return Ok(None) };
    let help = "give an absolute directory, s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or \
                gs://BUCKET/PREFIX; credentials belong in the daemons' environment";
    let refuse = |why: &str| Failure::usage(flag, why, help);
    let url = catena_input::path::store_url(given).map_err(|why| refuse(&why))?;
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let bucket = rest.split('/').next().unwrap_or_default();
    match scheme.to_ascii_lowercase().as_str() {
        "file" if bucket.is_empty() && !rest.is_empty() => Ok(Some(url)),
        "file" => Err(refuse("a file:// URL needs an absolute path")),
        "s3" | "az" | "gs" if bucket.is_empty() => Err(refuse("the bucket is missing")),
        "s3" | "az" | "gs" if bucket.contains(':') || rest.contains('?') => Err(refuse(
            "a port, password or query in the URL would be ignored",
        )),
        "s3" | "az" | "gs" => Ok(Some(url)),
        _ => Err(refuse("this kind of URL is not supported")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::existing::Existing;
    use super::super::plan::Plan;
    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    /// Passes the plan of a command line to `inspect`.
    fn with_plan<T>(line: &str, inspect: impl FnOnce(&Plan<'_>, &NewCluster) -> T) -> T {
        let args = Line::parse_from(std::iter::once("init").chain(line.split(' '))).args;
        let existing = Existing::empty(&args.dir).expect(line);
        let cluster = NewCluster::new(&args, existing.cluster).expect(line);
        let plan = Plan::new(&args.addition(), &existing, Some(&cluster)).expect(line);
        inspect(&plan, &cluster)
    }

    #[test]
    fn masters_and_replicas_follow_the_number_of_hosts() {
        for (line, masters, replicas, warning) in [
            ("a", "a:1", 1, "one replica"),
            ("a b", "a:1", 2, "no failover"),
            ("a b c", "a:1 b:1 c:1", 3, ""),
            ("a b c d", "a:1 b:1 c:1", 3, ""),
            ("a b c d e f", "a:1 b:1 c:1 d:1 e:1", 3, "hold no data"),
            ("a b c d e --masters 3 --shards 2", "a:1 b:1 c:1", 3, ""),
            ("a b c d --masters 4", "a:1 b:1 c:1 d:1", 3, "even number"),
            ("a b c d --zones x,x,y,z", "a:1 c:1 d:1", 3, ""),
            ("a b --masters m,b,a", "m:1 b:1 a:1", 2, ""),
            ("a b c --plaintext", "a:1 b:1 c:1", 3, "anyone"),
        ] {
            let line = format!("{line} --backup-store /backup");
            let (layout, warnings) = with_plan(&line, |plan, cluster| {
                let masters = plan.addresses(Role::Master, 1).join(" ");
                ((masters, cluster.replicas), plan.warnings())
            });
            assert_eq!(layout, (masters.to_owned(), replicas), "{line}");
            assert_eq!(warnings.len(), usize::from(!warning.is_empty()), "{line}");
            assert!(warnings.concat().contains(warning), "{line}: {warnings:?}");
        }
    }

    #[test]
    fn redis_clients_get_a_port_of_their_own_and_only_on_request() {
        let ports = |line| with_plan(line, |_, cluster| (cluster.resp_port, cluster.etcd_port));
        assert_eq!(ports("a"), (None, None));
        assert_eq!(ports("a --resp-port 6379"), (Some(6379), None));
        assert_eq!(ports("a --etcd-port 2379"), (None, Some(2379)));
        assert!(client_port("--resp-port", Some(NODE_PORT + 1), None).is_err());
        assert!(client_port("--etcd-port", Some(6379), Some(6379)).is_err());
    }

    #[test]
    fn a_host_listens_on_its_address_family_and_loopback_stays_local() {
        for (line, expected) in [
            ("a 10.0.0.2 fd00::3", "0.0.0.0 0.0.0.0 ::"),
            ("a --ipv6", "::"),
            ("localhost 127.0.0.2 ::1", "127.0.0.1 127.0.0.2 ::1"),
        ] {
            let listen = with_plan(line, |plan, _| {
                Vec::from_iter(plan.machines.iter().map(|it| it.listen.to_string()))
            });
            assert_eq!(listen.join(" "), expected);
        }
    }
}
