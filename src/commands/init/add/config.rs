//! The contents of the files of new hosts. They are all made in memory first, so that a refusal
//! leaves nothing behind.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_security::issue::{Authority, Validity};
use toml::Value;

use super::super::files::{CERTS, File, host_certificates};
use super::super::plan::Machine;
use super::existing::{ADDED, Existing, Role};
use super::plan::{Addition, NewProcess};
use crate::cert_dir::{CertDir, cluster_of, first_certificate, tls_file_keys};
use crate::cli::exit::Failure;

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

/// Returns the files to write. The first holds `steps` and reserves the IDs.
pub(super) fn files(
    existing: &Existing,
    addition: &Addition<'_>,
    valid_for: Option<Duration>,
    steps: &str,
    warnings: &mut Vec<String>,
) -> Result<Vec<File>, Failure> {
    let mut files = Vec::new();
    let mut add = |path: PathBuf, text: &str| {
        let text = text.to_owned();
        files.push(File { path, text });
    };
    add(record(addition), steps);
    for process in &addition.processes {
        let machine = &addition.machines[process.machine];
        let path = format!("{}/{}.toml", machine.dir(), process.model.role.name());
        add(
            path.into(),
            &config(process, machine, &addition.masters, warnings),
        );
    }
    if addition.is_secure() {
        let (certs, authority) = authority(existing)?;
        let valid_for = valid_for.or_else(|| newest_period(existing, &certs));
        let validity = Validity::from_now(valid_for.unwrap_or(VALID_FOR_DEFAULT));
        if validity.until > authority.info().not_after {
            let text =
                "the certificates outlive their CA: `catena cert ca --rotate` creates a new one";
            warnings.push(text.to_owned());
        }
        // During a rotation, a new host must trust the old CA too.
        let bundle: String = certs
            .bundle()?
            .into_iter()
            .map(|certificate| certificate.1)
            .collect();
        host_certificates(
            &addition.machines,
            (&authority, &bundle),
            validity,
            &mut add,
        )?;
    }
    Ok(files)
}

/// Returns the path of the file that keeps the steps, whose name has the highest new IDs.
pub(super) fn record(addition: &Addition<'_>) -> PathBuf {
    let part = |role: Role| {
        let id = addition.of(role).map(|process| process.id).max()?;
        Some(format!("{}-{id}.", role.name()))
    };
    let name: String = Role::ALL.into_iter().filter_map(part).collect();
    Path::new(ADDED).join(name + "txt")
}

fn authority(existing: &Existing) -> Result<(CertDir, Authority), Failure> {
    let dir = existing.dir.join(CERTS);
    let help = format!("put the cluster's ca.pem and ca.key in {}", dir.display());
    let failed = |why: String| Failure::local("loading the CA", why, &help);
    let certs = CertDir::open(&dir).map_err(|failure| failed(failure.why))?;
    let authority = Authority::load(&certs.ca(), Some(existing.cluster));
    let authority = authority.map_err(|why| failed(why.to_string()))?;
    match cluster_of(authority.info()).filter(|cluster| *cluster != existing.cluster) {
        Some(other) => Err(failed(format!("it belongs to cluster {other}"))),
        None => Ok((certs, authority)),
    }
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

/// Returns the config file of `process`: that of its model, with its own identity and addresses.
fn config(
    process: &NewProcess<'_>,
    machine: &Machine,
    masters: &[String],
    warnings: &mut Vec<String>,
) -> String {
    let (model, role) = (process.model, process.model.role.name());
    let mut inherited = model.keys.clone();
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
        let Some((host, port)) = model.listener(key) else {
            continue;
        };
        let ip = host.parse::<IpAddr>().ok();
        let is_local = ip.map_or(host == "localhost", |ip| ip.is_loopback());
        let address = if machine.listen.is_loopback() || ip.is_some_and(|ip| ip.is_unspecified()) {
            SocketAddr::new(machine.listen, port).to_string()
        } else if is_local {
            continue;
        } else if host == model.host.as_str() {
            machine.host.address(port)
        } else {
            warn(format!(
                "`{key}` names the interface {host} in {}, but the new hosts listen on all \
                 addresses: edit their files to restrict that",
                model.path.display()
            ));
            SocketAddr::new(machine.listen, port).to_string()
        };
        set(key, address.into());
    }
    set("masters", masters.to_vec().into());
    match (model.role, &machine.zone) {
        (Role::Master, _) => set("join", true.into()),
        (Role::Node, Some(zone)) => set("zone", zone.as_str().into()),
        (Role::Node, None) => {}
    }
    if model.is_secure() {
        for (key, path) in tls_file_keys(&model.role.identity(process.id)) {
            set(key, path.into());
        }
    }
    if model.get("auth").is_none() {
        set("auth", "off".into());
        warn(format!(
            "{} has no `auth`, so the new hosts get \"off\": anyone who reaches them has full access",
            model.path.display()
        ));
    }
    for (key, path) in FOREIGN_FILES.map(|key| (key, model.get(key))) {
        if let Some(path) = path {
            warn(format!(
                "`{key}` is {path}: put that file on the new hosts too"
            ));
        }
    }
    format!(
        "# Written by `catena add-host`. `catena serve {role} --help` describes every key.\n\
         {own}\n# As on {role} {}.\n{inherited}",
        model.id
    )
}
