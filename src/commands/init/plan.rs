//! The validated layout of a new cluster: which processes run on which host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::ids::{ClusterId, MasterId, NodeId};
use catena_proto::limits::{MASTERS_MAX, NODES_MAX, ZONE_BYTES_MAX};
use catena_proto::settings::Settings;

use super::Args;
use super::host::Host;
use crate::cli::exit::Failure;
use crate::config::settings_file;
use crate::dev::randomness;
use crate::serve::{self, MASTER_PORT, NODE_PORT, REPLICAS_DEFAULT};

/// The number of nodes that clients get as endpoints. They discover the others.
const ENDPOINTS_MAX: usize = 5;

/// One host and its processes.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) host: Host,
    pub(super) master: Option<u64>,
    pub(super) node: Option<u64>,
    pub(super) zone: Option<String>,
    pub(super) listen: IpAddr,
}

impl Machine {
    /// Returns the host's directory below the output directory. `scp` and Docker would take the
    /// colons of an IPv6 address for separators.
    pub(super) fn dir(&self) -> String {
        format!("hosts/{}", self.host.as_str().replace(':', "_"))
    }

    /// Returns the identities of the host's processes.
    pub(super) fn identities(&self) -> impl Iterator<Item = Identity> {
        let master = self.master.map(MasterId::new).map(Identity::Master);
        let node = self.node.map(NodeId::new).map(Identity::Node);
        master.into_iter().chain(node)
    }
}

/// Everything that the files of a new cluster are made from.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) cluster: ClusterId,
    /// The absolute path of the output directory.
    pub(super) dir: PathBuf,
    /// The hosts of the nodes in order of ID, then those that run only a master.
    pub(super) machines: Vec<Machine>,
    pub(super) replicas: u32,
    /// True if `replicas` is below the default only for lack of hosts.
    pub(super) is_growing: bool,
    pub(super) shards: usize,
    /// The shard boundaries, unless they are evenly spaced.
    pub(super) split_keys: Option<Vec<String>>,
    /// True if the cluster starts with automatic splitting on.
    pub(super) scaling: bool,
    pub(super) settings: Settings,
    pub(super) backup_store: Option<String>,
    pub(super) snapshot_store: Option<String>,
    /// The nodes' port for Redis clients, if they have one.
    pub(super) resp_port: Option<u16>,
    /// The nodes' port for etcd clients.
    pub(super) etcd_port: Option<u16>,
    /// The validity period of the certificates; `None` for a cluster without TLS.
    pub(super) valid_for: Option<Duration>,
}

impl Plan {
    /// Validates the arguments. Reads the settings file, and writes nothing.
    pub(super) fn new(args: &Args) -> Result<Self, Failure> {
        let machines = machines(args)?;
        let nodes = machines
            .iter()
            .filter(|machine| machine.node.is_some())
            .count();
        let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        let replicas = args.replicas.unwrap_or(REPLICAS_DEFAULT.min(nodes));
        if replicas > nodes {
            let why = format!("each replica needs its own node, and there are only {nodes}");
            let help = "list more hosts, or use fewer replicas";
            return Err(Failure::usage(format!("--replicas {replicas}"), why, help));
        }
        let dir = std::path::absolute(&args.dir);
        Ok(Self {
            cluster: randomness::cluster_id()?,
            dir: dir.map_err(|why| Failure::local("--dir", why, "give an absolute path"))?,
            machines,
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
            valid_for: (!args.plaintext).then_some(args.valid_for),
        })
    }

    pub(super) const fn is_secure(&self) -> bool {
        self.valid_for.is_some()
    }

    /// Returns `HOST:port` for each master, in order of ID.
    pub(super) fn masters(&self, port: u16) -> Vec<String> {
        let address = |machine: &Machine| Some((machine.master?, machine.host.address(port)));
        let by_id: BTreeMap<u64, String> = self.machines.iter().filter_map(address).collect();
        by_id.into_values().collect()
    }

    /// Returns `HOST:port` for each node, in order of ID.
    pub(super) fn nodes(&self, port: u16) -> Vec<String> {
        let nodes = self
            .machines
            .iter()
            .filter(|machine| machine.node.is_some());
        nodes.map(|machine| machine.host.address(port)).collect()
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        let mut nodes = self.nodes(NODE_PORT);
        nodes.truncate(ENDPOINTS_MAX);
        nodes
    }

