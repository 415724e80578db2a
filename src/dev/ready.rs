//! The output of `catena dev` once the cluster serves: a table of processes, and the ready file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::layout::{ClusterFile, Layout, NodeEntry, write_json_atomically};
use super::process::{CLIENT_VARIABLES, Process};
use super::{credentials, users};
use crate::cert_dir::{ca_files, identity_files};
use crate::cli::exit::Failure;
use crate::cli::output::{Output, export_line, shell_word};

/// The contents of the ready file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Ready {
    cluster_id: String,
    endpoints: Vec<String>,
    /// The nodes' addresses for Redis clients.
    resp_endpoints: Vec<SocketAddr>,
    /// The nodes' addresses for etcd clients.
    etcd_endpoints: Vec<SocketAddr>,
    /// The URL of the first node's web console.
    console: String,
    snapshot_store: String,
    masters: Vec<Entry>,
    nodes: Vec<Entry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    security: Option<ClientFiles>,
}

/// The files that a client of a secured cluster needs.
#[derive(Clone, Debug, Serialize)]
struct ClientFiles {
    ca_file: String,
    /// The admin's certificate and key.
    cert_file: String,
    key_file: String,
    /// The application user, and the file with its token.
    user: &'static str,
    token_file: String,
    /// The file with a token of the role `monitor`, which is the password of the web console.
    console_token_file: String,
}

impl ClientFiles {
    fn new(layout: &Layout) -> Self {
        let dir = layout.certs_dir();
        let admin = identity_files(&dir, &credentials::admin());
        let token_file = |user| users::token_file(layout, user).display().to_string();
        Self {
            ca_file: ca_files(&dir).cert.display().to_string(),
            cert_file: admin.cert.display().to_string(),
            key_file: admin.key.display().to_string(),
            user: users::APP,
            token_file: token_file(users::APP),
            console_token_file: token_file(users::VIEWER),
        }
    }
}

/// The ready file's entry for one node or master.
#[derive(Clone, Debug, Serialize)]
struct Entry {
    id: u64,
    addr: String,
    http: String,
    /// A node's address for Redis clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    resp: Option<SocketAddr>,
    /// A node's address for etcd clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    etcd: Option<SocketAddr>,
    console: String,
    /// The process ID; null while the process is not running.
    pid: Option<u32>,
    dir: String,
    cmd: Vec<String>,
}

impl Ready {
    /// Describes the running cluster. `processes` lists the masters, then the nodes.
    pub(crate) fn new(layout: &Layout, cluster: &ClusterFile, processes: &[Process]) -> Self {
        let (masters, nodes) = processes.split_at(cluster.masters.len().min(processes.len()));
        let scheme = if cluster.secure { "https" } else { "http" };
        let console = |entry: &NodeEntry| format!("{scheme}://{}/", entry.http);
        let entry = |entry: &NodeEntry, process: &Process, dir: PathBuf| Entry {
            id: entry.id,
            addr: entry.addr.to_string(),
            http: entry.http.to_string(),
            resp: entry.resp,
            etcd: entry.etcd,
            console: console(entry),
            pid: process.pid(),
            dir: dir.display().to_string(),
            cmd: process.cmd.clone(),
        };
        let masters = cluster.masters.iter().zip(masters);
        let nodes = cluster.nodes.iter().zip(nodes);
        Self {
            cluster_id: cluster.cluster_id.to_string(),
            endpoints: cluster
                .nodes
                .iter()
                .map(|node| node.addr.to_string())
                .collect(),
            resp_endpoints: cluster.nodes.iter().filter_map(|node| node.resp).collect(),
            etcd_endpoints: cluster.nodes.iter().filter_map(|node| node.etcd).collect(),
            console: cluster.nodes.first().map(console).unwrap_or_default(),
            snapshot_store: super::store::url(layout),
            masters: masters
                .map(|(master, process)| entry(master, process, layout.master_dir(master.id)))
                .collect(),
            nodes: nodes
                .map(|(node, process)| entry(node, process, layout.node_dir(node.id)))
                .collect(),
            security: cluster.secure.then(|| ClientFiles::new(layout)),
        }
    }

    /// Writes the ready file atomically.
    pub(crate) fn write(&self, path: &Path) -> Result<(), Failure> {
        write_json_atomically(path, self)
    }

