//! `catena init` and `catena add-host`: write the config files and certificates of new hosts.
//! `init` adds them to an empty directory, and also writes what the cluster has only once.
//!
//! ```text
//! hosts/HOST/, certs/                   the hosts' files, and the CA with their certificates
//! README.txt, admin.env, prometheus/    the steps of `init`, and the files that they need
//! added/master-4.node-6.txt             the steps of one `add-host`, under its highest IDs
//! replaced/HOST.N/                      the former directory of a host that was replaced
//! ```
//!
//! Neither changes or deletes a file. Neither contacts a host or resolves a name, so they also run
//! on a machine outside the cluster's network.

mod existing;
mod files;
mod host;
mod new_cluster;
mod plan;
mod steps;

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish};
use serde::Serialize;

use self::existing::{Existing, Process, REPLACED, Role};
use self::files::File;
use self::host::HostList;
use self::new_cluster::NewCluster;
use self::plan::Plan;
use crate::cert_dir::{CertDir, write_failed, write_private, write_public};
use crate::cli::arguments;
use crate::cli::exit::{Exit, Failure};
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
  catena init dr1 dr2 dr3 --dir standby --ca-dir catena-cluster/certs
  catena init \"$(cat hosts.txt)\" --output json")]
#[command(mut_arg(host::HOST_LIST_ID, |hosts| hosts.required(true)))]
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
    /// Directory with the ca.pem and ca.key of another cluster, such as a standby's primary. Its CA
    /// issues the certificates, so that its clients trust the new cluster [default: a new CA]
    #[arg(long, value_name = "DIR", value_parser = arguments::path())]
    ca_dir: Option<PathBuf>,
    /// With --ca-dir, also accept the certificates of that cluster's users, but not of its admins
    #[arg(long, requires = "ca_dir")]
    accept_users: bool,
    /// Use no TLS and no credentials: anyone who reaches a port has full access
    #[arg(long, conflicts_with_all = ["valid_for", "ca_dir"])]
    plaintext: bool,
}

impl Args {
    /// Returns the arguments that add the hosts to an empty directory.
    fn addition(&self) -> AddArgs {
        AddArgs {
            hosts: self.hosts.clone(),
            dir: self.dir.clone(),
            masters: self.masters.clone(),
            zones: self.zones.clone(),
            replace: None,
            first_node_id: None,
            first_master_id: None,
            valid_for: Some(self.valid_for),
        }
    }
}

/// Arguments of `catena add-host`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Writes a directory for each new host, and prints the next steps. Each node and master gets an ID
that the directory has never had, and the options in the file of the newest one, or of the one that
it replaces. No host is contacted, and no file is ever overwritten.

Examples:
  catena add-host db4 db5 db6 --zones a,b,c
  catena add-host db4 db5 --masters 2    # each with a node and a master
  catena add-host --masters m4,m5 --dir prod    # only masters
  catena add-host db4 --replace db3
  catena add-host db3 --replace db3 --output json    # a new machine at the old address")]
#[command(mut_arg(host::HOST_LIST_ID, |hosts| hosts.required_unless_present("masters")))]
pub(crate) struct AddArgs {
    #[command(flatten)]
    hosts: HostList,
    /// Directory that `catena init` wrote
    #[arg(long, value_name = "DIR", default_value = "catena-cluster", value_parser = arguments::path())]
    dir: PathBuf,
    /// Number of the new hosts that also run a master, or a comma-separated list of the new
    /// masters' hosts [default: 0]
    #[arg(long, value_name = "N|LIST")]
    masters: Option<String>,
    /// Comma-separated failure domains, one for each HOST in order; required if the nodes have zones
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    zones: Vec<String>,
    /// Comma-separated lost hosts, one for each HOST in order, which takes over its roles and zone.
    /// Their directories move to replaced/
    #[arg(long, value_name = "LIST", conflicts_with = "masters")]
    replace: Option<String>,
    /// ID of the first new node, if nodes were added in another way [default: the next one]
    #[arg(long, value_name = "N")]
    first_node_id: Option<u64>,
    /// ID of the first new master, if masters were added in another way [default: the next one]
    #[arg(long, value_name = "N")]
    first_master_id: Option<u64>,
    /// Validity period of the certificates [default: that of the newest node's]
    #[arg(long, value_name = "DURATION", value_parser = arguments::duration)]
    valid_for: Option<Duration>,
}

/// The JSON output.
#[derive(Debug, Serialize)]
struct ResultLine<'a> {
    cluster_id: String,
    dir: String,
    secure: bool,
    #[serde(flatten)]
    new_cluster: Option<ClusterLine>,
    hosts: Vec<HostLine<'a>>,
    warnings: &'a [String],
    steps: &'a [steps::Step],
}