    /// Describes the risks of a layout that is valid, but may not be what the operator wants.
    pub(super) fn warnings(&self) -> Vec<String> {
        let (masters, nodes) = (self.masters(MASTER_PORT).len(), self.nodes(NODE_PORT).len());
        let mut warnings = Vec::new();
        let mut warn_if =
            |condition: bool, text: &str| warnings.extend(condition.then(|| text.into()));
        warn_if(
            !self.is_secure(),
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

fn machines(args: &Args) -> Result<Vec<Machine>, Failure> {
    let hosts = args.hosts.parse()?;
    if hosts.len() > NODES_MAX {
        let why = format!("a cluster has at most {NODES_MAX} nodes");
        return Err(Failure::usage("hosts", why, "list fewer hosts"));
    }
    let zones = zones(&args.zones, hosts.len())?;
    let masters = masters(args.masters.as_deref(), &hosts, &zones)?;
    layout(&hosts, &masters, &zones, args.ipv6)
}

/// Returns a machine for each host of a node or master, with IDs from 1 in the order of the lists.
pub(super) fn layout(
    hosts: &[Host],
    masters: &[Host],
    zones: &[String],
    ipv6: bool,
) -> Result<Vec<Machine>, Failure> {
    let mut all = hosts.to_vec();
    all.extend(masters.iter().filter(|host| !hosts.contains(host)).cloned());
    let local = all.iter().find(|host| host.loopback().is_some());
    if let Some(local) = local.filter(|_| all.iter().any(|host| host.loopback().is_none())) {
        return Err(Failure::usage(
            format!("host {:?}", local.as_str()),
            "the other hosts cannot reach a loopback address",
            "give the name or address that they use for this machine",
        ));
    }
    let id_in = |list: &[Host], host: &Host| {
        (1..)
            .zip(list)
            .find(|numbered| numbered.1 == host)
            .map(|numbered| numbered.0)
    };
    let machines = all.iter().enumerate().map(|(at, host)| Machine {
        master: id_in(masters, host),
        node: id_in(hosts, host),
        zone: zones.get(at).cloned(),
        // Behind NAT, a host does not own the address at which others reach it.
        listen: match host.loopback() {
            Some(ip) => ip,
            None if ipv6 || host.ip().is_some_and(|ip| ip.is_ipv6()) => {
                Ipv6Addr::UNSPECIFIED.into()
            }
            None => Ipv4Addr::UNSPECIFIED.into(),
        },
        host: host.clone(),
    });
    let machines: Vec<Machine> = machines.collect();
    let mut seen = BTreeSet::new();
    for machine in &machines {
        let local = machine.host.loopback().map(|ip| ip.to_string());
        if !seen.insert(local.unwrap_or_else(|| machine.dir())) {
            let what = format!("host {:?}", machine.host.as_str());
            let why = "it has the address or the directory name of another host";
            return Err(Failure::usage(what, why, "list each machine once"));
        }
    }
    Ok(machines)
}

/// Returns the zone of each host, or an empty list.
pub(super) fn zones(given: &[String], hosts: usize) -> Result<Vec<String>, Failure> {
    let zones: Vec<String> = given.iter().map(|zone| zone.trim().to_owned()).collect();
    let is_invalid = |zone: &String| {
        !(1..=ZONE_BYTES_MAX).contains(&zone.len()) || zone.contains(char::is_control)
    };
    let why = if !zones.is_empty() && zones.len() != hosts {
        format!("there are {} zones for {hosts} hosts", zones.len())
    } else if zones.iter().any(is_invalid) {
        format!("a zone has 1 to {ZONE_BYTES_MAX} bytes of printable text")
    } else {
        return Ok(zones);
    };
    let help = "give one zone for each host, in order, as in --zones a,b,c,a,b";
    Err(Failure::usage("--zones", why, help))
}

/// Returns the masters' hosts in order of ID. A number of masters is spread over the zones.
pub(super) fn masters(
    given: Option<&str>,
    hosts: &[Host],
    zones: &[String],
) -> Result<Vec<Host>, Failure> {
    let refuse = |why: String| {
        let help = "use 1, 3 or 5 masters: a number of the hosts, or a list of their own hosts";
        Err(Failure::usage("--masters", why, help))
    };
    let count = match given.map(|text| (text, text.trim().parse::<usize>())) {
        None if hosts.len() < 3 => 1,
        None if hosts.len() < 5 => 3,
        None => 5,
        Some((_, Ok(count))) => count,
        Some((list, Err(_))) => match Host::parse_list(list)? {
            masters if masters.len() <= MASTERS_MAX => return Ok(masters),
            masters => masters.len(),
        },
    };
    if !(1..=MASTERS_MAX).contains(&count) {
        return refuse(format!(
            "a cluster has 1 to {MASTERS_MAX} masters, not {count}"
        ));
    }
    if count > hosts.len() {
        return refuse(format!(
            "{count} masters do not fit on {} hosts",
            hosts.len()
        ));
    }
    // Take the first host of each zone, then the second of each, and so on.
    let mut taken = BTreeMap::new();
    let mut ranked = BTreeSet::new();
    for at in 0..hosts.len() {
        let rank = taken.entry(zones.get(at)).or_insert(0_usize);
        ranked.insert((*rank, at));
        *rank += 1;
    }
    let chosen: BTreeSet<usize> = ranked.iter().take(count).map(|(_, at)| *at).collect();
    Ok(chosen.iter().map(|at| hosts[*at].clone()).collect())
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

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn plan(line: &str) -> Plan {
        let words = std::iter::once("init").chain(line.split(' '));
        Plan::new(&Line::parse_from(words).args).expect(line)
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
            let plan = plan(&format!("{line} --backup-store /backup"));
            let layout = (plan.masters(1).join(" "), plan.replicas);
            assert_eq!(layout, (masters.to_owned(), replicas), "{line}");
            let warnings = plan.warnings();
            assert_eq!(warnings.len(), usize::from(!warning.is_empty()), "{line}");
            assert!(warnings.concat().contains(warning), "{line}: {warnings:?}");
        }
    }

    #[test]
    fn redis_clients_get_a_port_of_their_own_and_only_on_request() {
        assert_eq!(plan("a").resp_port, None);
        assert_eq!(plan("a --resp-port 6379").resp_port, Some(6379));
        assert_eq!(plan("a --etcd-port 2379").etcd_port, Some(2379));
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
            let machines = plan(line).machines;
            let listen: Vec<String> = machines
                .iter()
                .map(|machine| machine.listen.to_string())
                .collect();
            assert_eq!(listen.join(" "), expected);
        }
    }
}
