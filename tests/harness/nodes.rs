//! Inspecting a single node: its gRPC status, HTTP endpoints, log and memory use.

use std::time::Duration;

use catena_client::node_status_at;
use catena_proto::wire::NodeStatusResponse;
use catena_testkit::{WAIT_TIMEOUT, http, wait_until};

use super::Cluster;

/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Returns the status that a node reports, or `None` if it does not respond.
    pub(crate) fn node_status(&self, id: u64) -> Option<NodeStatusResponse> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("a runtime");
        let request = node_status_at(&self.node(id).addr, REQUEST_TIMEOUT);
        runtime.block_on(request).ok()
    }

    /// Sends a GET to a node's HTTP port.
    pub(crate) fn http_get(&self, id: u64, path: &str) -> http::Response {
        http::get(&self.node(id).http, path)
    }

    /// Returns the value of a node's metric that has no labels.
    #[track_caller]
    pub(crate) fn gauge(&self, id: u64, name: &str) -> f64 {
        let (metrics, prefix) = (self.http_get(id, "/metrics").body, format!("{name} "));
        let mut values = metrics
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix));
        let value = values.next().and_then(|value| value.parse().ok());
        value.unwrap_or_else(|| panic!("node {id} does not export {name}"))
    }

    /// Runs a command with the variables that `dev --secure` printed for the admin, or for the
    /// application user.
    pub(crate) fn run_as_printed(&self, as_user: bool, args: &[&str]) -> super::Finished {
        super::finish(self.command_as_printed(as_user).args(args), b"")
    }

    /// Returns the command that [`Self::run_as_printed`] runs, without arguments.
    pub(crate) fn command_as_printed(&self, as_user: bool) -> std::process::Command {
        let printed = self.dev_output();
        let lines = printed
            .lines()
            .map(|line| if as_user { line.trim() } else { line });
        let variables = lines.filter_map(|line| line.strip_prefix("export ")?.split_once('='));
        let mut command = super::catena();
        command.envs(variables);
        command
    }

    /// Returns the size of a node's write-ahead log.
    #[track_caller]
    pub(crate) fn log_bytes(&self, id: u64) -> u64 {
        self.gauge(id, "catena_log_bytes") as u64
    }

    /// Returns a node's log so far, across all its restarts.
    pub(crate) fn log(&self, id: u64) -> String {
        std::fs::read_to_string(self.node(id).dir.with_extension("log")).unwrap_or_default()
    }

    /// Waits until a node's log contains `fragment`.
    #[track_caller]
    pub(crate) fn wait_logged(&self, id: u64, fragment: &str) {
        wait_until(&format!("node {id} logs {fragment:?}"), || {
            self.log(id).contains(fragment)
        });
    }

    /// Waits until the reason that `catena status` gives for the first chain's state contains
    /// `fragment`.
    #[track_caller]
    pub(crate) fn wait_chain_reason(&self, fragment: &str) {
        let mut last = None;
        let found = super::poll_until(|| {
            last = self.status();
            let why = last
                .as_ref()
                .map(|status| status["chains"][0]["why"].to_string());
            why.is_some_and(|why| why.contains(fragment))
        });
        assert!(
            found,
            "`status` did not report {fragment:?} within {WAIT_TIMEOUT:?}: {last:#?}\n{}",
            self.diagnostics()
        );
    }
}

/// Returns the current (`VmRSS`) or peak (`VmHWM`) resident memory of a process, in KiB.
pub(crate) fn memory_kib(pid: u32, which: &str) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process is running");
    let line = status.lines().find(|line| line.starts_with(which));
    let kib = line.and_then(|line| line.split_whitespace().nth(1));
    kib.expect("a size").parse().expect("a number")
}
