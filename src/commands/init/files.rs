//! The contents of the files of new hosts and of a new cluster. They are all made in memory first,
//! so that a refusal leaves nothing behind.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::issue::{Authority, Issued, Validity};
use catena_security::{CertificateInfo, KeyPairFiles};
use toml::Value;

use super::existing::{Existing, Role, listener};
use super::new_cluster::load_ca;
use super::plan::{NewProcess, Plan};
use crate::cert_dir::{
    CertDir, ca_files, cluster_of, first_certificate, identity_files, tls_file_keys,
};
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
const ADMIN_NAME: &str = "root";
/// The shortest validity period of the CA: ten years, as with `catena cert ca`.
const CA_VALIDITY_MIN: Duration = Duration::from_secs(3652 * 86_400);
/// The keys that a new process does not inherit, besides those that it gets a value for.
const NOT_INHERITED: [&str; 12] = [
    "bootstrap",
    "scaling",
    "restore",
    "join",
    "replicas",
    "nodes",
    "shards",
    "split_keys",
    "settings",
    "zone",
    "resp_advertise",
    "etcd_advertise",
];
/// The keys that name a file which only the operator can supply.
const FOREIGN_FILES: [&str; 4] = [
    "tls_user_ca",
    "tls_server_cert",
    "tls_server_key",
    "deny_file",
];
/// The validity period of certificates if no earlier one is readable, as with `catena init`.
const VALID_FOR_DEFAULT: Duration = Duration::from_secs(365 * 86_400);

/// A file to write.
pub(super) struct File {
    /// The path below the output directory.
    pub(super) path: PathBuf,
    pub(super) text: String,
}

/// The files so far, in the order in which they are written.
#[derive(Default)]
struct Files(Vec<File>);

impl Files {
    fn add(&mut self, path: impl Into<PathBuf>, text: impl Into<String>) {
        let (path, text) = (path.into(), text.into());
        self.0.push(File { path, text });
    }

    fn add_pair(&mut self, paths: KeyPairFiles, issued: &Issued) {
        self.add(paths.cert, &issued.cert_pem);
        self.add(paths.key, &issued.key_pem);
    }
}

