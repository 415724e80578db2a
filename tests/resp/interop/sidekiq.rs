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
const QUERY: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME catena";

struct Sidekiq(
    Daemon,
    #[expect(dead_code, reason = "it holds the log")] TempDir,
);

impl Sidekiq {
    fn start(options: &Value, retries: u32) -> Self {
        let mut ruby = tools::ruby().expect("Ruby");
        ruby.arg(path("scripts/stop_sidekiq.rb"));
        ruby.args(
            [options, &json!(JOBS), &json!(JOB_BYTES), &json!(retries)].map(Value::to_string),
        );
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

fn sentinels(cluster: &Cluster, nodes: &[u64]) -> Value {
    let address = |node: &u64| json!({"host": "127.0.0.1", "port": port(cluster, *node)});
    nodes.iter().map(address).collect()
}

fn wait_for_all_jobs(cluster: &Cluster, node: u64) {
    let mut client = Connection::open_when_serving(cluster.resp_addr(node));
    wait_until("every job is stored", || {
        let mut ids = BTreeSet::new();
        for line in [
            "LRANGE queue:a 0 -1",
            "LRANGE queue:b 0 -1",
            "ZRANGE retry 0 -1",
            "ZRANGE dead 0 -1",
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
    let addr = cluster.resp_addr(other);
    let sidekiq = Sidekiq::start(&json!({"url": format!("redis://default:any@{addr}")}), 1);
    let file = cluster.node(other).dir.join("redis-workers.json");
    wait_until("the node has saved its workers", || file.exists());
    cluster.kill(member);
    cluster.kill(other);
    // The node must remember its workers, although their host then uses Sentinel.
    cluster.restart(other);
    cluster.wait_logged(other, "cut off");
    assert!(Connection::open(addr).run(QUERY).is_nil());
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
    let sentinels = sentinels(&cluster, &[other, member]);
    let options = json!({
        "url": "redis://catena", "sentinels": sentinels, "network_timeout": 20,
        "reconnect_attempts": 600, "reconnect_delay": 1, "reconnect_delay_max": 1,
    });
    let sidekiq = Sidekiq::start(&options, 0);
    cluster.kill(member);
    signal(sidekiq.0.pid(), Signal::TERM);
    cluster.wait_logged(other, "cut off");
    cluster.kill(other);
    cluster.restart(member);
    sidekiq.wait_for("stopped");
    wait_for_all_jobs(&cluster, member);
}

#[test]
#[ignore = "slow"]
fn sidekiq_with_default_options_keeps_its_jobs_whichever_node_dies_at_its_shutdown() {
    if skips_long_check() || tools::ruby().is_none() {
        return;
    }
    for killed in 1..=3 {
        let mut cluster = Cluster::start_with_masters(&[]);
        let sentinels = sentinels(&cluster, &[1, 2, 3]);
        let sidekiq = Sidekiq::start(&json!({"url": "redis://catena", "sentinels": sentinels}), 0);
        cluster.kill(killed);
        signal(sidekiq.0.pid(), Signal::TERM);
        sidekiq.wait_for("stopped");
        wait_for_all_jobs(&cluster, killed % 3 + 1);
    }
}
