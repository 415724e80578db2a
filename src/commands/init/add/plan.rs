//! The validated layout of new hosts: their processes and IDs, and the hosts that they replace.

use catena_proto::limits::{MASTERS_MAX, NODES_MAX};

use super::super::files::CERTS;
use super::super::host::Host;
use super::super::plan::{self, Machine};
use super::Args;
use super::existing::{Existing, Process, Role};
use crate::cert_dir::ca_files;
use crate::cli::exit::{Exit, Failure};
use crate::cli::output::shell_word;

/// The highest ID that a TOML integer can hold.
const ID_MAX: u64 = i64::MAX.unsigned_abs();

/// A node or master of a new host.
#[derive(Debug)]
pub(super) struct NewProcess<'a> {
    /// The index of its host in [`Addition::machines`].
    pub(super) machine: usize,
    pub(super) id: u64,
    pub(super) host: Host,
    /// The existing process whose role, ports and options it gets.
    pub(super) model: &'a Process,
}

impl NewProcess<'_> {
    pub(super) fn address(&self) -> String {
        self.host.address(self.model.port)
    }
}

/// Everything that the files of new hosts are made from.
#[derive(Debug)]
pub(super) struct Addition<'a> {
    pub(super) machines: Vec<Machine>,
    /// The masters and nodes, in order of ID.
    pub(super) processes: Vec<NewProcess<'a>>,
    /// The processes of the hosts that are replaced.
    pub(super) replaced: Vec<&'a Process>,
    /// The addresses of all masters after the change.
    pub(super) masters: Vec<String>,
}

impl<'a> Addition<'a> {
    pub(super) fn new(args: &Args, existing: &'a Existing) -> Result<Self, Failure> {
        let hosts = args.hosts.parse()?;
        let lost = lost_hosts(args.replace.as_deref(), hosts.len(), existing)?;
        let predecessor = |host: &Host, role: Role| {
            let (_, old) = hosts.iter().zip(&lost).find(|pair| pair.0 == host)?;
            existing.of(role).find(|process| process.host == *old)
        };
        let mut machines = machines(args, &hosts, existing, &predecessor)?;
        let (replaced, kept): (Vec<_>, Vec<_>) = existing
            .processes
            .iter()
            .partition(|process| lost.contains(&process.host));
        for machine in &machines {
            check_is_new(&machine.host, &kept)?;
        }
        let mut processes = Vec::new();
        for (role, first) in [
            (Role::Master, args.first_master_id),
            (Role::Node, args.first_node_id),
        ] {
            let before = id_before(role, first, machines.len(), existing)?;
            for (at, machine) in machines.iter_mut().enumerate() {
                let slot = match role {
                    Role::Master => &mut machine.master,
                    Role::Node => &mut machine.node,
                };
                let Some(id) = slot else { continue };
                *id += before;
                let model = predecessor(&machine.host, role).or(existing.of(role).last());
                processes.push(NewProcess {
                    machine: at,
                    id: *id,
                    host: machine.host.clone(),
                    model: model.ok_or_else(|| no_file_of(role, existing))?,
                });
            }
        }
        processes.sort_by_key(|process| process.id);
        let old_masters = kept.iter().filter(|process| process.role == Role::Master);
        let mut addition = Self {
            masters: old_masters
                .map(|process| process.host.address(process.port))
                .collect(),
            machines,
            processes,
            replaced,
        };
        check_majority(addition.masters.len(), existing)?;
        let new_masters: Vec<String> = addition.of(Role::Master).map(NewProcess::address).collect();
        addition.masters.extend(new_masters);
        let nodes = kept
            .iter()
            .filter(|process| process.role == Role::Node)
            .count();
        check_count(
            Role::Node,
            nodes + addition.of(Role::Node).count(),
            NODES_MAX,
        )?;
        check_count(Role::Master, addition.masters.len(), MASTERS_MAX)?;
        Ok(addition)
    }

    pub(super) fn of(&self, role: Role) -> impl Iterator<Item = &NewProcess<'a>> {
        self.processes
            .iter()
            .filter(move |process| process.model.role == role)
    }

    pub(super) fn is_secure(&self) -> bool {
        self.processes
            .iter()
            .any(|process| process.model.is_secure())
    }

    /// Describes the risks of an addition that is valid, but may not be what the operator wants.
    pub(super) fn warnings(&self, existing: &Existing) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.of(Role::Master).next().is_some() && self.masters.len().is_multiple_of(2) {
            warnings.push(format!(
                "{} masters survive no more failures than one master fewer",
                self.masters.len()
            ));
        }
        if !self.is_secure() && ca_files(&existing.dir.join(CERTS)).cert.exists() {
            warnings.push(
                "the directory has a CA, but its config files and the new ones do not use TLS: if \
                 the cluster does, see `catena cert node --help`"
                    .to_owned(),
            );
        }
        warnings
    }
}

/// Parses `--replace`, which must name an existing host for each of `count` new ones.
fn lost_hosts(list: Option<&str>, count: usize, existing: &Existing) -> Result<Vec<Host>, Failure> {
    let Some(list) = list else {
        return Ok(Vec::new());
    };
    let lost = Host::parse_list(list)?;
    if lost.len() != count {
        let why = format!("it names {} hosts for {count} new ones", lost.len());
        let help =
            "name one lost host for each new one, in order, as in: db4 db5 --replace db1,db2";
        return Err(Failure::usage("--replace", why, help));
    }
    let is_known = |host: &&Host| {
        existing
            .processes
            .iter()
            .any(|process| process.host == **host)
    };
    match lost.iter().find(|host| !is_known(host)) {
        Some(host) => Err(Failure::usage(
            format!("--replace {}", host.as_str()),
            "the directory has no such host",
            format!(
                "name one of those in {}",
                existing.dir.join("hosts").display()
            ),
        )),
        None => Ok(lost),
    }
}

