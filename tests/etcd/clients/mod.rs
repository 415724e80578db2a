//! Other projects' programs, unchanged, against the listener.
//!
//! Each program gets an empty environment and an explicit loopback address for everything that it
//! binds or dials, so that no default, proxy or profile of the developer applies.

mod coredns;
mod etcdctl;
mod faults;
mod kubernetes;
mod move_in;
mod patroni;

use std::cell::Cell;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use catena_testkit::wait_until;
use serde_json::Value;

use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, Finished, catena, finish, tools};

const GUIDE: &str = concat!(
    include_str!("../../../docs/guide/etcd.md"),
    include_str!("../../../docs/guide/etcd-move.md")
);
/// The pause between attempts that each start a large program.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(300);

/// Returns a command without inherited variables.
fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear();
    command
}

/// Like [`wait_until`], for a condition that is expensive to check.
#[track_caller]
fn retry_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_until(what, || {
        let holds = condition();
        if !holds {
            std::thread::sleep(ATTEMPT_INTERVAL);
        }
        holds
    });
}

/// Returns the first shell block of a section of the guide.
#[track_caller]
fn guide_block(heading: &str) -> &'static str {
    let (_, section) = GUIDE.split_once(&format!("## {heading}")).expect(heading);
    let (_, block) = section.split_once("```sh\n").expect("a shell block");
    block.split_once("```").expect("the end of the block").0
}

/// Returns the addresses for etcd clients, each after `scheme`, separated by commas.
fn endpoints(cluster: &Cluster, scheme: &str) -> String {
    let ids = cluster.node_ids().into_iter();
    Vec::from_iter(ids.map(|id| format!("{scheme}{}", endpoint(cluster, id)))).join(",")
}

fn endpoint(cluster: &Cluster, node: u64) -> String {
    let addr = cluster.node(node).etcd;
    addr.expect("a port for etcd clients").to_string()
}

/// Returns the cluster's directory, which has `certs` if the cluster is secure.
fn directory(cluster: &Cluster) -> PathBuf {
    let parent = cluster.node(1).dir.parent();
    parent.expect("the cluster's directory").to_owned()
}

/// Runs `catena` as the admin, in the cluster's directory.
fn admin(cluster: &Cluster, args: &str) -> Finished {
    let printed = cluster.dev_output();
    let lines = printed.lines();
    let variables = lines.filter_map(|line| line.strip_prefix("export ")?.split_once('='));
    let mut command = catena();
    command.envs(variables).current_dir(directory(cluster));
    finish(command.args(args.split_whitespace()), b"")
}

/// Runs the guide's commands that make the role `etcd`, and the user `kubernetes` with a certificate.
fn add_user_as_in_the_guide(cluster: &Cluster) {
    for line in guide_block("Credentials").lines() {
        let args = line.strip_prefix("catena ").expect("a command of catena");
        admin(cluster, args).ended(0);
    }
}

/// Adds a user whose grant covers only the etcd keys with `prefix`, and returns its password.
fn add_user_with_password(cluster: &Cluster, name: &str, prefix: &str) -> String {
    let grant = format!("role add {name} --read-write etcd/default/k/{prefix}");
    admin(cluster, &grant).ended(0);
    let user = format!("user add {name} --role {name} --save-token {name}.token");
    admin(cluster, &user).ended(0);
    let token = std::fs::read_to_string(directory(cluster).join(format!("{name}.token")));
    token.expect("the token's file").trim().to_owned()
}

/// Waits until the only chain has three healthy members, and returns the node that has `role`.
#[track_caller]
fn healthy_member(cluster: &Cluster, role: &str) -> u64 {
    let mut members = Vec::new();
    retry_until("the chain is complete", || {
        let status = admin(cluster, "status --output json").stdout;
        let status: Value = serde_json::from_slice(&status).unwrap_or_default();
        let chain = &status["chains"][0];
        members = chain["members"].as_array().cloned().unwrap_or_default();
        chain["state"] == "healthy" && members.len() == 3
    });
    let member = members.iter().find(|member| member["role"] == role);
    member.expect(role)["node"].as_u64().expect("a node's ID")
}

/// `etcdctl`, with the flags that connect it.
struct Etcdctl {
    program: PathBuf,
    flags: Vec<String>,
    logs: tempfile::TempDir,
    started: Cell<u32>,
}

impl Etcdctl {
    /// Returns `None` if the test must be skipped.
    #[track_caller]
    fn find() -> Option<PathBuf> {
        tools::program("etcd", "etcdctl")
    }

    fn new(program: &Path, endpoints: &str) -> Self {
        Self {
            program: program.to_owned(),
            flags: vec![
                format!("--endpoints={endpoints}"),
                "--dial-timeout=20s".into(),
                "--command-timeout=20s".into(),
            ],
            logs: tempfile::tempdir().expect("a temporary directory"),
            started: Cell::new(0),
        }
    }

    /// Like [`Self::new`], for all nodes of a secure cluster.
    fn secure(program: &Path, cluster: &Cluster) -> Self {
        let ca = directory(cluster).join("certs/ca.pem");
        Self::new(program, &endpoints(cluster, "")).with(format!("--cacert={}", ca.display()))
    }

    fn with(mut self, flag: impl Into<String>) -> Self {
        self.flags.push(flag.into());
        self
    }

    fn run_with_input(&self, args: &str, input: &[u8]) -> Finished {
        let mut command = isolated(&self.program);
        command.args(&self.flags).args(args.split_whitespace());
        finish(command.current_dir(self.logs.path()), input)
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    fn run(&self, args: &str) -> String {
        self.run_with_input(args, b"").ended(0).text()
    }

    /// Runs a command that must fail with a message that contains `fragment`.
    #[track_caller]
    fn fails(&self, args: &str, fragment: &str) {
        let finished = self.run_with_input(args, b"");
        let is_expected = finished.status != 0 && finished.stderr.contains(fragment);
        assert!(is_expected, "{args}: {finished:?}");
    }

    #[track_caller]
    fn json(&self, args: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{args} --write-out json"))).expect("JSON")
    }

    /// Grants a lease, and returns its ID.
    #[track_caller]
    fn grant(&self, seconds: u32) -> String {
        let granted = self.run(&format!("lease grant {seconds}"));
        granted.split(' ').nth(1).expect("an ID").to_owned()
    }

    /// Starts a command whose log has its stdout too.
    fn start(&self, args: &str) -> Daemon {
        let number = self.started.replace(self.started.get() + 1);
        let mut shell = isolated("/bin/sh");
        shell.args(["-c", r#"exec "$0" "$@" >&2"#]);
        shell.arg(&self.program).args(&self.flags);
        let log = self.logs.path().join(format!("etcdctl-{number}.log"));
        Daemon::start(shell.args(args.split_whitespace()), log)
    }
}

#[track_caller]
fn wait_printed(daemon: &Daemon, fragment: &str) {
    wait_until(&format!("the program prints {fragment:?}"), || {
        daemon.log().contains(fragment)
    });
}
