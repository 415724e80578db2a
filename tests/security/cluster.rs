//! A cluster of one master and three nodes that requires TLS and enforces authorization.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_proto::snapshot;
use catena_security::issue::{Authority, Issued, Validity};
use catena_testkit::wait_until;
use serde_json::Value;

use crate::harness::{Finished, catena, finish};
use crate::security::client::Credentials;

pub(crate) const CLUSTER: ClusterId = ClusterId::new(0x5ec);
pub(crate) const MASTER: &str = "master/1";
pub(crate) const NODES: [&str; 3] = ["node/1", "node/2", "node/3"];
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 86_400);

pub(crate) fn new_ca(cluster: ClusterId) -> (Authority, Issued) {
    Authority::create(cluster, Validity::from_now(10 * YEAR)).expect("a CA")
}

/// Returns a period that ended six days ago.
pub(crate) fn expired() -> Validity {
    let from = Validity::from_now(YEAR).from;
    let until = from + Duration::from_secs(86_400);
    Validity { from, until }
}

/// Returns `dir` and everything in it.
pub(crate) fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    let below = entries.flat_map(|entry| files_below(&entry.path()));
    below.chain([dir.to_owned()]).collect()
}

pub(crate) struct SecureCluster {
    pub(crate) ca: Authority,
    /// A CA that vouches only for users.
    pub(crate) user_ca: Authority,
    /// A loopback address of this cluster alone, so that its ports can be fixed.
    pub(crate) host: String,
    running: BTreeMap<&'static str, Child>,
    dir: tempfile::TempDir,
}