/// Returns the new machines, with IDs from 1. `predecessor` finds the process that a host replaces.
fn machines<'a>(
    args: &Args,
    hosts: &[Host],
    existing: &Existing,
    predecessor: &dyn Fn(&Host, Role) -> Option<&'a Process>,
) -> Result<Vec<Machine>, Failure> {
    let zones = plan::zones(&args.zones, hosts.len())?;
    let inheriting = |role| {
        let heirs = hosts
            .iter()
            .filter(|host| predecessor(host, role).is_some());
        heirs.cloned().collect::<Vec<Host>>()
    };
    let (nodes, masters) = match args.masters.as_deref().map(str::trim) {
        _ if args.replace.is_some() => (inheriting(Role::Node), inheriting(Role::Master)),
        None | Some("0") => (hosts.to_vec(), Vec::new()),
        given => (hosts.to_vec(), plan::masters(given, hosts, &zones)?),
    };
    // Only `catena init --ipv6` lets a host without an IPv6 address listen on one.
    let ipv6 = existing.processes.iter().any(|process| {
        let listens_on_ipv6 = process.listener("listen").is_some_and(|(ip, _)| ip == "::");
        listens_on_ipv6 && !process.host.ip().is_some_and(|ip| ip.is_ipv6())
    });
    let mut machines = plan::layout(&nodes, &masters, &[], ipv6)?;
    if machines.is_empty() {
        return Err(Failure::usage("hosts", "the list is empty", "name a host"));
    }
    for machine in machines.iter_mut().filter(|machine| machine.node.is_some()) {
        let given = hosts
            .iter()
            .zip(&zones)
            .find(|pair| *pair.0 == machine.host);
        let inherited = || predecessor(&machine.host, Role::Node)?.get("zone");
        machine.zone = given.map(|pair| pair.1.clone()).or_else(inherited);
    }
    let zone = existing
        .of(Role::Node)
        .find_map(|process| process.get("zone"));
    match zone.filter(|_| args.replace.is_none() && zones.len() < nodes.len()) {
        Some(zone) => Err(Failure::usage(
            "--zones",
            "it is missing, and the existing nodes have zones",
            format!(
                "give one zone for each new host, such as {}",
                shell_word(&zone)
            ),
        )),
        None => Ok(machines),
    }
}

/// Checks that `host` is none of the hosts that stay, and that it can reach them.
fn check_is_new(host: &Host, kept: &[&Process]) -> Result<(), Failure> {
    let (name, local) = (host.as_str(), host.loopback());
    let what = format!("host {name:?}");
    let is_same = |other: &Host| other == host || local.is_some() && other.loopback() == local;
    if let Some(other) = kept.iter().find(|process| is_same(&process.host)) {
        let why = format!("it already has {} {}", other.role.name(), other.id);
        let help = format!(
            "if that machine is lost, pass --replace {}",
            other.host.as_str()
        );
        return Err(Failure::new(Exit::Failed, "exists", what, why, help));
    }
    if kept
        .iter()
        .any(|process| process.host.loopback().is_some() != local.is_some())
    {
        let why = "a loopback address cannot be reached from other machines";
        return Err(Failure::usage(
            what,
            why,
            "give the same kind of address as the other hosts have",
        ));
    }
    Ok(())
}

/// Returns the number that precedes the first of at most `count` new IDs.
fn id_before(
    role: Role,
    first: Option<u64>,
    count: usize,
    existing: &Existing,
) -> Result<u64, Failure> {
    let (name, used) = (role.name(), existing.id_max(role));
    let what = format!("--first-{name}-id");
    let before = match first {
        Some(first) if first <= used => {
            let why = format!("the {name} IDs up to {used} have been used");
            return Err(Failure::usage(what, why, "give a higher ID, or none"));
        }
        Some(first) => first - 1,
        None => used,
    };
    if before.saturating_add(count as u64) > ID_MAX {
        let why = format!("the IDs after {before} would exceed {ID_MAX}");
        return Err(Failure::usage(what, why, "use lower IDs"));
    }
    Ok(before)
}

fn no_file_of(role: Role, existing: &Existing) -> Failure {
    Failure::local(
        format!("reading {}", existing.dir.display()),
        format!("it has no hosts/HOST/{}.toml", role.name()),
        "copy that file back from each host that has one",
    )
}

/// Checks that the `kept` masters can agree on a change of their membership.
fn check_majority(kept: usize, existing: &Existing) -> Result<(), Failure> {
    match existing.of(Role::Master).count() {
        0 => Err(no_file_of(Role::Master, existing)),
        all if kept * 2 <= all => Err(Failure::usage(
            "--replace",
            format!("{kept} of {all} masters would remain, and only a majority can add another"),
            "install the lost hosts' directories on new machines with the same addresses, and see \
             \"Restore the masters\" in docs/operations/backup-restore.md",
        )),
        _ => Ok(()),
    }
}

fn check_count(role: Role, count: usize, count_max: usize) -> Result<(), Failure> {
    if count <= count_max {
        return Ok(());
    }
    let why = format!(
        "a cluster has at most {count_max} {}s, not {count}",
        role.name()
    );
    let help = "add fewer, or delete the directories of hosts that have left the cluster";
    Err(Failure::usage("hosts", why, help))
}