    /// Prints the cluster as JSON, or as a table followed by the `export` lines for a client.
    pub(crate) fn show(&self, temporary: bool, output: &mut Output) -> Result<(), Failure> {
        if output.is_json() {
            output.json(self)?;
            return output.flush();
        }
        let row = |role: &str, entry: &Entry| {
            let pid = entry.pid.map_or_else(|| "-".into(), |pid| pid.to_string());
            vec![
                role.to_owned(),
                entry.id.to_string(),
                entry.addr.clone(),
                pid,
                entry.dir.clone(),
            ]
        };
        let masters = self.masters.iter().map(|entry| row("master", entry));
        let nodes = self.nodes.iter().map(|entry| row("node", entry));
        output.table(
            &["role", "id", "address", "pid", "directory"],
            masters.chain(nodes).collect(),
        )?;
        let masters = if self.masters.is_empty() {
            "no masters: the cluster serves requests, but a failed node is not replaced\n"
        } else {
            ""
        };
        let kept = if temporary {
            "the data is deleted at exit"
        } else {
            "the data is kept; start again with the same --dir to reuse it"
        };
        let exports = self.shell_lines().join("\n");
        let console = self.console_lines();
        let clients = self.redis_lines() + &self.etcd_lines();
        let text =
            format!("\n{exports}\n\n{clients}{console}\n{masters}{kept}; Ctrl-C stops the cluster");
        output.line(text.as_bytes())?;
        output.flush()
    }

    /// Returns the addresses for Redis clients, and the command that connects to the first.
    fn redis_lines(&self) -> String {
        let Some(first) = self.resp_endpoints.first() else {
            return String::new();
        };
        let mut command = format!("redis-cli -h {} -p {}", first.ip(), first.port());
        if let Some(files) = &self.security {
            let (token, ca) = (shell_word(&files.token_file), shell_word(&files.ca_file));
            // The variable keeps the token out of the process list.
            command = format!("REDISCLI_AUTH=\"$(cat {token})\" {command} --tls --cacert {ca}");
        }
        let all = Vec::from_iter(self.resp_endpoints.iter().map(SocketAddr::to_string));
        format!("Redis clients: {}\n  {command}\n", all.join(", "))
    }

    /// Returns the addresses for etcd clients, and a command that uses them.
    fn etcd_lines(&self) -> String {
        if self.etcd_endpoints.is_empty() {
            return String::new();
        }
        let all = Vec::from_iter(self.etcd_endpoints.iter().map(SocketAddr::to_string));
        let mut command = format!("etcdctl --endpoints {}", all.join(","));
        if let Some(files) = &self.security {
            let paths = [&files.ca_file, &files.cert_file, &files.key_file];
            let [ca, cert, key] = paths.map(|path| shell_word(path));
            command += &format!(" --cacert {ca} --cert {cert} --key {key}");
        }
        format!(
            "etcd clients: {}\n  {command} endpoint status\n",
            all.join(", ")
        )
    }

    /// Returns the console's URL, and how to log in.
    fn console_lines(&self) -> String {
        let login = self.security.as_ref().map(|files| {
            format!(
                "\n  log in as {}; the password is the token in {}\n  the browser warns about the \
                 certificate unless it trusts {}",
                users::VIEWER,
                files.console_token_file,
                files.ca_file
            )
        });
        format!("web console: {}{}", self.console, login.unwrap_or_default())
    }

    /// Returns the commands that point the user's shell at this cluster.
    fn shell_lines(&self) -> Vec<String> {
        let endpoints = self.endpoints.join(",");
        let mut lines = vec![format!("export CATENA_ENDPOINTS={endpoints}")];
        let is_set = |name: &&str| std::env::var_os(name).is_some();
        let stale: Vec<&str> = CLIENT_VARIABLES.into_iter().filter(is_set).collect();
        if !stale.is_empty() {
            lines.push(format!("unset {}", stale.join(" ")));
        }
        if let Some(files) = &self.security {
            let export = |variable, path: &str| export_line(variable, Path::new(path));
            // A token takes precedence over a certificate, so its line must not run with the rest.
            let token = export("CATENA_TOKEN_FILE", &files.token_file);
            lines.extend([
                export("CATENA_CA_FILE", &files.ca_file),
                export("CATENA_CERT_FILE", &files.cert_file),
                export("CATENA_KEY_FILE", &files.key_file),
                format!(
                    "\nThese make you an admin. To be the user {}, who may read and write all \
                     keys, add:\n  {token}",
                    files.user
                ),
            ]);
        }
        lines
    }
}
