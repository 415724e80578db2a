//! The contents of the files that `catena init` writes. They are all made in memory first, so that
//! a refusal leaves nothing behind.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::ids::{MasterId, NodeId};
use catena_proto::settings::{SETTINGS, Settings};
use catena_security::KeyPairFiles;
use catena_security::issue::{Authority, Issued, Validity};
use toml::Value;

use super::plan::{Machine, Plan};
use crate::cert_dir::{ca_files, identity_files, tls_file_keys};
use crate::cli::exit::Failure;
use crate::cli::output::export_line;
use crate::serve::{MASTER_PORT, NODE_PORT};

/// The directory of the CA, in the form that `catena cert --dir` takes.
pub(super) const CERTS: &str = "certs";
/// The shell script that connects the CLI to the cluster as an admin.
pub(super) const ADMIN_ENV: &str = "admin.env";
/// The directory whose files are copied next to the config file of Prometheus.
pub(super) const PROMETHEUS: &str = "prometheus";
/// The token in that directory, which only a running cluster can issue.
pub(super) const PROMETHEUS_TOKEN: &str = "catena.token";
/// The scrape config in that directory.
pub(super) const PROMETHEUS_CONFIG: &str = "catena-scrape.yml";
const PROMETHEUS_CA: &str = "catena-ca.pem";
const DATA_DIR: &str = "/var/lib/catena";
const ADMIN_NAME: &str = "root";
/// The shortest validity period of the CA: ten years, as with `catena cert ca`.
const CA_VALIDITY_MIN: Duration = Duration::from_secs(3652 * 86_400);

/// A file to write.
pub(super) struct File {
    /// The path below the output directory.
    pub(super) path: PathBuf,
    pub(super) text: String,
}

/// Returns all files of the cluster. The last one is `readme`.
pub(super) fn of(plan: &Plan, readme: &str) -> Result<Vec<File>, Failure> {
    let mut files = Vec::new();
    let mut add = |path: PathBuf, text: &str| {
        let text = text.to_owned();
        files.push(File { path, text });
    };
    for machine in &plan.machines {
        let dir = PathBuf::from(machine.dir());
        if let Some(id) = machine.master {
            add(dir.join("master.toml"), &master_config(plan, machine, id));
        }
        if let Some(id) = machine.node {
            add(dir.join("node.toml"), &node_config(plan, machine, id));
        }
    }
    let mut env = format!(
        "# Connects the CLI to cluster {}. Load it with: . ./{ADMIN_ENV}\n\
         unset CATENA_PROFILE CATENA_TOKEN CATENA_TOKEN_FILE CATENA_SERVER_NAME\n\
         unset CATENA_CA_FILE CATENA_CERT_FILE CATENA_KEY_FILE\n\
         export CATENA_ENDPOINTS='{}'\n",
        plan.cluster,
        plan.endpoints().join(",")
    );
    if let Some(valid_for) = plan.valid_for {
        let admin = certificates(plan, valid_for, &mut add)?;
        for (variable, file) in [
            ("CATENA_CA_FILE", ca_files(Path::new(CERTS)).cert),
            ("CATENA_CERT_FILE", admin.cert),
            ("CATENA_KEY_FILE", admin.key),
        ] {
            env += &(export_line(variable, &plan.dir.join(file)) + "\n");
        }
    }
    add(ADMIN_ENV.into(), &env);
    add(
        Path::new(PROMETHEUS).join(PROMETHEUS_CONFIG),
        &scrape_config(plan),
    );
    add("README.txt".into(), readme);
    Ok(files)
}

/// Adds a new CA, and the certificates of all processes and of an admin. Returns the admin's files.
fn certificates(
    plan: &Plan,
    valid_for: Duration,
    add: &mut dyn FnMut(PathBuf, &str),
) -> Result<KeyPairFiles, Failure> {
    let validity = Validity::from_now(valid_for);
    let ca = Authority::create(
        plan.cluster,
        Validity::from_now(valid_for.max(CA_VALIDITY_MIN)),
    );
    let (authority, ca) = ca.map_err(|why| failed(&why))?;
    let certs = Path::new(CERTS);
    add_pair(add, ca_files(certs), &ca);
    add(Path::new(PROMETHEUS).join(PROMETHEUS_CA), &ca.cert_pem);
    host_certificates(&plan.machines, (&authority, &ca.cert_pem), validity, add)?;
    let admin = Identity::Admin(ADMIN_NAME.parse().map_err(|why| failed(&why))?);
    let issued = authority.issue(&admin, &[], validity);
    add_pair(
        add,
        identity_files(certs, &admin),
        &issued.map_err(|why| failed(&why))?,
    );
    Ok(identity_files(certs, &admin))
}

