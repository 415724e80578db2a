//! A failover of PostgreSQL under Patroni, which uses the JSON gateway with TLS and a password.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use catena_testkit::{http, poll_until, ports};
use rustix::process::{Signal, geteuid};
use serde_json::{Value, json};

use super::move_in::{RealEtcd, Switch};
use super::{add_user_with_password, directory, endpoints, healthy_member, isolated, retry_until};
use crate::etcd::port::address;
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, finish, is_alive, signal, tools, write};

/// The user and group that replace root, as which PostgreSQL refuses to run.
const NOBODY: u32 = 65_534;

/// One Patroni with its PostgreSQL. Dropping it kills both.
struct Member {
    patroni: Daemon,
    /// The directory of all members, with the programs in `tools`.
    dir: PathBuf,
    data: PathBuf,
    rest: String,
    port: u16,
}

impl Member {
    fn start(dir: &Path, name: &str, etcd: &Value) -> Self {
        let (rest, postgres, data) = (ports::free().to_string(), ports::free(), dir.join(name));
        let config = json!({
            "scope": "db",
            "name": name,
            "etcd3": etcd,
            "restapi": {"listen": rest, "connect_address": rest},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                // The shortest TTL that Patroni accepts.
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9},
                "initdb": ["no-sync", {"auth": "trust"}],
            },
            "postgresql": {
                "listen": postgres,
                "connect_address": postgres,
                "data_dir": data,
                "bin_dir": dir.join("tools/bin"),
                "pgpass": data.with_extension("pgpass"),
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {
                    "unix_socket_directories": "",
                    "fsync": "off",
                    "shared_buffers": "16MB",
                    // Keeps the shared memory in the data directory.
                    "dynamic_shared_memory_type": "mmap",
                },
            },
        });
        let config = write(dir, &format!("{name}.yml"), &config.to_string());
        let mut patroni = isolated("/usr/bin/python3");
        patroni.args(["-m", "patroni", &config]).current_dir(dir);
        patroni.env("PYTHONPATH", dir.join("tools/python"));
        patroni.env("PATH", "/usr/bin:/bin").env("HOME", dir);
        if geteuid().is_root() {
            patroni.uid(NOBODY).gid(NOBODY);
        }
        Self {
            patroni: Daemon::start(&mut patroni, data.with_extension("log")),
            dir: dir.to_owned(),
            data,
            rest,
            port: postgres.port(),
        }
    }

    /// Waits until Patroni reports the role `primary` or `replica`.
    #[track_caller]
    fn wait_role(&self, role: &str) {
        retry_until(&format!("{} is a {role}", self.data.display()), || {
            assert!(is_alive(self.patroni.pid()), "Patroni has exited");
            http::get(&self.rest, &format!("/{role}")).status == 200
        });
    }

    /// Returns the output of a statement, or `None` if it fails.
    fn sql(&self, statement: &str) -> Option<String> {
        let mut psql = isolated(self.dir.join("tools/bin/psql"));
        let server = format!("host=127.0.0.1 port={} user=postgres", self.port);
        psql.args(["-XAt", "--command", statement, &server]);
        let finished = finish(&mut psql, b"");
        (finished.status == 0).then(|| finished.text())
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        signal(self.patroni.pid(), Signal::KILL);
        // PostgreSQL is not Patroni's child. SIGQUIT ends all its processes without a checkpoint.
        let file = std::fs::read_to_string(self.data.join("postmaster.pid")).unwrap_or_default();
        if let Some(pid) = file.lines().next().and_then(|line| line.parse().ok()) {
            signal(pid, Signal::QUIT);
            poll_until(|| !is_alive(pid));
        }
    }
}

/// Returns a directory with copies of the programs, which [`NOBODY`] may not reach.
fn prepare(tools: &Path) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut copy = Command::new("cp");
    copy.arg("-R").arg(tools).arg(dir.path().join("tools"));
    finish(&mut copy, b"").ended(0);
    if geteuid().is_root() {
        chown(dir.path(), Some(NOBODY), Some(NOBODY)).expect("another owner");
    }
    dir
}

