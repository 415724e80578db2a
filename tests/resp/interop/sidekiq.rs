//! The running jobs of a real Sidekiq that shuts down during an outage.

use std::collections::BTreeSet;

use catena_testkit::require::skips_long_check;
use catena_testkit::wait_until;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{path, port};
use crate::harness::daemon::Daemon;
use crate::harness::wire::Connection;
use crate::harness::{Cluster, signal, tools};

/// The jobs total 20 MB, which exceeds the limit of a command.
const JOBS: usize = 20;
const JOB_BYTES: usize = 1_000_000;

struct Sidekiq(
    Daemon,
    #[expect(dead_code, reason = "it holds the log")] TempDir,
);

impl Sidekiq {
    fn start(options: &Value) -> Self {
        let mut ruby = tools::ruby().expect("Ruby");
        ruby.arg(path("scripts/stop_sidekiq.rb"));
        ruby.args([options, &json!(JOBS), &json!(JOB_BYTES)].map(Value::to_string));
        let dir = tempfile::tempdir().expect("a directory");
        let sidekiq = Self(Daemon::start(&mut ruby, dir.path().join("log")), dir);
        sidekiq.wait_for("running");
        sidekiq
    }

    fn wait_for(&self, state: &str) {
        wait_until(state, || self.0.log().lines().any(|line| line == state));
    }
}

/// Returns a cluster, the node that has its data, and the other node.
fn cluster() -> Option<(Cluster, u64, u64)> {
    if skips_long_check() || tools::ruby().is_none() {
        return None;
    }
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--masters", "1"]);
    let status = cluster.json(&["status"]);
    let member = status["chains"][0]["members"][0]["node"].as_u64();
    let member = member.expect("a node ID");
    Some((cluster, member, 3 - member))
}

fn wait_for_all_jobs(cluster: &Cluster, node: u64) {
    let mut client = Connection::open_when_serving(cluster.resp_addr(node));
    wait_until("every job is stored", || {
        let mut ids = BTreeSet::new();
        for line in [
            "LRANGE queue:a 0 -1",
            "LRANGE queue:b 0 -1",
            "ZRANGE retry 0 -1",
        ] {
            ids.extend(client.run(line).items().iter().map(|job| {
                let job: Value = serde_json::from_str(&job.text()).expect("JSON");
                job["jid"].to_string()
            }));
        }
        ids.len() == JOBS
    });
}

#[test]
#[ignore = "slow"]
fn sidekiq_leaves_its_jobs_with_its_only_node_although_that_is_cut_off() {
    let Some((mut cluster, member, other)) = cluster() else {
        return;
    };
    let sidekiq = Sidekiq::start(&json!({"url": format!("redis://{}", cluster.resp_addr(other))}));
    cluster.kill(member);
    cluster.wait_logged(other, "cut off");
    signal(sidekiq.0.pid(), Signal::TERM);
    sidekiq.wait_for("stopped");
    cluster.restart(member);
    wait_for_all_jobs(&cluster, member);
}

#[test]
#[ignore = "slow"]
fn sidekiq_with_the_guides_options_waits_for_a_sentinel_that_can_read() {
    let Some((mut cluster, member, other)) = cluster() else {
        return;
    };
    let sentinels =
        [other, member].map(|node| json!({"host": "127.0.0.1", "port": port(&cluster, node)}));
    let sidekiq = Sidekiq::start(&json!({
        "url": "redis://catena", "sentinels": sentinels, "network_timeout": 20,
        "reconnect_attempts": 600, "reconnect_delay": 1, "reconnect_delay_max": 1,
    }));
    cluster.kill(member);
    signal(sidekiq.0.pid(), Signal::TERM);
    cluster.wait_logged(other, "cut off");
    cluster.kill(other);
    cluster.restart(member);
    sidekiq.wait_for("stopped");
    wait_for_all_jobs(&cluster, member);
}
