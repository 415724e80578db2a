//! The steps from the output of `catena init` to a running, monitored cluster.

use std::path::Path;

use serde::Serialize;

use super::files::{ADMIN_ENV, CERTS, PROMETHEUS, PROMETHEUS_CONFIG, PROMETHEUS_TOKEN};
use super::plan::{Machine, Plan};
use crate::cert_dir::CONFIG_DIR;
use crate::cli::output::{shell_word, table};
use crate::serve::NODE_PORT;

/// The directory in the operator's home on a host that its files pass through.
const UPLOAD_DIR: &str = "catena-config";
/// The number of hosts that a step's text names. The table has all of them.
const HOSTS_NAMED_MAX: usize = 7;

/// One step for the operator.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    /// The stable name: `copy`, `stores`, `start`, `check`, `redis`, `monitor` or `backup`;
    /// for new hosts also `remove`, `join` or `endpoints`.
    name: &'static str,
    text: String,
    /// The hosts on which to run the commands; empty for this machine.
    hosts: Vec<String>,
    commands: Vec<String>,
}

impl Step {
    /// Returns a step for the machine that has the output directory.
    pub(super) fn here(name: &'static str, text: &str, commands: Vec<String>) -> Self {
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
pub(super) fn path(dir: &Path, name: &str) -> String {
    let (path, here) = (dir.join(name), std::env::current_dir().unwrap_or_default());
    let short = path
        .strip_prefix(&here)
        .map(|relative| Path::new(".").join(relative));
    shell_word(&short.unwrap_or(path.clone()).to_string_lossy())
}

/// Returns the step that copies each host's directory to it.
pub(super) fn copy_step(dir: &Path, machines: &[Machine]) -> Step {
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
pub(super) fn of(plan: &Plan) -> Vec<Step> {
    let mut steps = vec![copy_step(&plan.dir, &plan.machines)];
    let (backup, snapshot) = (plan.backup_store.as_deref(), plan.snapshot_store.as_deref());
    steps.extend(store_step(&plan.machines, backup, snapshot));
    steps.extend(start_steps(&plan.machines));
    steps.push(Step::here(
        "check",
        "Connect. The cluster serves once all its masters and nodes have started:",
        vec![
            format!(". {}", path(&plan.dir, ADMIN_ENV)),
            "catena status".into(),
            "catena put greeting hello".into(),
        ],
    ));
    steps.extend(redis_step(plan));
    steps.extend(etcd_step(plan));
    let token = path(&plan.dir, &format!("{PROMETHEUS}/{PROMETHEUS_TOKEN}"));
    let add_user = format!("catena user add prometheus --role monitor --save-token {token}");
    let (scheme, first) = if plan.is_secure() {
        ("https", "Create a token with the command below. Then copy")
    } else {
        ("http", "Copy")
    };
    let text = format!(
        "{first} the files in\n{} to /etc/prometheus, and add the jobs in {PROMETHEUS_CONFIG}\n\
         to prometheus.yml. The web console is at {scheme}://{}/",
        path(&plan.dir, PROMETHEUS),
        plan.nodes(NODE_PORT + 1).swap_remove(0),
    );
    let commands = plan.is_secure().then_some(add_user).into_iter().collect();
    steps.push(Step::here("monitor", &text, commands));
    if let Some(store) = &plan.backup_store {
        let text = "Check the backup, on a machine that has access to the store:";
        let list = format!("catena backup list {}", shell_word(store));
        steps.push(Step::here("backup", text, vec![list]));
    }
    steps
}

/// Returns the step that connects a Redis client, if the nodes have a port for them.
fn redis_step(plan: &Plan) -> Option<Step> {
    let (port, host) = (plan.resp_port?, plan.machines.first()?.host.as_str());
    let connect = format!("redis-cli -h {host} -p {port}");
    let commands = if plan.is_secure() {
        let token = path(&plan.dir, "redis.token");
        let ca = path(&plan.dir, &format!("{CERTS}/ca.pem"));
        vec![
            "catena role add redis --read-write resp/0/".into(),
            format!("catena user add redis --role redis --save-token {token}"),
            format!("REDISCLI_AUTH=\"$(cat {token})\" {connect} --tls --cacert {ca} incr visits"),
        ]
    } else {
        vec![format!("{connect} incr visits")]
    };
    Some(Step {
        name: "redis",
        text: "Connect a Redis client, to any node:".into(),
        hosts: Vec::new(),
        commands,
    })
}

/// Returns the step that connects an etcd client, if the nodes have a port for them.
fn etcd_step(plan: &Plan) -> Option<Step> {
    let endpoints = shell_word(&plan.nodes(plan.etcd_port?).join(","));
    let connect = format!("etcdctl --endpoints {endpoints}");
    let commands = if plan.is_secure() {
        let token = path(&plan.dir, "etcd.token");
        let ca = path(&plan.dir, &format!("{CERTS}/ca.pem"));
        vec![
            "catena role add etcd --read-write etcd/default/".into(),
            format!("catena user add etcd --role etcd --save-token {token}"),
            format!("ETCDCTL_USER=\"etcd:$(cat {token})\" {connect} --cacert {ca} endpoint status"),
        ]
    } else {
        vec![format!("{connect} endpoint status")]
    };
    Some(Step {
        name: "etcd",
        text: "Connect an etcd client:".into(),
        hosts: Vec::new(),
        commands,
    })
}

/// Returns the step that gives the daemons access to the stores, if there are any.
pub(super) fn store_step(
    machines: &[Machine],
    backup_store: Option<&str>,
    snapshot_store: Option<&str>,
) -> Option<Step> {
    let mut text = String::new();
    for (store, daemons) in [
        (backup_store, &["node"][..]),
        (snapshot_store, &["master", "node"]),
    ] {
        let Some(store) = store else { continue };
        let each = |form: &str| {
            let names = daemons.iter().map(|daemon| form.replace('*', daemon));
            names.collect::<Vec<_>>().join(" and ")
        };
        text += &match catena_snapshots::directory_of(store) {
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
    let hosts = machines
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
pub(super) fn start_steps(machines: &[Machine]) -> Vec<Step> {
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

/// Returns the text that is printed, and kept as `README.txt`.
pub(super) fn describe(plan: &Plan, steps: &[Step]) -> String {
    let security = if plan.is_secure() {
        "TLS and credentials required"
    } else {
        "none"
    };
    let mut text = format!(
        "cluster {}   shards: {}   replicas: {}   security: {security}\nfiles in {}\n\n{}",
        plan.cluster,
        plan.shards,
        plan.replicas,
        plan.dir.display(),
        list(&plan.machines, steps),
    );
    if let Some(valid_for) = plan.valid_for {
        text += &format!(
            "\nKeep {} safe and off the hosts: its ca.key can issue any identity.\n\
             The certificates expire in {} days. `catena cert` renews them from that directory.\n",
            path(&plan.dir, CERTS),
            valid_for.as_secs() / 86_400
        );
    }
    text
}

/// Returns the table of the hosts, followed by the numbered steps.
pub(super) fn list(machines: &[Machine], steps: &[Step]) -> String {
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
