//! Runs the gateway as a child process, and calls it over HTTP.
//!
//! Cargo builds no examples for `cargo test --test main`, so the child is this test binary,
//! which does what the example's `main` does.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use catena_testkit::{http, poll_until, wait_until};
use serde_json::Value;

use crate::harness::daemon::Daemon;

/// The variable with the child's arguments, one per line.
const ARGS: &str = "GATEWAY_TEST_ARGS";

#[test]
#[ignore = "not a test: the gateway process that the other tests start"]
fn helper_runs_the_gateway() {
    if let Ok(args) = std::env::var(ARGS) {
        // `run` returns only on an error.
        let _failure = catena_gateway::run(args.lines().map(OsString::from));
        std::process::exit(1);
    }
}

/// Returns the command of a gateway that keeps its files in `scratch/state`.
pub(super) fn command(scratch: &Path, flags: &[&str]) -> Command {
    let dir = scratch.join("state").display().to_string();
    let args = [&["gateway", "--listen=127.0.0.1:0", "--dir", &dir], flags].concat();
    let mut command = Command::new(std::env::current_exe().expect("the test binary"));
    command.args([
        "cluster::gateway::process::helper_runs_the_gateway",
        "--exact",
        "--ignored",
    ]);
    command.env_clear().env(ARGS, args.join("\n"));
    command
}

/// A running gateway. Dropping it sends SIGKILL.
pub(super) struct Gateway {
    pub(super) process: Daemon,
    pub(super) addr: String,
}

impl Gateway {
    pub(super) fn start(scratch: &Path, endpoints: &str) -> Self {
        Self::spawn(scratch, &mut command(scratch, &["--endpoints", endpoints]))
    }

    pub(super) fn spawn(scratch: &Path, command: &mut Command) -> Self {
        let log = scratch.join("gateway.log");
        std::fs::write(&log, "").expect("an empty log");
        let (process, mut addr) = (Daemon::start(command, log), None);
        wait_until("the gateway listens", || {
            let log = process.log();
            let rest = log.split_once("listening on http://").map(|parts| parts.1);
            addr = rest.and_then(|rest| Some(rest.split_once('\n')?.0.to_owned()));
            addr.is_some()
        });
        let addr = addr.expect("an address");
        Self { process, addr }
    }

    /// Sends a request. `headers` are complete lines.
    pub(super) fn send(&self, method_and_path: &str, headers: &str, body: &str) -> http::Response {
        http::send(&self.addr, method_and_path, headers, body)
    }

    pub(super) fn get(&self, key: &str) -> http::Response {
        self.send("GET /hello", &format!("x-api-key: {key}\r\n"), "")
    }

    /// Returns the statuses of `N` requests with this API key.
    pub(super) fn statuses<const N: usize>(&self, key: &str) -> [u16; N] {
        [(); N].map(|()| self.get(key).status)
    }

    #[track_caller]
    pub(super) fn wait_for(&self, key: &str, status: u16) {
        let what = format!("{key} gets status {status}");
        wait_until(&what, || self.get(key).status == status);
    }

    /// Waits until the JSON of the status path meets `condition`, and returns it.
    #[track_caller]
    pub(super) fn wait_status(&self, condition: impl Fn(&Value) -> bool) -> Value {
        let mut status = Value::Null;
        let met = poll_until(|| {
            let body = self.send("GET /_gateway/status", "", "").body;
            status = serde_json::from_str(&body).expect("JSON");
            condition(&status)
        });
        assert!(met, "{status:#}");
        status
    }
}
