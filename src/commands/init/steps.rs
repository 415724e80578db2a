//! The steps from the written files to hosts that serve in a monitored cluster.

use std::path::Path;

use catena_proto::floor::REPLICAS_USUAL;
use serde::Serialize;
use toml::Table;

use super::existing::{Role, listener, text_of};
use super::files::{ADMIN_ENV, CERTS, PROMETHEUS, PROMETHEUS_CONFIG, PROMETHEUS_TOKEN};
use super::host::Host;
use super::plan::{Machine, Plan};
use crate::cert_dir::{CONFIG_DIR, identity_files};
use crate::cli::output::{shell_word, table};
use crate::serve::NODE_PORT;

/// The directory in the operator's home on a host that its files pass through.
const UPLOAD_DIR: &str = "catena-config";
/// The number of hosts that a step's text names. The table has all of them.
const HOSTS_NAMED_MAX: usize = 7;

/// One step for the operator.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    /// The stable name: `copy`, `stores`, `start`, `check`, `redis`, `etcd`, `monitor` or `backup`;
    /// for later hosts also `remove`, `join`, `replicas` or `endpoints`.
    name: &'static str,
    text: String,
    /// The hosts on which to run the commands; empty for this machine.
    hosts: Vec<String>,
    commands: Vec<String>,
}

impl Step {
    /// Returns a step for the machine that has the output directory.
    fn here(name: &'static str, text: &str, commands: Vec<String>) -> Self {
        Self {
            name,
            text: text.to_owned(),
            hosts: Vec::new(),
            commands,
        }
    }
}

/// Returns a path in the output directory as a shell word, relative to the working directory if it
/// is below that.
fn path(dir: &Path, name: &str) -> String {
    let (path, here) = (dir.join(name), std::env::current_dir().unwrap_or_default());
    let short = path
        .strip_prefix(&here)
        .map(|relative| Path::new(".").join(relative));
    shell_word(&short.unwrap_or(path.clone()).to_string_lossy())
}

/// Returns the step that copies each host's directory to it.
fn copy_step(dir: &Path, machines: &[Machine]) -> Step {
    let copy = |machine: &Machine| {
        // An address with the port left out has the brackets that `scp` needs for IPv6.
        let address = machine.host.address(0);
        let target = format!("{}{UPLOAD_DIR}", address.trim_end_matches('0'));
        format!(
            "scp -r {} {}",
            path(dir, &machine.dir()),
            shell_word(&target)
        )
    };
    let text = "Install the catena package on each host, and copy its directory to it:";
    Step::here("copy", text, machines.iter().map(copy).collect())
}

/// Returns the steps in order.
pub(super) fn of(plan: &Plan<'_>) -> Vec<Step> {
    let connect = format!(". {}", path(&plan.existing.dir, ADMIN_ENV));
    let mut check = vec![connect.clone(), "catena status".into()];
    let mut steps = Vec::from_iter(remove_step(plan, &connect));
    steps.push(copy_step(&plan.existing.dir, &plan.machines));
    steps.extend(store_step(plan));
    steps.extend(start_steps(&plan.machines));
    if let Some(cluster) = plan.new_cluster {
        let text = "Connect. The cluster serves once all its masters and nodes have started:";
        // The cluster may become a standby, which must be empty.
        check.extend(
            cluster
                .ca_dir
                .is_none()
                .then(|| "catena put greeting hello".into()),
        );
        steps.push(Step::here("check", text, check));
        steps.extend(cluster.resp_port.map(|port| redis_step(plan, port)));
        steps.extend(cluster.etcd_port.map(|port| etcd_step(plan, port)));
        steps.push(prometheus_step(plan));
        steps.extend(cluster.backup_store.as_deref().map(backup_step));
    } else {
        steps.extend(join_step(plan, &connect));
        steps.extend(replicas_step(plan, &connect));
        let text =
            "Check. A new node joins chains that have been short for 10 s, and the others later:";
        steps.push(Step::here("check", text, check));
        steps.extend(targets_step(plan));
        steps.extend(endpoints_step(plan));
        steps.extend(more_endpoints_step(plan));
    }
    steps
}

