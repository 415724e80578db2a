//! Signals, special file modes and kills around the start of a process.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use catena_testkit::{WAIT_TIMEOUT, http, require, wait_until};
use rustix::process::Signal;

use crate::harness::{self, Cluster, is_alive, signal};

const CATENA: &str = env!("CARGO_BIN_EXE_catena");

#[test]
fn sighup_ends_no_daemon_and_no_dev_under_nohup() {
    let mut nohup = Command::new("nohup");
    nohup.arg(CATENA);
    let cluster = Cluster::start_with_program(nohup, &["--nodes", "1"]);
    signal(cluster.dev_pid(), Signal::HUP);
    for process in [cluster.node(1), cluster.master(1)] {
        signal(process.pid, Signal::HUP);
        wait_until("the signal is logged", || {
            let log = std::fs::read_to_string(process.dir.with_extension("log"));
            log.is_ok_and(|log| log.contains("SIGHUP is ignored"))
        });
        assert_eq!(http::get(&process.http, "/livez").status, 200);
    }
    cluster.json(&["put", "k", "v"]);
    cluster.wait_control_plane();
}

#[test]
fn a_node_whose_program_is_setgid_starts() {
    let scratch = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let program = scratch.path().join("catena");
    // Copy in another process: a descriptor open for writing here could leak into a forked child.
    let copied = Command::new("cp").arg(CATENA).arg(&program).status();
    assert!(copied.expect("cp runs").success());
    let other_group = rustix::process::getgid().as_raw() + 1;
    if let Err(error) = std::os::unix::fs::chown(&program, None, Some(other_group)) {
        return require::skip("root", &error.to_string());
    }
    std::fs::set_permissions(&program, Permissions::from_mode(0o2755)).expect("setgid");
    let mut node = Command::new(&program);
    node.args(["serve", "node", "--parent-pid"]);
    node.arg(std::process::id().to_string());
    let mut node = node
        .stderr(Stdio::null())
        .spawn()
        .expect("the process starts");
    wait_until("the node exits because its config is incomplete", || {
        !is_alive(node.id())
    });
    assert_eq!(node.wait().expect("an exit status").code(), Some(2));
}

fn entries(dir: &Path) -> usize {
    let listed = std::fs::read_dir(dir).into_iter().flatten().flatten();
    listed.map(|entry| 1 + entries(&entry.path())).sum()
}

/// Kills each run when the directory reaches a number of entries. The next run continues from
/// there.
#[test]
#[ignore = "slow"]
fn dev_killed_at_any_stage_of_its_first_start_starts_with_the_same_command() {
    if require::skips_long_check() {
        return;
    }
    for masters in ["0", "1"] {
        let scratch = tempfile::tempdir().expect("a directory");
        let (dir, ready) = (scratch.path().join("dev"), scratch.path().join("ready"));
        let dir_text = dir.display().to_string();
        let flags = ["--masters", masters, "--nodes", "2", "--shards", "2"];
        let flags = [&flags[..], &["--dir", &dir_text]].concat();
        let stride = if catena_testkit::require::is_long_run() {
            1
        } else {
            3
        };
        for size in (1..).step_by(stride) {
            let mut dev = harness::catena();
            dev.arg("dev").args(&flags).arg("--ready-file").arg(&ready);
            let dev = dev.stdout(Stdio::null()).spawn();
            let mut dev = dev.expect("the process starts");
            let began = std::time::Instant::now();
            // No pause: the stages are less than a millisecond apart.
            while entries(&dir) < size && !ready.exists() && began.elapsed() < WAIT_TIMEOUT {
                assert_eq!(dev.try_wait().expect("a status"), None, "at {size} entries");
            }
            dev.kill().expect("killed");
            dev.wait().expect("an exit status");
            assert!(began.elapsed() < WAIT_TIMEOUT, "at {size} entries");
            if ready.exists() {
                break;
            }
        }
        let cluster = Cluster::start(&flags);
        cluster.json(&["put", "k", "v"]);
    }
}

/// systemd does not restart a daemon after status 2.
#[test]
fn another_address_than_loopback_needs_auth_and_may_be_assigned_later() {
    let scratch = tempfile::tempdir().expect("a directory");
    for (kind, flag) in [
        ("node", "--listen"),
        ("node", "--resp-listen"),
        ("node", "--etcd-listen"),
        ("master", "--http"),
    ] {
        let mut daemon = crate::harness::catena();
        daemon.args([
            "serve",
            kind,
            &format!("--{kind}-id"),
            "1",
            "--cluster-id",
            &"ab".repeat(16),
        ]);
        let dir = scratch.path().join(flag);
        daemon.arg("--dir").arg(&dir);
        daemon.args(["--masters", "127.0.0.1:1", "--advertise", "127.0.0.1:1"]);
        daemon.args((kind == "master").then_some("--bootstrap"));
        daemon.envs(["CATENA_LISTEN", "CATENA_HTTP"].map(|name| (name, "127.0.0.1:0")));
        // Binding sends no packet, and no interface has an address for documentation.
        let closed = crate::harness::finish(daemon.args([flag, "203.0.113.7:7401"]), b"").ended(2);
        let names = |mode| closed.stderr.contains(&format!("`auth = \"{mode}\"`"));
        assert!(
            names("enforce") && names("off") && !dir.exists(),
            "{closed:?}"
        );
        let ended = crate::harness::finish(daemon.args(["--auth", "off"]), b"").ended(1);
        assert!(ended.stderr.contains("has just booted"), "{ended:?}");
    }
}
