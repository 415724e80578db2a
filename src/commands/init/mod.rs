//! `catena init`: writes the config files and certificates of a new cluster. `catena add-host`
//! extends them.
//!
//! Neither contacts a host or resolves a name, so they also run on a machine outside the cluster's
//! network.

pub(crate) mod add;
mod directory;
mod files;
mod host;
mod host_list;
mod plan;
mod steps;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;

use self::host_list::HostList;
use self::plan::{Machine, Plan};
use crate::cli::arguments;
use crate::cli::exit::Failure;
use crate::cli::output::{Output, note};
use crate::serve::count;

/// Arguments of `catena init`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Writes a directory for each host, to be copied to its /etc/catena, and prints the next steps. The
cluster requires TLS and credentials unless --plaintext is given. No host is contacted, and no file
is ever overwritten. `catena add-host` adds and replaces hosts later.

Examples:
  catena init db1 db2 db3 --backup-store s3://acme/catena
  catena init 10.0.0.1,10.0.0.2,10.0.0.3 --zones a,b,c --split-keys g,p
  catena init db{1..9}.example.com --masters m1,m2,m3 --shards 32 --dir prod
  catena init db1 db2 db3 --resp-port 6379 --etcd-port 2379
  catena init \"$(cat hosts.txt)\" --output json")]
#[command(mut_arg(host_list::ID, |hosts| hosts.required(true)))]
pub(crate) struct Args {
    #[command(flatten)]
    hosts: HostList,
    /// Directory to write, which must be new or empty
    #[arg(long, value_name = "DIR", default_value = "catena-cluster", value_parser = arguments::path())]
    dir: PathBuf,
    /// Number of hosts that also run a master, or a comma-separated list of the masters' hosts
    /// [default: 1 for up to two hosts, 3 for up to four, otherwise 5]
    #[arg(long, value_name = "N|LIST")]
    masters: Option<String>,
    /// Comma-separated failure domains, one for each HOST in order, such as racks [default: none]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    zones: Vec<String>,
    /// Replicas per shard, 1 to 7 [default: 3; with fewer hosts, that many until three nodes are healthy]
    #[arg(long, value_name = "N", value_parser = count::<7>)]
    replicas: Option<u32>,
    /// Initial number of shards, 1 to 4096, split at evenly spaced hex prefixes [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "split_keys", value_parser = count::<4096>)]
    shards: Option<u32>,
    /// Comma-separated shard boundaries in ascending order, instead of --shards
    #[arg(long, value_name = "KEYS", value_delimiter = ',')]
    split_keys: Option<Vec<String>>,
    /// Leave automatic splitting off; `catena scaling enable` turns it on later
    #[arg(long)]
    no_scaling: bool,
    /// TOML file with the initial cluster settings
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    settings: Option<PathBuf>,
    /// Bucket URL or shared directory to which the nodes back up the data [default: no backup]
    #[arg(long, value_name = "URL")]
    backup_store: Option<String>,
    /// Bucket URL or shared directory in which the masters publish the cluster config [default:
    /// none]
    #[arg(long, value_name = "URL")]
    snapshot_store: Option<String>,
    /// Let every node serve Redis clients on this port, usually 6379 [default: off]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    resp_port: Option<u16>,
    /// Let every node serve etcd clients on this port, usually 2379 [default: off]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    etcd_port: Option<u16>,
    /// Listen on IPv6 as well as IPv4, for names that resolve to IPv6 addresses
    #[arg(long)]
    ipv6: bool,
    /// Validity period of the certificates; the CA lasts at least 10 years
    #[arg(long, value_name = "DURATION", default_value = "1y", value_parser = arguments::duration)]
    valid_for: Duration,
    /// Use no TLS and no credentials: anyone who reaches a port has full access
    #[arg(long, conflicts_with = "valid_for")]
    plaintext: bool,
}

/// The JSON output of `catena init`.
#[derive(Debug, Serialize)]
struct InitLine<'a> {
    cluster_id: String,
    dir: String,
    secure: bool,
    replicas: u32,
    shards: usize,
    endpoints: Vec<String>,
    resp_endpoints: Vec<String>,
    etcd_endpoints: Vec<String>,
    hosts: Vec<HostLine<'a>>,
    warnings: &'a [String],
    steps: &'a [steps::Step],
}

#[derive(Debug, Serialize)]
struct HostLine<'a> {
    host: &'a str,
    dir: String,
    master_id: Option<u64>,
    node_id: Option<u64>,
    zone: Option<&'a str>,
    listen: IpAddr,
}

impl<'a> HostLine<'a> {
    fn list(dir: &Path, machines: &'a [Machine]) -> Vec<Self> {
        let line = |machine: &'a Machine| Self {
            host: machine.host.as_str(),
            dir: dir.join(machine.dir()).display().to_string(),
            master_id: machine.master,
            node_id: machine.node,
            zone: machine.zone.as_deref(),
            listen: machine.listen,
        };
        machines.iter().map(line).collect()
    }
}

/// Prints the steps, and then the warnings.
fn print(text: &str, warnings: &[String], output: &mut Output) -> Result<(), Failure> {
    output.bytes(text.as_bytes())?;
    output.flush()?;
    for warning in warnings {
        note(&format!("\nwarning: {warning}\n"));
    }
    Ok(())
}

/// Runs `catena init`.
pub(crate) fn run(args: &Args, output: &mut Output) -> Result<(), Failure> {
    let plan = Plan::new(args)?;
    let steps = steps::of(&plan);
    let warnings = plan.warnings();
    let text = steps::describe(&plan, &steps);
    directory::write(&plan.dir, &files::of(&plan, &text)?)?;
    if !output.is_json() {
        return print(&text, &warnings, output);
    }
    output.json(&InitLine {
        cluster_id: plan.cluster.to_string(),
        dir: plan.dir.display().to_string(),
        secure: plan.is_secure(),
        replicas: plan.replicas,
        shards: plan.shards,
        endpoints: plan.endpoints(),
        resp_endpoints: plan
            .resp_port
            .map(|port| plan.nodes(port))
            .unwrap_or_default(),
        etcd_endpoints: plan
            .etcd_port
            .map(|port| plan.nodes(port))
            .unwrap_or_default(),
        hosts: HostLine::list(&plan.dir, &plan.machines),
        warnings: &warnings,
        steps: &steps,
    })
}