/// The fields that only `catena init` prints.
#[derive(Debug, Serialize)]
struct ClusterLine {
    replicas: u32,
    shards: usize,
    endpoints: Vec<String>,
    resp_endpoints: Vec<String>,
    etcd_endpoints: Vec<String>,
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

/// Runs `catena init`.
pub(crate) fn run(args: &Args, output: &mut Output) -> Result<(), Failure> {
    let existing = Existing::empty(&args.dir)?;
    let new_cluster = NewCluster::new(args, existing.cluster)?;
    let plan = Plan::new(&args.addition(), &existing, Some(&new_cluster))?;
    execute(&plan, output)
}

/// Runs `catena add-host`.
pub(crate) fn add_host(args: &AddArgs, output: &mut Output) -> Result<(), Failure> {
    let existing = Existing::open(&args.dir)?;
    execute(&Plan::new(args, &existing, None)?, output)
}

/// Writes the files, and prints the steps and the warnings.
fn execute(plan: &Plan<'_>, output: &mut Output) -> Result<(), Failure> {
    let steps = steps::of(plan);
    let text = steps::describe(plan, &steps);
    let mut warnings = plan.warnings();
    add_files(plan, &files::of(plan, &text, &mut warnings)?)?;
    if !output.is_json() {
        output.bytes(text.as_bytes())?;
        output.flush()?;
        for warning in warnings {
            note(&format!("\nwarning: {warning}\n"));
        }
        return Ok(());
    }
    let dir = &plan.existing.dir;
    let hosts = plan.machines.iter().map(|machine| HostLine {
        host: machine.host.as_str(),
        dir: dir.join(machine.dir()).display().to_string(),
        master_id: machine.master,
        node_id: machine.node,
        zone: machine.zone.as_deref(),
        listen: machine.listen,
    });
    let nodes =
        |port: Option<u16>| port.map_or_else(Vec::new, |port| plan.addresses(Role::Node, port));
    output.json(&ResultLine {
        cluster_id: plan.existing.cluster.to_string(),
        dir: dir.display().to_string(),
        secure: plan.is_secure(),
        new_cluster: plan.new_cluster.map(|cluster| ClusterLine {
            replicas: cluster.replicas,
            shards: cluster.shards,
            endpoints: plan.endpoints(),
            resp_endpoints: nodes(cluster.resp_port),
            etcd_endpoints: nodes(cluster.etcd_port),
        }),
        hosts: hosts.collect(),
        warnings: &warnings,
        steps: &steps,
    })
}

/// The changes made so far, in order.
#[derive(Debug, Default)]
struct Journal {
    /// The old and the new path of each directory that was moved.
    moved: Vec<(PathBuf, PathBuf)>,
    written: Vec<PathBuf>,
}

/// Moves the directories of the replaced hosts away, and writes `files`. Undoes both after a
/// failure.
fn add_files(plan: &Plan<'_>, files: &[File]) -> Result<(), Failure> {
    let dir = &plan.existing.dir;
    let _lock = plan.new_cluster.map(|_| lock_empty(dir)).transpose()?;
    let mut journal = Journal::default();
    let result = journal.apply(dir, &plan.replaced, files);
    if result.is_err() {
        journal.undo(dir);
    }
    result
}

/// Creates and locks `dir`, which must be new or empty.
fn lock_empty(dir: &Path) -> Result<CertDir, Failure> {
    // The lock makes a concurrent run wait, and then find the directory in use.
    let lock = CertDir::create(dir)?;
    let entries = dir.read_dir().map_err(|why| write_failed(dir, &why))?;
    // The root of a fresh file system has this entry.
    if entries
        .flatten()
        .any(|entry| entry.file_name() != "lost+found")
    {
        return Err(Failure::new(
            Exit::Failed,
            "exists",
            format!("writing {}", dir.display()),
            "the directory is not empty, and may hold the CA of a running cluster",
            "choose another --dir; to add a host to that cluster, use `catena add-host`",
        ));
    }
    Ok(lock)
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

impl Journal {
    fn apply(&mut self, dir: &Path, replaced: &[&Process], files: &[File]) -> Result<(), Failure> {
        let old: BTreeSet<&Path> = replaced
            .iter()
            .filter_map(|process| process.path.parent())
            .collect();
        for from in old {
            let name = from.file_name().unwrap_or_default().to_string_lossy();
            let parent = dir.join(REPLACED);
            let mut names = (1..u32::MAX).map(|n| parent.join(format!("{name}.{n}")));
            let to = names.find(|path| !exists(path)).unwrap_or_default();
            let moved = std::fs::create_dir_all(&parent).and_then(|()| std::fs::rename(from, &to));
            moved.map_err(|why| write_failed(&parent, &why))?;
            self.moved.push((from.to_owned(), to));
        }
        let progress = ProgressBar::new(files.len() as u64).with_finish(ProgressFinish::AndClear);
        for file in progress.wrap_iter(files.iter()) {
            let path = dir.join(&file.path);
            if exists(&path) {
                let what = format!("writing {}", path.display());
                let (why, help) = ("it already exists", "move it away, and try again");
                return Err(Failure::new(Exit::Failed, "exists", what, why, help));
            }
            self.written.push(path);
            write_file(dir, file)?;
        }
        Ok(())
    }

    fn undo(&self, dir: &Path) {
        for path in self.written.iter().rev() {
            let _ = std::fs::remove_file(path);
            // Only an empty directory can be removed.
            for parent in path.ancestors().skip(1).take_while(|parent| *parent != dir) {
                let _ = std::fs::remove_dir(parent);
            }
        }
        for (from, to) in &self.moved {
            let _ = std::fs::rename(to, from);
        }
    }
}

/// Writes one file below `dir`, and creates its directories.
fn write_file(dir: &Path, file: &File) -> Result<(), Failure> {
    let path = dir.join(&file.path);
    let parent = path.parent().unwrap_or(dir);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(parent);
    created.map_err(|why| write_failed(parent, &why))?;
    if path.extension().is_some_and(|extension| extension == "key") {
        write_private(&path, file.text.as_bytes())
    } else {
        write_public(&path, file.text.as_bytes())
    }
}