/// Returns the step that gives the daemons access to the stores, if there are any.
fn store_step(plan: &Plan<'_>) -> Option<Step> {
    let mut text = String::new();
    for (key, daemons) in [
        ("backup_store", &["node"][..]),
        ("snapshot_store", &["master", "node"]),
    ] {
        let Some(store) = plan.processes.iter().find_map(|it| text_of(&it.keys, key)) else {
            continue;
        };
        let each = |form: &str| {
            let names = daemons.iter().map(|daemon| form.replace('*', daemon));
            names.collect::<Vec<_>>().join(" and ")
        };
        text += &match catena_snapshots::directory_of(&store) {
            Some(dir) => format!(
                "\nMount the same directory at {0}, writable by the user catena, and add\n\
                 ReadWritePaths={0} to the [Service] section of {1} with `systemctl edit`.",
                dir.display(),
                each("catena-*")
            ),
            None => format!(
                "\nPut the region and credentials for {store} in {}.",
                each(&format!("{CONFIG_DIR}/*.env"))
            ),
        };
    }
    let hosts = plan
        .machines
        .iter()
        .map(|machine| machine.host.as_str().to_owned());
    (!text.is_empty()).then(|| Step {
        name: "stores",
        text: format!("On each host:{text}"),
        hosts: hosts.collect(),
        commands: Vec::new(),
    })
}

/// Returns a step for each combination of processes that a host runs.
fn start_steps(machines: &[Machine]) -> Vec<Step> {
    let mut steps = Vec::new();
    for (roles, units) in [
        ((true, true), "catena-master catena-node"),
        ((true, false), "catena-master"),
        ((false, true), "catena-node"),
    ] {
        let machines = machines.iter();
        let machines =
            machines.filter(|machine| (machine.master.is_some(), machine.node.is_some()) == roles);
        let hosts: Vec<String> = machines
            .map(|machine| machine.host.as_str().to_owned())
            .collect();
        let named = match hosts.len() {
            0 => continue,
            1..=HOSTS_NAMED_MAX => hosts.join(", "),
            count => format!("the other {count} hosts"),
        };
        steps.push(Step {
            name: "start",
            text: format!("On {named}:"),
            hosts,
            commands: vec![
                format!("sudo install -g catena -m 640 {UPLOAD_DIR}/* {CONFIG_DIR}/ && rm -r {UPLOAD_DIR}"),
                format!("sudo systemctl enable --now {units}"),
            ],
        });
    }
    steps
}

/// Returns the step that lets Prometheus scrape a new cluster.
fn prometheus_step(plan: &Plan<'_>) -> Step {
    let token = path(
        &plan.existing.dir,
        &format!("{PROMETHEUS}/{PROMETHEUS_TOKEN}"),
    );
    let add_user = format!("catena user add prometheus --role monitor --save-token {token}");
    let (scheme, first) = if plan.is_secure() {
        ("https", "Create a token with the command below. Then copy")
    } else {
        ("http", "Copy")
    };
    let text = format!(
        "{first} the files in\n{} to /etc/prometheus, and add the jobs in {PROMETHEUS_CONFIG}\n\
         to prometheus.yml. The web console is at {scheme}://{}/",
        path(&plan.existing.dir, PROMETHEUS),
        plan.addresses(Role::Node, NODE_PORT + 1).swap_remove(0),
    );
    let commands = plan.is_secure().then_some(add_user).into_iter().collect();
    Step::here("monitor", &text, commands)
}

fn backup_step(store: &str) -> Step {
    let text = "Check the backup, on a machine that has access to the store:";
    let list = format!("catena backup list {}", shell_word(store));
    Step::here("backup", text, vec![list])
}