/// Checks that a change reaches both members, and that `first` has been the primary throughout.
fn change_configuration(first: &Member, second: &Member) {
    let change = json!({"postgresql": {"parameters": {"work_mem": "5MB"}}}).to_string();
    retry_until("the configuration is changed", || {
        http::send(&first.rest, "PATCH /config", "", &change).status == 200
    });
    retry_until("both members apply the change", || {
        let has_it = |member: &Member| member.sql("SHOW work_mem").as_deref() == Some("5MB\n");
        has_it(first) && has_it(second)
    });
    first.wait_role("primary");
    assert!(!first.patroni.log().contains("demot"));
    assert_eq!(http::get(&second.rest, "/replica").status, 200);
}

#[test]
#[ignore = "slow"]
fn patroni_fails_over_only_when_its_primary_dies() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let Some(tools) = tools::patroni() else {
        return;
    };
    let mut cluster = Cluster::start_with_masters(&["--secure"]);
    let dir = prepare(&tools);
    let ca = dir.path().join("ca.pem");
    std::fs::copy(directory(&cluster).join("certs/ca.pem"), &ca).expect("a copy of the CA");
    std::fs::set_permissions(ca, PermissionsExt::from_mode(0o644)).expect("a readable CA");
    let etcd = json!({
        "hosts": endpoints(&cluster, ""),
        "protocol": "https",
        "cacert": dir.path().join("ca.pem"),
        "username": "patroni",
        "password": add_user_with_password(&cluster, "patroni", "/service/"),
    });
    let first = Member::start(dir.path(), "first", &etcd);
    first.wait_role("primary");
    let second = Member::start(dir.path(), "second", &etcd);
    second.wait_role("replica");
    let created = first.sql("CREATE TABLE orders AS SELECT 1 AS id");
    assert_eq!(created.as_deref(), Some("SELECT 1\n"));
    retry_until("the replica has the row", || {
        second.sql("TABLE orders").as_deref() == Some("1\n")
    });
    for member in [&first, &second] {
        let log = member.patroni.log().to_lowercase();
        let signs = ["etcd", "dcs", "watch", "lease", "request to server"];
        let errors = log.lines().filter(|line| line.contains(" error: "));
        let errors = errors.filter(|line| signs.iter().any(|sign| line.contains(sign)));
        assert_eq!(Vec::from_iter(errors), [""; 0]);
    }

    // A change of the configuration reaches the other member through its watch.
    cluster.kill(healthy_member(&cluster, "head"));
    change_configuration(&first, &second);

    drop(first);
    second.wait_role("primary");
    retry_until("the new primary accepts writes", || {
        second.sql("INSERT INTO orders VALUES (2)").is_some()
    });
    assert_eq!(second.sql("TABLE orders").as_deref(), Some("1\n2\n"));
}

#[test]
#[ignore = "slow"]
fn a_pair_keeps_its_leader_while_it_moves_in_from_etcd() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let (Some(tools), Some(etcd)) = (tools::patroni(), RealEtcd::start_3_5(&[])) else {
        return;
    };
    let (cluster, switch) = (Cluster::start(&[]), Switch::to(etcd.addr));
    let dir = prepare(&tools);
    let store = json!({"hosts": switch.addr, "use_proxies": true});
    let first = Member::start(dir.path(), "first", &store);
    first.wait_role("primary");
    let second = Member::start(dir.path(), "second", &store);
    second.wait_role("replica");
    let mut follower = etcd.follow(&cluster, "");

    switch.turn(None);
    etcd.import(&cluster, "--finish").ended(0);
    switch.turn(Some(address(&cluster, 1)));
    assert_eq!(follower.wait_exit(), Some(0));
    // By then the leader has renewed its lease for longer than its TTL.
    retry_until("the lease has ended in etcd", || {
        let report = etcd.import(&cluster, "--check").ended(0).json();
        report["expired_keys"].as_u64() >= Some(3)
    });
    change_configuration(&first, &second);
    drop(first);
    second.wait_role("primary");
}