/// Adds the certificates of the processes on `machines`, and the trusted CAs `bundle` for each.
pub(super) fn host_certificates(
    machines: &[Machine],
    (authority, bundle): (&Authority, &str),
    validity: Validity,
    add: &mut dyn FnMut(PathBuf, &str),
) -> Result<(), Failure> {
    for machine in machines {
        let dir = PathBuf::from(machine.dir());
        let hosts = [machine.host.as_str().to_owned()];
        add(ca_files(&dir).cert, bundle);
        for identity in machine.identities() {
            let issued = authority.issue(&identity, &hosts, validity);
            let issued = issued.map_err(|why| failed(&why))?;
            // `catena cert` renews and revokes the copy next to the CA.
            add_pair(add, identity_files(Path::new(CERTS), &identity), &issued);
            add_pair(add, identity_files(&dir, &identity), &issued);
        }
    }
    Ok(())
}

fn add_pair(add: &mut dyn FnMut(PathBuf, &str), files: KeyPairFiles, issued: &Issued) {
    add(files.cert, &issued.cert_pem);
    add(files.key, &issued.key_pem);
}

fn failed(why: &dyn std::fmt::Display) -> Failure {
    let help = "check the hosts and --valid-for";
    Failure::local("creating the certificates", why, help)
}

/// Returns a line of TOML, or nothing if there is no value.
fn line(key: &str, value: Option<impl Into<Value>>) -> String {
    value.map_or_else(String::new, |value| format!("{key} = {}\n", value.into()))
}

/// Returns the keys that the files of nodes and masters share.
fn common_config(plan: &Plan, machine: &Machine, identity: &Identity, port: u16) -> String {
    let name = identity.to_string();
    let (role, id) = name.split_once('/').unwrap_or_default();
    let mut text = format!(
        "# Written by `catena init`. `catena serve {role} --help` describes every key.\n\
         cluster_id = \"{}\"\n\
         {role}_id = {id}\n\
         dir = \"{DATA_DIR}/{role}\"\n\
         listen = \"{}\"\n\
         http = \"{}\"\n\
         advertise = \"{}\"\n",
        plan.cluster,
        SocketAddr::new(machine.listen, port),
        SocketAddr::new(machine.listen, port + 1),
        machine.host.address(port),
    );
    text += &line("masters", Some(plan.masters(MASTER_PORT)));
    text += &line("snapshot_store", plan.snapshot_store.as_deref());
    if plan.is_secure() {
        text += "\ntls = \"require\"\nauth = \"enforce\"\n";
        text.extend(tls_file_keys(identity).map(|(key, path)| line(key, Some(path))));
    } else {
        text += "\n# Anyone who reaches a port has full access.\nauth = \"off\"\n";
    }
    text
}

fn master_config(plan: &Plan, machine: &Machine, id: u64) -> String {
    let identity = Identity::Master(MasterId::new(id));
    let mut text = common_config(plan, machine, &identity, MASTER_PORT);
    text += &format!(
        "\n# The layout of the new cluster, which must be the same on all masters. These keys have\n\
         # no effect once the cluster exists.\n\
         bootstrap = true\n\
         nodes = {}\n",
        plan.nodes(NODE_PORT).len()
    );
    text += &if plan.is_growing {
        "# Without `replicas`, each key gets three once three nodes are healthy.\n".to_owned()
    } else {
        format!("replicas = {}\n", plan.replicas)
    };
    text += &match &plan.split_keys {
        Some(keys) => line("split_keys", Some(keys.clone())),
        None => format!("shards = {}\n", plan.shards),
    };
    text += &format!("scaling = {}\n", plan.scaling);
    for setting in SETTINGS {
        let value = setting.of(&plan.settings);
        if value != setting.of(&Settings::default()) {
            text += &format!("settings.{} = {value}\n", setting.name);
        }
    }
    text
}

fn node_config(plan: &Plan, machine: &Machine, id: u64) -> String {
    let address = |port| SocketAddr::new(machine.listen, port).to_string();
    let own = line("resp_listen", plan.resp_port.map(address))
        + &line("etcd_listen", plan.etcd_port.map(address))
        + &line("zone", machine.zone.as_deref())
        + &line("backup_store", plan.backup_store.as_deref());
    let gap = if own.is_empty() { "" } else { "\n" };
    common_config(plan, machine, &Identity::Node(NodeId::new(id)), NODE_PORT) + gap + &own
}

fn scrape_config(plan: &Plan) -> String {
    let mut text = format!(
        "# Scrapes cluster {}. Paths are relative to this file.\n\
         # The alert rules and the dashboard need these job names and the label `cluster`.\n\
         scrape_configs:\n",
        plan.cluster
    );
    for (role, targets) in [
        ("node", plan.nodes(NODE_PORT + 1)),
        ("master", plan.masters(MASTER_PORT + 1)),
    ] {
        text += &format!("  - job_name: catena-{role}\n    scrape_interval: 15s\n");
        if plan.is_secure() {
            text += &format!(
                "    scheme: https\n    tls_config: {{ ca_file: {PROMETHEUS_CA} }}\n    \
                 authorization: {{ credentials_file: {PROMETHEUS_TOKEN} }}\n"
            );
        }
        text += &format!(
            "    static_configs:\n      - labels: {{ cluster: '{}' }}\n        targets:\n",
            plan.cluster
        );
        text.extend(
            targets
                .iter()
                .map(|target| format!("          - \"{target}\"\n")),
        );
    }
    text
}