/// Returns the step that connects a Redis client to the nodes' `port`.
fn redis_step(plan: &Plan<'_>, port: u16) -> Step {
    let connect = format!("redis-cli -h {} -p {port}", plan.machines[0].host.as_str());
    let commands = match listener_user(plan, "redis", "resp/0/") {
        Some((mut commands, token, ca)) => {
            commands.push(format!(
                "REDISCLI_AUTH=\"$(cat {token})\" {connect} --tls --cacert {ca} incr visits"
            ));
            commands
        }
        None => vec![format!("{connect} incr visits")],
    };
    Step::here("redis", "Connect a Redis client, to any node:", commands)
}

/// Returns the step that connects an etcd client to the nodes' `port`.
fn etcd_step(plan: &Plan<'_>, port: u16) -> Step {
    let endpoints = shell_word(&plan.addresses(Role::Node, port).join(","));
    let connect = format!("etcdctl --endpoints {endpoints}");
    let commands = match listener_user(plan, "etcd", "etcd/default/") {
        Some((mut commands, token, ca)) => {
            commands.push(format!(
                "ETCDCTL_USER=\"etcd:$(cat {token})\" {connect} --cacert {ca} endpoint status"
            ));
            commands
        }
        None => vec![format!("{connect} endpoint status")],
    };
    Step::here("etcd", "Connect an etcd client:", commands)
}

/// Returns the commands that add the user `name` with rights on `prefix`, and the paths of its
/// token and of the CA. Returns `None` for a cluster without credentials.
fn listener_user(
    plan: &Plan<'_>,
    name: &str,
    prefix: &str,
) -> Option<(Vec<String>, String, String)> {
    let token = path(&plan.existing.dir, &format!("{name}.token"));
    let ca = path(&plan.existing.dir, &format!("{CERTS}/ca.pem"));
    let commands = vec![
        format!("catena role add {name} --read-write {prefix}"),
        format!("catena user add {name} --role {name} --save-token {token}"),
    ];
    plan.is_secure().then_some((commands, token, ca))
}

/// Returns the step that gives a cluster the usual number of replicas, if its files set a lower one.
fn replicas_step(plan: &Plan<'_>, connect: &str) -> Option<Step> {
    let mut processes = plan.existing.processes.iter();
    let replicas: usize = processes.find_map(|it| it.get("replicas")?.parse().ok())?;
    let adds_node = plan.machines.iter().any(|it| it.node.is_some());
    let text = format!(
        "The cluster was created with `replicas = {replicas}`, and new nodes do not change that. \
         Once it has\nthree nodes, give each key three copies:"
    );
    let command = format!("catena chain replicas {REPLICAS_USUAL}");
    (adds_node && replicas < REPLICAS_USUAL)
        .then(|| Step::here("replicas", &text, vec![connect.to_owned(), command]))
}