impl SecureCluster {
    /// Writes the certificates, and starts nothing.
    pub(crate) fn prepare() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let ((ca, ca_files), (user_ca, user_ca_files)) = (new_ca(CLUSTER), new_ca(CLUSTER));
        let cluster = Self {
            ca,
            user_ca,
            host: format!(
                "127.{}.{low}.{}",
                high % 200 + 20,
                NEXT.fetch_add(1, Ordering::Relaxed)
            ),
            running: BTreeMap::new(),
            dir: tempfile::tempdir().expect("a temporary directory"),
        };
        cluster.write("ca.pem", &ca_files.cert_pem);
        cluster.write("user-ca.pem", &user_ca_files.cert_pem);
        for holder in NODES.into_iter().chain([MASTER, "admin/root"]) {
            cluster.install(holder, &cluster.issue(holder));
        }
        cluster
    }

    /// Starts a cluster with two shards, split at `b/m`, and waits until it serves.
    pub(crate) fn start() -> Self {
        Self::prepare().started()
    }

    pub(crate) fn started(mut self) -> Self {
        for process in [MASTER].into_iter().chain(NODES) {
            self.spawn(process);
        }
        self.wait_serving();
        self
    }

    pub(crate) fn wait_serving(&self) {
        wait_until("both shards accept writes", || {
            let put = |key| self.as_admin(&["put", key, "1"]).status == 0;
            put("0") && put("~")
        });
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name.replace('/', "-"))
    }

    /// Replaces a file atomically, and returns its path.
    pub(crate) fn write(&self, name: &str, contents: &str) -> String {
        let (path, new) = (self.path(name), self.path("new"));
        std::fs::write(&new, contents).expect("written");
        std::fs::rename(new, &path).expect("renamed");
        path.display().to_string()
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    pub(crate) fn newest_snapshot(&self) -> PathBuf {
        let position = |path: &PathBuf| snapshot::position(path.file_name()?.to_str()?);
        let files = files_below(&self.path("snapshots")).into_iter();
        files.max_by_key(position).expect("a snapshot")
    }

    pub(crate) fn issue(&self, holder: &str) -> Issued {
        self.issue_by(&self.ca, holder, Validity::from_now(YEAR))
    }

    pub(crate) fn issue_by(&self, ca: &Authority, holder: &str, validity: Validity) -> Issued {
        let holder: Identity = holder.parse().expect("an identity");
        let hosts = holder.is_process().then(|| self.host.clone());
        ca.issue(&holder, hosts.as_slice(), validity)
            .expect("issued")
    }

    /// Writes `NAME.pem` and `NAME.key`, and returns their paths.
    pub(crate) fn install(&self, name: &str, issued: &Issued) -> [String; 2] {
        [
            self.write(&format!("{name}.pem"), &issued.cert_pem),
            self.write(&format!("{name}.key"), &issued.key_pem),
        ]
    }

    pub(crate) fn addr(&self, process: &str) -> String {
        format!("{}:{}", self.host, Self::port(process))
    }

    pub(crate) fn http(&self, process: &str) -> String {
        format!("{}:{}", self.host, Self::port(process) + 1)
    }

    /// Returns a node's address for Redis clients.
    pub(crate) fn resp(&self, node: &str) -> String {
        format!("{}:{}", self.host, Self::port(node) + 100)
    }

    fn port(process: &str) -> usize {
        7500 + 2 * NODES.iter().position(|node| *node == process).unwrap_or(3)
    }

    pub(crate) fn pid(&self, process: &str) -> u32 {
        self.running[process].id()
    }

    /// Returns the command of a process, with its options in variables so that a test can override
    /// them.
    pub(crate) fn serve_command(&self, process: &str) -> Command {
        let mut command = self.serve_command_without_mode(process);
        if process == MASTER {
            command.args(["--bootstrap", "--split-keys", "b/m"]);
        }
        command
    }

    pub(crate) fn serve_command_without_mode(&self, process: &str) -> Command {
        let (kind, id) = process.split_once('/').expect("a process");
        let mut command = catena();
        command
            .args(["serve", kind, &format!("--{kind}-id"), id])
            .args(["--cluster-id", &CLUSTER.to_string()])
            .args(["--parent-pid", &std::process::id().to_string()])
            .args([
                "--listen",
                &self.addr(process),
                "--http",
                &self.http(process),
            ])
            .args(["--masters", &self.addr(MASTER)])
            .arg("--dir")
            .arg(self.path(process))
            .arg("--snapshot-store")
            .arg(format!("file://{}", self.path("snapshots").display()))
            .env("CATENA_RESP_LISTEN", self.resp(process))
            .envs([("CATENA_TLS", "require"), ("CATENA_AUTH", "enforce")])
            .env("CATENA_TLS_CERT", self.path(&format!("{process}.pem")))
            .env("CATENA_TLS_KEY", self.path(&format!("{process}.key")))
            .env("CATENA_TLS_CA", self.path("ca.pem"))
            .env("CATENA_TLS_USER_CA", self.path("user-ca.pem"));
        command
    }

    pub(crate) fn spawn(&mut self, process: &'static str) {
        self.spawn_with(process, &[]);
    }

    pub(crate) fn spawn_with(&mut self, process: &'static str, variables: &[(&str, &str)]) {
        let log = self.path(&format!("{process}.log"));
        let log = std::fs::File::options().create(true).append(true).open(log);
        let mut command = self.serve_command(process);
        command.envs(variables.iter().copied());
        let child = command
            .stdin(Stdio::null())
            .stderr(log.expect("a log"))
            .spawn();
        self.running
            .insert(process, child.expect("the binary starts"));
        wait_until(&format!("{process} listens"), || {
            std::net::TcpStream::connect(self.http(process)).is_ok()
        });
    }

    pub(crate) fn kill(&mut self, process: &str) {
        let mut child = self.running.remove(process).expect("a running process");
        child.kill().and_then(|()| child.wait()).expect("killed");
        wait_until("the port is free", || {
            TcpListener::bind(self.addr(process)).is_ok()
        });
    }

    /// Returns a CLI command that trusts the cluster's CA and has no credentials.
    pub(crate) fn cli(&self, args: &[&str]) -> Command {
        let endpoints = NODES.map(|node| self.addr(node)).join(",");
        let mut command = catena();
        command
            .args(args)
            .env("CATENA_PROFILES_FILE", self.path("profiles.toml"))
            .env("CATENA_ENDPOINTS", endpoints)
            .env("CATENA_CA_FILE", self.path("ca.pem"));
        command
    }

    /// Runs a CLI command with the certificate that was installed under `name`.
    pub(crate) fn as_holder(&self, name: &str, args: &[&str]) -> Finished {
        let mut command = self.cli(args);
        command.env("CATENA_CERT_FILE", self.path(&format!("{name}.pem")));
        command.env("CATENA_KEY_FILE", self.path(&format!("{name}.key")));
        finish(&mut command, b"")
    }

    pub(crate) fn as_admin(&self, args: &[&str]) -> Finished {
        self.as_holder("admin/root", args)
    }

    /// Runs an admin command that must succeed; its words are separated by spaces.
    #[track_caller]
    pub(crate) fn admin(&self, line: &str) -> String {
        let args: Vec<&str> = line.split(' ').collect();
        self.as_admin(&args).ended(0).text().trim().to_owned()
    }

    pub(crate) fn status(&self) -> Value {
        let status = self.as_admin(&["status", "--output", "json"]);
        serde_json::from_slice(&status.stdout).unwrap_or_default()
    }

    pub(crate) fn with_token(&self, token: &str, args: &[&str]) -> Finished {
        finish(self.cli(args).env("CATENA_TOKEN", token), b"")
    }

    /// Creates a user with a role of the same name, and returns the token.
    #[track_caller]
    pub(crate) fn add_user(&self, name: &str, grants: &str) -> String {
        self.admin(&format!("role add {name} {grants}"));
        self.admin(&format!("user add {name} --role {name}"))
    }

    /// Returns TLS without credentials.
    pub(crate) fn anonymous(&self) -> Credentials {
        Credentials::trusting(self.read("ca.pem"))
    }

    pub(crate) fn bearer(&self, token: &str) -> Credentials {
        self.anonymous()
            .header("authorization", &format!("Bearer {token}"))
    }

    pub(crate) fn holder(&self, holder: &str) -> Credentials {
        self.anonymous().certificate(self.issue(holder))
    }

    /// Returns the value of the metric whose name, with its labels, ends with `name`.
    pub(crate) fn metric(&self, process: &str, name: &str) -> Option<i64> {
        let (_, page) = self
            .holder("admin/root")
            .http("GET", &self.http(process), "/metrics");
        let mut samples = page.lines().filter_map(|line| line.rsplit_once(' '));
        samples
            .find(|(key, _)| key.starts_with("catena") && key.ends_with(name))?
            .1
            .parse()
            .ok()
    }
}

impl Drop for SecureCluster {
    fn drop(&mut self) {
        for (process, mut child) in std::mem::take(&mut self.running) {
            let _ = child.kill().and_then(|()| child.wait());
            if std::thread::panicking() {
                let log = self.read(&format!("{process}.log"));
                let last: Vec<&str> = log.lines().rev().take(12).collect();
                eprintln!("--- {process}, last line first\n{}", last.join("\n"));
            }
        }
    }
}