/// Returns the files to write. The first holds `steps`, and so reserves the IDs.
pub(super) fn of(
    plan: &Plan<'_>,
    steps: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<File>, Failure> {
    let mut files = Files::default();
    files.add(plan.steps_file(), steps);
    for process in &plan.processes {
        let (dir, role) = (plan.machines[process.machine].dir(), process.role.name());
        files.add(
            format!("{dir}/{role}.toml"),
            config(plan, process, warnings),
        );
    }
    if plan.is_secure() {
        let cluster = plan.existing.cluster;
        let issuer = match plan.new_cluster.map(|new| (new.valid_for, &new.ca_dir)) {
            Some((Some(valid_for), None)) => Issuer::create(cluster, valid_for)?,
            Some((Some(valid_for), Some(dir))) => Issuer::share(dir, cluster, valid_for)?,
            _ => Issuer::load(plan)?,
        };
        if issuer.validity.until > issuer.authority.info().not_after {
            let text =
                "the certificates outlive their CA: `catena cert ca --rotate` creates a new one";
            warnings.push(text.to_owned());
        }
        if plan.new_cluster.is_some() {
            issuer.add_cluster_files(&mut files)?;
        }
        issuer.add_host_files(plan, &mut files)?;
    }
    if plan.new_cluster.is_some() {
        files.add(ADMIN_ENV, admin_env(plan)?);
        let path = Path::new(PROMETHEUS).join(PROMETHEUS_CONFIG);
        files.add(path, scrape_config(plan));
    }
    Ok(files.0)
}

/// The CA that issues the certificates of the new hosts.
struct Issuer {
    authority: Authority,
    /// The CAs that the hosts trust, as PEM.
    bundle: String,
    validity: Validity,
}

impl Issuer {
    /// Creates a CA.
    fn create(cluster: ClusterId, valid_for: Duration) -> Result<Self, Failure> {
        let validity = Validity::from_now(valid_for);
        let ca = Authority::create(cluster, Validity::from_now(valid_for.max(CA_VALIDITY_MIN)));
        let (authority, ca) = ca.map_err(failed)?;
        Ok(Self {
            authority,
            bundle: ca.cert_pem,
            validity,
        })
    }

    /// Uses the CA of another cluster, in `dir`, for a new one.
    fn share(dir: &Path, cluster: ClusterId, valid_for: Duration) -> Result<Self, Failure> {
        let shared = load_ca(dir, Some(cluster))?.for_cluster(cluster);
        let (authority, own) = shared.map_err(failed)?;
        let block = |(info, block): (CertificateInfo, String)| match &own {
            Some(own) if own.info.key == info.key => own.cert_pem.clone(),
            _ => block,
        };
        Ok(Self {
            authority,
            bundle: CertDir::open(dir)?
                .bundle()?
                .into_iter()
                .map(block)
                .collect(),
            validity: Validity::from_now(valid_for),
        })
    }

    /// Adds the files of the CA, and the certificate of an admin.
    fn add_cluster_files(&self, files: &mut Files) -> Result<(), Failure> {
        let (certs, admin) = (Path::new(CERTS), admin()?);
        let ca = ca_files(certs);
        files.add(ca.cert, &self.bundle);
        files.add(ca.key, self.authority.key_pem());
        files.add(Path::new(PROMETHEUS).join(PROMETHEUS_CA), &self.bundle);
        let issued = self.authority.issue(&admin, &[], self.validity);
        files.add_pair(identity_files(certs, &admin), &issued.map_err(failed)?);
        Ok(())
    }

    /// Loads the CA of an existing cluster.
    fn load(plan: &Plan<'_>) -> Result<Self, Failure> {
        let existing = plan.existing;
        let dir = existing.dir.join(CERTS);
        let help = format!("put the cluster's ca.pem and ca.key in {}", dir.display());
        let failed = |why: String| Failure::local("loading the CA", why, &help);
        let certs = CertDir::open(&dir).map_err(|failure| failed(failure.why))?;
        let authority = Authority::load(&certs.ca(), Some(existing.cluster));
        let authority = authority.map_err(|why| failed(why.to_string()))?;
        if let Some(other) = cluster_of(authority.info()).filter(|it| *it != existing.cluster) {
            return Err(failed(format!("it belongs to cluster {other}")));
        }
        let valid_for = plan.valid_for.or_else(|| newest_period(existing, &certs));
        let validity = Validity::from_now(valid_for.unwrap_or(VALID_FOR_DEFAULT));
        Ok(Self {
            authority,
            // During a rotation, a new host must trust the old CA too.
            bundle: certs.bundle()?.into_iter().map(|it| it.1).collect(),
            validity,
        })
    }

    /// Adds the trusted CAs for each host, and the certificate of each process.
    fn add_host_files(&self, plan: &Plan<'_>, files: &mut Files) -> Result<(), Failure> {
        for machine in &plan.machines {
            files.add(ca_files(Path::new(&machine.dir())).cert, &self.bundle);
        }
        for process in &plan.processes {
            let identity = process.role.identity(process.id);
            let hosts = [process.host.as_str().to_owned()];
            let issued = self.authority.issue(&identity, &hosts, self.validity);
            let issued = issued.map_err(failed)?;
            // `catena cert` renews and revokes the copy next to the CA.
            for dir in [CERTS.to_owned(), plan.machines[process.machine].dir()] {
                files.add_pair(identity_files(Path::new(&dir), &identity), &issued);
            }
        }
        Ok(())
    }
}

fn admin() -> Result<Identity, Failure> {
    Ok(Identity::Admin(ADMIN_NAME.parse().map_err(failed)?))
}

fn failed(why: impl std::fmt::Display) -> Failure {
    let help = "check the hosts and --valid-for";
    Failure::local("creating the certificates", why, help)
}

/// Returns the period for which the certificate of the newest node was issued.
fn newest_period(existing: &Existing, certs: &CertDir) -> Option<Duration> {
    let identity = Role::Node.identity(existing.of(Role::Node).last()?.id);
    let info = first_certificate(&certs.files_of(&identity).cert)?;
    let empty = Validity::from_now(Duration::ZERO);
    let backdated = empty.until.duration_since(empty.from).ok()?;
    let issued = info.not_before + backdated;
    info.not_after.duration_since(issued).ok()
}

/// Returns the config file of `process`: the keys that it starts from, with its own identity and
/// addresses.
fn config(plan: &Plan<'_>, process: &NewProcess<'_>, warnings: &mut Vec<String>) -> String {
    let (machine, role) = (&plan.machines[process.machine], process.role.name());
    let mut inherited = process.keys.clone();
    inherited.retain(|key, _| !NOT_INHERITED.contains(&key));
    let mut own = String::new();
    let mut set = |key: &str, value: Value| {
        inherited.remove(key);
        own += &format!("{key} = {value}\n");
    };
    let mut warn = |text: String| {
        if !warnings.contains(&text) {
            warnings.push(text);
        }
    };
    set(&format!("{role}_id"), process.id.cast_signed().into());
    set("advertise", process.address().into());
    for key in ["listen", "http", "resp_listen", "etcd_listen"] {
        let Some((host, port)) = listener(&process.keys, key) else {
            continue;
        };
        let ip = host.parse::<IpAddr>().ok();
        let is_local = ip.map_or(host == "localhost", |ip| ip.is_loopback());
        let is_specific =
            !machine.listen.is_loopback() && !ip.is_some_and(|ip| ip.is_unspecified());
        let address = match process.model.filter(|_| is_specific) {
            None => SocketAddr::new(machine.listen, port).to_string(),
            Some(_) if is_local => continue,
            Some(model) if host == model.host.as_str() => machine.host.address(port),
            Some(model) => {
                warn(format!(
                    "`{key}` names the interface {host} in {}, but the new hosts listen on all \
                     addresses: edit their files to restrict that",
                    model.path.display()
                ));
                SocketAddr::new(machine.listen, port).to_string()
            }
        };
        set(key, address.into());
    }
    set("masters", plan.masters.clone().into());
    match (process.role, &machine.zone) {
        (Role::Master, _) if plan.new_cluster.is_none() => set("join", true.into()),
        (Role::Node, Some(zone)) => set("zone", zone.as_str().into()),
        _ => {}
    }
    if process.is_secure {
        for (key, path) in tls_file_keys(&process.role.identity(process.id)) {
            set(key, path.into());
        }
    }
    let has_auth = process.keys.contains_key("auth");
    let (command, source) = match process.model {
        Some(model) => {
            if !has_auth {
                warn(format!(
                    "{} has no `auth`, so the new hosts get \"off\": anyone who reaches them has \
                     full access",
                    model.path.display()
                ));
            }
            for key in FOREIGN_FILES {
                if let Some(path) = model.get(key) {
                    warn(format!(
                        "`{key}` is {path}: put that file on the new hosts too"
                    ));
                }
            }
            ("add-host", format!("{role} {}", model.id))
        }
        None => ("init", format!("every {role}")),
    };
    let mut text = format!(
        "# Written by `catena {command}`. `catena serve {role} --help` describes every key.\n\
         {own}\n# As on {source}.\n{inherited}"
    );
    if !has_auth {
        text += "\n# Anyone who reaches a port has full access.\nauth = \"off\"\n";
    }
    if let (Some(cluster), Role::Master) = (plan.new_cluster, process.role) {
        text += &cluster.bootstrap_keys();
    }
    text
}

fn admin_env(plan: &Plan<'_>) -> Result<String, Failure> {
    let mut env = format!(
        "# Connects the CLI to cluster {}. Load it with: . ./{ADMIN_ENV}\n\
         unset CATENA_PROFILE CATENA_TOKEN CATENA_TOKEN_FILE CATENA_SERVER_NAME\n\
         unset CATENA_CA_FILE CATENA_CERT_FILE CATENA_KEY_FILE\n\
         export CATENA_ENDPOINTS='{}'\n",
        plan.existing.cluster,
        plan.endpoints().join(",")
    );
    if plan.is_secure() {
        let admin = identity_files(Path::new(CERTS), &admin()?);
        for (variable, file) in [
            ("CATENA_CA_FILE", ca_files(Path::new(CERTS)).cert),
            ("CATENA_CERT_FILE", admin.cert),
            ("CATENA_KEY_FILE", admin.key),
        ] {
            env += &(export_line(variable, &plan.existing.dir.join(file)) + "\n");
        }
    }
    Ok(env)
}

fn scrape_config(plan: &Plan<'_>) -> String {
    let mut text = format!(
        "# Scrapes cluster {}. Paths are relative to this file.\n\
         # The alert rules and the dashboard need these job names and the label `cluster`.\n\
         scrape_configs:\n",
        plan.existing.cluster
    );
    for (role, targets) in [
        ("node", plan.addresses(Role::Node, NODE_PORT + 1)),
        ("master", plan.addresses(Role::Master, MASTER_PORT + 1)),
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
            plan.existing.cluster
        );
        text.extend(
            targets
                .iter()
                .map(|target| format!("          - \"{target}\"\n")),
        );
    }
    text
}
