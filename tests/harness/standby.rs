//! A primary, its backup store and a standby.

use std::path::PathBuf;

use catena_daemon::clock::wall_ms;
use catena_testkit::wait_until;
use serde_json::Value;

use super::daemon::Daemon;
use super::{Cluster, Finished};

/// Two clusters. The second one is empty until [`Self::follow`].
pub(crate) struct Pair {
    pub(crate) primary: Cluster,
    pub(crate) standby: Cluster,
    pub(crate) store: String,
    dir: tempfile::TempDir,
}

/// Runs a command as the cluster's admin, with JSON output.
pub(crate) fn admin(cluster: &Cluster, line: &str) -> Finished {
    let args = Vec::from_iter(line.split(' ').chain(["--output", "json"]));
    cluster.run_as_printed(false, &args)
}

/// Waits until the standby has every write that was acknowledged before this call.
#[track_caller]
pub(crate) fn wait_current(standby: &Cluster) {
    let now = wall_ms();
    wait_until("the standby is current", || {
        state(standby)["cut_ms"].as_u64() > Some(now)
    });
}

/// Returns the `standby` object of the cluster's status.
pub(crate) fn state(cluster: &Cluster) -> Value {
    admin(cluster, "status").lines().pop().unwrap_or_default()["standby"].clone()
}

impl Pair {
    /// Starts both with one master and the given flags of `catena dev`.
    pub(crate) fn start(primary: &str, standby: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let store = dir.path().join("store").display().to_string();
        std::fs::create_dir(&store).expect("a directory");
        let start = |flags: String| Cluster::start(&Vec::from_iter(flags.split(' ')));
        let backup = format!("--backup-store {store} --backup-interval 200ms");
        let pair = Self {
            primary: start(format!("--masters 1 {backup} {primary}")),
            standby: start(format!("--masters 1 {standby}")),
            store,
            dir,
        };
        wait_until("the backup has begun", || {
            admin(&pair.primary, "status").json()["backup"]["state"] == "current"
        });
        pair
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a follower, whose output is appended to the log `name`.
    pub(crate) fn follow(&self, name: &str, flags: &[&str]) -> Daemon {
        let mut command = self.standby.command_as_printed(false);
        command.args(["standby", "follow", &self.store, "--interval", "50ms"]);
        Daemon::start_with_stdout(command.args(flags), self.path(name))
    }
}
