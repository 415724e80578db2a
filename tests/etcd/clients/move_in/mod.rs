//! Moving in from a real etcd with `catena import-etcd`, and back out (K25 to K28).

mod copies;
mod refusals;
mod running;
mod switch;
mod users;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use catena_etcd::wire::KeyValue;
use catena_testkit::{http, ports, wait_until};

pub(super) use self::switch::Switch;
use super::{Etcdctl, isolated};
use crate::etcd::port::Port;
use crate::etcd::requests::get;
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, Finished, finish, tools};
use crate::security::client::Credentials;

/// An etcd of one member.
pub(super) struct RealEtcd {
    _daemon: Daemon,
    pub(super) addr: SocketAddr,
    probes: SocketAddr,
    dir: tempfile::TempDir,
}

impl RealEtcd {
    /// Starts etcd 3.4. Returns `None` if the test must be skipped.
    #[track_caller]
    pub(super) fn start() -> Option<Self> {
        let program = tools::program("etcd", "etcd")?;
        Some(Self::start_in(&program, temporary(), &[]))
    }

    /// Starts etcd 3.5.
    #[track_caller]
    pub(super) fn start_3_5(flags: &[&str]) -> Option<Self> {
        let program = tools::program("etcd-3.5", "etcd-3.5")?;
        Some(Self::start_in(&program, temporary(), flags))
    }

    fn start_in(program: &Path, dir: tempfile::TempDir, flags: &[&str]) -> Self {
        let (addr, peer) = (ports::free(), ports::free());
        let has_tls = flags.iter().any(|flag| flag.starts_with("--cert-file"));
        let (scheme, probes) = (if has_tls { "https" } else { "http" }, ports::free());
        let mut etcd = isolated(program);
        etcd.current_dir(dir.path()).args([
            format!("--listen-client-urls={scheme}://{addr}"),
            format!("--advertise-client-urls={scheme}://{addr}"),
            format!("--listen-metrics-urls=http://{probes}"),
            format!("--listen-peer-urls=http://{peer}"),
            format!("--initial-advertise-peer-urls=http://{peer}"),
            format!("--initial-cluster=default=http://{peer}"),
        ]);
        // They come last, and so replace the others.
        etcd.args(flags);
        let daemon = Daemon::start(&mut etcd, dir.path().join("etcd.log"));
        wait_until("etcd serves", || {
            http::get(&probes.to_string(), "/health").status == 200
        });
        Self {
            _daemon: daemon,
            addr,
            probes,
            dir,
        }
    }

    fn port(&self) -> Port {
        Port::at(self.addr, &Credentials::default())
    }

    /// Returns the bytes that etcd has sent to its clients.
    fn sent_bytes(&self) -> f64 {
        self.metric("etcd_network_client_grpc_sent_bytes_total ")
    }

    /// Returns the number of `Range` requests that etcd has had.
    fn ranges(&self) -> f64 {
        self.metric("grpc_server_started_total{grpc_method=\"Range\"")
    }

    fn metric(&self, start: &str) -> f64 {
        let metrics = http::get(&self.probes.to_string(), "/metrics").body;
        let line = metrics.lines().find(|line| line.starts_with(start));
        let value = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
        value.expect(start)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, cluster: &Cluster, flags: &str) -> Command {
        let mut command = cluster.command_as_printed(false);
        command.current_dir(self.dir.path());
        command.args(["import-etcd", &self.addr.to_string(), "--output=json"]);
        command.args(flags.split_whitespace());
        command
    }

    /// Runs `catena import-etcd`.
    pub(super) fn import(&self, cluster: &Cluster, flags: &str) -> Finished {
        finish(&mut self.command(cluster, flags), b"")
    }

    /// Starts `catena import-etcd --follow`, and waits until it has made the first copy.
    pub(super) fn follow(&self, cluster: &Cluster, flags: &str) -> Daemon {
        let mut command = self.command(cluster, flags);
        let log = self.path(&format!("follow-{}.log", ports::free().port()));
        let follower = Daemon::start(command.arg("--follow"), log);
        wait_until("the import follows", || {
            follower.log().contains(r#""step":"following""#)
        });
        follower
    }
}

fn temporary() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

fn small_cluster() -> Cluster {
    Cluster::start(&["--nodes", "2", "--replicas", "2"])
}

/// Returns the keys with their values, revisions, versions and leases.
async fn contents(port: &Port, keys: &str) -> Vec<KeyValue> {
    port.once_served(get(keys)).await.kvs
}

/// Asserts that a run has failed with this status and code, and returns its message.
#[track_caller]
fn failed(finished: Finished, status: i32, code: &str) -> String {
    let finished = finished.ended(status);
    let last = finished.stderr.lines().last().unwrap_or_default();
    let line: serde_json::Value = serde_json::from_str(last).expect("an error");
    assert_eq!(line["error"]["code"], code, "{finished:?}");
    line["error"]["message"].to_string()
}

fn etcdctl(addr: SocketAddr) -> Option<Etcdctl> {
    Some(Etcdctl::new(&Etcdctl::find()?, &addr.to_string()))
}
