//! The steps from the output of `catena add-host` to hosts that serve in the cluster.

use std::path::Path;

use catena_proto::floor::REPLICAS_USUAL;

use super::super::files::{ADMIN_ENV, CERTS};
use super::super::host::Host;
use super::super::steps::{Step, copy_step, list, path, start_steps, store_step};
use super::config::record;
use super::existing::{Existing, Process, Role};
use super::plan::Addition;
use crate::cert_dir::identity_files;
use crate::cli::output::shell_word;

/// Returns the steps in order.
pub(super) fn of(existing: &Existing, addition: &Addition<'_>) -> Vec<Step> {
    let (dir, machines) = (&existing.dir, &addition.machines);
    let connect = format!(". {}", path(dir, ADMIN_ENV));
    let store = |key| {
        addition
            .processes
            .iter()
            .find_map(|process| process.model.get(key))
    };
    let (backup, snapshot) = (store("backup_store"), store("snapshot_store"));
    let mut steps = Vec::from_iter(remove_step(dir, &addition.replaced, &connect));
    steps.push(copy_step(dir, machines));
    steps.extend(store_step(machines, backup.as_deref(), snapshot.as_deref()));
    steps.extend(start_steps(machines));
    steps.extend(join_step(existing, addition, &connect));
    steps.extend(replicas_step(existing, addition, &connect));
    let text =
        "Check. A new node joins chains that have been short for 10 s, and the others later:";
    steps.push(Step::here(
        "check",
        text,
        vec![connect, "catena status".into()],
    ));
    steps.extend(monitor_step(addition));
    steps.extend(endpoints_step(dir, addition));
    steps.extend(more_endpoints_step(existing, addition));
    steps
}

/// Returns the step that gives a cluster the usual number of replicas, if its files set a lower one.
fn replicas_step(existing: &Existing, addition: &Addition<'_>, connect: &str) -> Option<Step> {
    let mut processes = existing.processes.iter();
    let replicas: usize = processes.find_map(|it| it.get("replicas")?.parse().ok())?;
    let adds_node = addition.machines.iter().any(|it| it.node.is_some());
    let text = format!(
        "The cluster was created with `replicas = {replicas}`, and new nodes do not change that. \
         Once it has\nthree nodes, give each key three copies:"
    );
    let command = format!("catena chain replicas {REPLICAS_USUAL}");
    (adds_node && replicas < REPLICAS_USUAL)
        .then(|| Step::here("replicas", &text, vec![connect.to_owned(), command]))
}

/// Returns the step that removes the lost hosts from the cluster, which frees their addresses.
fn remove_step(dir: &Path, replaced: &[&Process], connect: &str) -> Option<Step> {
    let mut commands = vec![connect.to_owned()];
    for role in Role::ALL {
        let ids = replaced
            .iter()
            .filter(|process| process.role == role)
            .map(|process| process.id);
        commands.extend(ids.map(|id| match role {
            Role::Master => format!("catena master remove {id}"),
            Role::Node => format!("catena node forget {id}"),
        }));
    }
    for process in replaced.iter().filter(|process| process.is_secure()) {
        let cert = identity_files(Path::new(CERTS), &process.role.identity(process.id)).cert;
        commands.push(format!(
            "catena cert revoke {}",
            path(dir, &cert.to_string_lossy())
        ));
    }
    let text = "Make sure that each lost machine stays off, and remove it from the cluster. A \
                node can\nbe forgotten once it has left its chains and its connection has timed out:";
    (!replaced.is_empty()).then(|| Step::here("remove", text, commands))
}

fn join_step(existing: &Existing, addition: &Addition<'_>, connect: &str) -> Option<Step> {
    let mut commands = vec![connect.to_owned()];
    for master in addition.of(Role::Master) {
        let address = shell_word(&master.address());
        commands.push(format!("catena master add {} {address}", master.id));
    }
    let text = match existing.of(Role::Master).collect::<Vec<_>>()[..] {
        [only] => format!(
            "Remove `bootstrap` from master.toml on {}, and add the new masters:",
            only.host.as_str()
        ),
        _ => "Add the new masters:".to_owned(),
    };
    (commands.len() > 1).then(|| Step::here("join", &text, commands))
}

/// Returns the step that updates the targets of Prometheus, unless they stay the same.
fn monitor_step(addition: &Addition<'_>) -> Option<Step> {
    let target = |host: &Host, model: &Process| Some(host.address(model.listener("http")?.1));
    let mut text = String::new();
    for role in Role::ALL {
        let new = addition
            .of(role)
            .filter_map(|process| target(&process.host, process.model));
        let old = addition
            .replaced
            .iter()
            .filter(|process| process.role == role);
        let old = old.filter_map(|process| target(&process.host, process));
        let (new, old): (Vec<String>, Vec<String>) = (new.collect(), old.collect());
        for (verb, targets, except) in [("add", &new, &old), ("remove", &old, &new)] {
            let targets = targets.iter().filter(|target| !except.contains(target));
            let targets: Vec<&str> = targets.map(String::as_str).collect();
            if !targets.is_empty() {
                text += &format!("\ncatena-{}: {verb} {}", role.name(), targets.join(", "));
            }
        }
    }
    let step = format!("Change the targets of these jobs in prometheus.yml:{text}");
    (!text.is_empty()).then(|| Step::here("monitor", &step, Vec::new()))
}

/// Returns the step that drops the addresses at which no node will respond again.
fn endpoints_step(dir: &Path, addition: &Addition<'_>) -> Option<Step> {
    let nodes = addition
        .replaced
        .iter()
        .filter(|process| process.role == Role::Node);
    let gone = nodes.filter(|old| addition.of(Role::Node).all(|new| new.host != old.host));
    let gone: Vec<&str> = gone.map(|process| process.host.as_str()).collect();
    let text = format!(
        "Replace {} in the endpoints of your applications, and in {}.",
        gone.join(", "),
        path(dir, ADMIN_ENV)
    );
    (!gone.is_empty()).then(|| Step::here("endpoints", &text, Vec::new()))
}

/// Returns the step without which the clients of a small cluster would depend on its first hosts.
fn more_endpoints_step(existing: &Existing, addition: &Addition<'_>) -> Option<Step> {
    let nodes = existing.processes.iter().filter(|it| it.role == Role::Node);
    let is_small = nodes.count() < REPLICAS_USUAL && addition.replaced.is_empty();
    let new: Vec<&str> = addition.of(Role::Node).map(|it| it.host.as_str()).collect();
    let text = format!(
        "Add {} to the endpoints of your applications, and to CATENA_ENDPOINTS in {}.\n\
         A new client needs one of its endpoints to respond.",
        new.join(", "),
        path(&existing.dir, ADMIN_ENV)
    );
    (is_small && !new.is_empty()).then(|| Step::here("endpoints", &text, Vec::new()))
}

/// Returns the text that is printed, and kept in the directory.
pub(super) fn describe(existing: &Existing, addition: &Addition<'_>, steps: &[Step]) -> String {
    format!(
        "new hosts of cluster {}\nfiles in {}, and these steps in its {}\n\n{}\n\
         The options come from that directory. Repeat any change that you made only on the hosts.\n",
        existing.cluster,
        existing.dir.display(),
        record(addition).display(),
        list(&addition.machines, steps)
    )
}