/// Returns the step that removes the lost hosts from the cluster, which frees their addresses.
fn remove_step(plan: &Plan<'_>, connect: &str) -> Option<Step> {
    let (dir, replaced) = (&plan.existing.dir, &plan.replaced);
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

fn join_step(plan: &Plan<'_>, connect: &str) -> Option<Step> {
    let mut commands = vec![connect.to_owned()];
    for master in plan.of(Role::Master) {
        let address = shell_word(&master.address());
        commands.push(format!("catena master add {} {address}", master.id));
    }
    let text = match plan.existing.of(Role::Master).collect::<Vec<_>>()[..] {
        [only] => format!(
            "Remove `bootstrap` from master.toml on {}, and add the new masters:",
            only.host.as_str()
        ),
        _ => "Add the new masters:".to_owned(),
    };
    (commands.len() > 1).then(|| Step::here("join", &text, commands))
}

/// Returns the step that updates the targets of Prometheus, unless they stay the same.
fn targets_step(plan: &Plan<'_>) -> Option<Step> {
    let target = |host: &Host, keys: &Table| Some(host.address(listener(keys, "http")?.1));
    let mut text = String::new();
    for role in Role::ALL {
        let new = plan
            .of(role)
            .filter_map(|process| target(&process.host, &process.keys));
        let old = plan.replaced.iter().filter(|process| process.role == role);
        let old = old.filter_map(|process| target(&process.host, &process.keys));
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
fn endpoints_step(plan: &Plan<'_>) -> Option<Step> {
    let nodes = plan
        .replaced
        .iter()
        .filter(|process| process.role == Role::Node);
    let gone = nodes.filter(|old| plan.of(Role::Node).all(|new| new.host != old.host));
    let gone: Vec<&str> = gone.map(|process| process.host.as_str()).collect();
    let text = format!(
        "Replace {} in the endpoints of your applications, and in {}.",
        gone.join(", "),
        path(&plan.existing.dir, ADMIN_ENV)
    );
    (!gone.is_empty()).then(|| Step::here("endpoints", &text, Vec::new()))
}

/// Returns the step without which the clients of a small cluster would depend on its first hosts.
fn more_endpoints_step(plan: &Plan<'_>) -> Option<Step> {
    let nodes = plan.existing.of(Role::Node);
    let is_small = nodes.count() < REPLICAS_USUAL && plan.replaced.is_empty();
    let new: Vec<&str> = plan.of(Role::Node).map(|it| it.host.as_str()).collect();
    let text = format!(
        "Add {} to the endpoints of your applications, and to CATENA_ENDPOINTS in {}.\n\
         A new client needs one of its endpoints to respond.",
        new.join(", "),
        path(&plan.existing.dir, ADMIN_ENV)
    );
    (is_small && !new.is_empty()).then(|| Step::here("endpoints", &text, Vec::new()))
}

/// Returns the text that is printed, and kept in the directory.
pub(super) fn describe(plan: &Plan<'_>, steps: &[Step]) -> String {
    let (id, dir) = (plan.existing.cluster, plan.existing.dir.display());
    let list = list(&plan.machines, steps);
    let Some(cluster) = plan.new_cluster else {
        return format!(
            "new hosts of cluster {id}\nfiles in {dir}, and these steps in its {}\n\n{list}\n\
             The options come from that directory. Repeat any change that you made only on the \
             hosts.\n",
            plan.steps_file().display(),
        );
    };
    let security = if plan.is_secure() {
        "TLS and credentials required"
    } else {
        "none"
    };
    let mut text = format!(
        "cluster {id}   shards: {}   replicas: {}   security: {security}\nfiles in {dir}\n\n{list}",
        cluster.shards, cluster.replicas,
    );
    if let Some(valid_for) = cluster.valid_for {
        text += &format!(
            "\nKeep {} safe and off the hosts: its ca.key can issue any identity.\n\
             The certificates expire in {} days. `catena cert` renews them from that directory.\n",
            path(&plan.existing.dir, CERTS),
            valid_for.as_secs() / 86_400
        );
    }
    text
}

/// Returns the table of the hosts, followed by the numbered steps.
fn list(machines: &[Machine], steps: &[Step]) -> String {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".into());
    let rows = machines.iter().map(|machine| {
        vec![
            machine.host.as_str().to_owned(),
            or_dash(machine.master.map(|id| id.to_string())),
            or_dash(machine.node.map(|id| id.to_string())),
            or_dash(machine.zone.clone()),
        ]
    });
    let hosts = table(&["host", "master", "node", "zone"], rows.collect());
    let mut text = format!("{}\n", hosts.trim_end());
    for (number, step) in (1..).zip(steps) {
        text += &format!("\n{number}. {}\n", step.text.replace('\n', "\n   "));
        text.extend(
            step.commands
                .iter()
                .map(|command| format!("     {command}\n")),
        );
    }
    text
}
