//! A copy of a data directory runs alongside the original: one process keeps the identity, and the
//! other exits with status 5 (rule C6).

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use catena_testkit::wait_until;
use rustix::process::Signal;

use crate::harness::load::Load;
use crate::harness::{Cluster, Process, catena, run, signal};

/// A process on a copy of another one's directory, at another loopback address.
struct Duplicate {
    child: Child,
    addr: String,
    log: PathBuf,
}

impl Duplicate {
    /// Copies the directory of `original`, which must not be writing, and starts a process on it.
    fn start(original: &Process) -> Self {
        Self::copy(original);
        Self::start_on_copy(original)
    }

    fn copy(original: &Process) {
        let mut cp = Command::new("cp");
        cp.arg("-a").arg(&original.dir);
        let copied = cp.arg(original.dir.with_extension("copy")).status();
        assert!(copied.expect("cp runs").success());
    }

    fn start_on_copy(original: &Process) -> Self {
        let moved = |addr: &str| addr.replace("127.0.0.1", "127.0.0.8");
        let dir = original.dir.with_extension("copy");
        let mut args = original.cmd[1..].to_vec();
        for (flag, value) in [
            ("--dir", dir.display().to_string()),
            ("--listen", moved(&original.addr)),
            ("--advertise", moved(&original.addr)),
            ("--http", moved(&original.http)),
            ("--parent-pid", std::process::id().to_string()),
        ] {
            match args.iter().position(|arg| arg == flag) {
                Some(at) => args[at + 1] = value,
                None => args.extend([flag.to_owned(), value]),
            }
        }
        let log = dir.with_extension("copy-log");
        let mut command = catena();
        command.args(args).stdin(Stdio::null());
        command.stderr(std::fs::File::create(&log).expect("a log"));
        Self {
            child: command.spawn().expect("the copy starts"),
            addr: moved(&original.addr),
            log,
        }
    }

    /// Starts a copy of a process that keeps running.
    fn start_alongside(original: &Process) -> Self {
        signal(original.pid, Signal::STOP);
        Self::copy(original);
        signal(original.pid, Signal::CONT);
        Self::start_on_copy(original)
    }

    fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("a child").is_none()
    }

    #[track_caller]
    fn expect_refused(mut self, original: &Process) {
        wait_until("the copy exits", || !self.is_running());
        let log = std::fs::read_to_string(&self.log).expect("a log");
        assert_eq!(self.child.wait().expect("ended").code(), Some(5), "{log}");
        let diagnostics = format!("is already running at {}", original.addr);
        assert!(log.contains(&diagnostics), "{log}");
        assert!(
            !log.contains("is listening"),
            "the copy started to serve: {log}"
        );
    }

    #[track_caller]
    fn put(&self, value: &str) {
        let args = ["put", "k", value, "--endpoints", &self.addr];
        wait_until("a write through the copy succeeds", || {
            run(&args).status == 0
        });
    }
}

impl Drop for Duplicate {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
#[ignore = "slow"]
fn copies_of_running_members_exit_and_writes_continue_with_and_without_masters() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    for masters in ["0", "1"] {
        let cluster = Cluster::start(&["--masters", masters]);
        let load = Load::start_with_long_timeout(&cluster.ready().endpoints);
        for id in cluster.node_ids() {
            load.wait_progress(10);
            Duplicate::start_alongside(cluster.node(id)).expect_refused(cluster.node(id));
        }
        load.wait_progress(10);
        cluster.wait_healthy();
        load.finish();
    }
}

#[test]
fn a_copy_of_a_solo_member_waits_for_its_paused_original_and_exits() {
    let cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let original = cluster.node(1);
    signal(original.pid, Signal::STOP);
    let copy = Duplicate::start(original);
    // The timeout is longer than the copy would wait for a dead host.
    let args = [
        "put",
        "k",
        "v",
        "--timeout",
        "2s",
        "--endpoints",
        &copy.addr,
    ];
    assert_ne!(run(&args).status, 0);
    signal(original.pid, Signal::CONT);
    copy.expect_refused(original);
    cluster.json(&["put", "k", "v"]);
}

#[test]
#[ignore = "slow"]
fn a_paused_tail_that_its_copy_has_replaced_serves_nothing_stale_and_exits() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&[]);
    let id = cluster.with_role(1, "tail");
    // Restart the node as a child of this test, so that its exit status can be read.
    cluster.kill(id);
    cluster.restart(id);
    cluster.wait_healthy();
    cluster.json(&["put", "k", "old"]);
    signal(cluster.pid(id), Signal::STOP);
    let mut copy = Duplicate::start(cluster.node(id));
    copy.put("new");
    // That write needs only its predecessor. Another peer could still prefer the original.
    for peer in (1..=3).filter(|peer| *peer != id) {
        let addr = &cluster.node(peer).addr;
        let args = ["status", "--timeout", "1s", "--endpoints", addr];
        wait_until("the peer knows the new address", || {
            run(&args).text().contains(&copy.addr)
        });
    }
    signal(cluster.pid(id), Signal::CONT);
    let addr = &cluster.node(id).addr;
    let read = run(&["get", "k", "--timeout", "1s", "--endpoints", addr]);
    assert!(!read.text().contains("old"), "{read:?}");
    assert_eq!(cluster.wait_exit(id), Some(5));
    copy.put("newer");
    assert!(copy.is_running());
}

#[test]
#[ignore = "slow"]
fn an_original_that_restarts_after_a_move_exits_without_fencing_the_copy() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let solo = ["--nodes", "1", "--replicas", "1"];
    let solo_with_master = [&solo[..], &["--masters", "1"]].concat();
    for (flags, role) in [
        (&[][..], "head"),
        (&solo, "solo"),
        (&solo_with_master, "solo"),
    ] {
        let mut cluster = Cluster::start(flags);
        let id = cluster.with_role(1, role);
        cluster.kill(id);
        let mut moved = Duplicate::start(cluster.node(id));
        moved.put("moved");
        if let Some(master) = cluster.ready().masters.first() {
            let args = ["status", "--output", "json", "--endpoints", &master.addr];
            wait_until("the master knows the new address", || {
                run(&args).text().contains(&moved.addr)
            });
        }
        cluster.restart(id);
        assert_eq!(cluster.wait_exit(id), Some(5), "{flags:?}");
        assert!(cluster.log(id).contains(&moved.addr));
        moved.put("again");
        assert!(moved.is_running());
    }
}

#[test]
#[ignore = "slow"]
fn a_copy_of_a_running_master_exits_and_a_stopped_master_can_move() {
    let mut cluster = Cluster::start_with_masters(&["--engine", "memory"]);
    let leader = cluster.leader();
    let original = cluster.master(leader).clone();
    Duplicate::start_alongside(&original).expect_refused(&original);
    cluster.wait_control_plane();

    let follower = leader % 3 + 1;
    cluster.kill_master(follower);
    let mut moved = Duplicate::start(cluster.master(follower));
    wait_until("the masters know the new address", || {
        let listed = cluster.run(&["master", "list", "--output", "json"]);
        listed.text().contains(&moved.addr)
    });
    cluster.restart_master(follower);
    assert_eq!(cluster.wait_master_exit(follower), Some(5));
    cluster.wait_control_plane();
    assert!(moved.is_running());
}
