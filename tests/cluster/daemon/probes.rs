//! `/livez`, `/readyz` and gRPC health follow the state of nodes and masters.

use catena_testkit::{WAIT_TIMEOUT, http, wait_until};
use rustix::process::Signal;
use tokio::runtime::Runtime;
use tonic::Streaming;
use tonic::transport::Channel;
use tonic_health::pb::health_check_response::ServingStatus::{self, NotServing, Serving};
use tonic_health::pb::health_client::HealthClient;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::harness::{Cluster, Process, signal};

#[track_caller]
fn wait_http_status(process: &Process, path: &str, status: u16) {
    wait_until(&format!("{path} of {process:?} is {status}"), || {
        http::get(&process.http, path).status == status
    });
}

/// A health client of one daemon, with an open `Watch` of its readiness.
struct Prober {
    client: HealthClient<Channel>,
    statuses: Streaming<HealthCheckResponse>,
    runtime: Runtime,
}

impl Prober {
    fn new(process: &Process) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let endpoint = Channel::from_shared(format!("http://{}", process.addr));
        let channel = runtime.block_on(endpoint.expect("an address").connect());
        let mut client = HealthClient::new(channel.expect("a connection"));
        let watch = runtime.block_on(client.watch(HealthCheckRequest::default()));
        Self {
            client,
            statuses: watch.expect("a stream").into_inner(),
            runtime,
        }
    }

    fn check(&mut self, service: &str) -> ServingStatus {
        let service = service.to_owned();
        let checked = self.client.check(HealthCheckRequest { service });
        let checked = self.runtime.block_on(checked).expect("a response");
        checked.into_inner().status()
    }

    /// Reads the stream until it reports `wanted`.
    #[track_caller]
    fn watch_until(&mut self, wanted: ServingStatus) {
        let seen = async {
            let statuses = &mut self.statuses;
            while statuses.message().await.ok()??.status() != wanted {}
            Some(())
        };
        let seen = async { tokio::time::timeout(WAIT_TIMEOUT, seen).await };
        assert_eq!(self.runtime.block_on(seen), Ok(Some(())), "{wanted:?}");
    }
}

#[test]
fn a_spare_is_ready_with_and_without_masters_until_it_stops() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "1"]);
    let spare = 3 - cluster.with_role(1, "solo");
    wait_http_status(cluster.node(spare), "/readyz", 200);
    cluster.kill_master(1);
    cluster.kill(spare);
    cluster.restart(spare);
    wait_http_status(cluster.node(spare), "/readyz", 200);

    let mut prober = Prober::new(cluster.node(spare));
    prober.watch_until(Serving);
    signal(cluster.pid(spare), Signal::TERM);
    prober.watch_until(NotServing);
}

#[test]
#[ignore = "slow"]
fn a_member_without_its_chain_and_a_leader_without_a_quorum_are_live_but_not_ready() {
    let mut cluster = Cluster::start(&["--masters", "2", "--nodes", "2"]);
    let leader = cluster.leader();
    let tail = cluster.with_role(1, "tail");
    let left = [cluster.master(leader).clone(), cluster.node(tail).clone()];
    let mut probers = [Prober::new(&left[0]), Prober::new(&left[1])];
    probers
        .iter_mut()
        .for_each(|prober| prober.watch_until(Serving));

    cluster.kill_master(3 - leader);
    cluster.kill(3 - tail);
    for (prober, process) in probers.iter_mut().zip(&left) {
        prober.watch_until(NotServing);
        assert_eq!(prober.check(""), NotServing);
        assert_eq!(prober.check("liveness"), Serving);
        wait_http_status(process, "/readyz", 503);
        wait_http_status(process, "/livez", 200);
    }

    cluster.restart(3 - tail);
    cluster.restart_master(3 - leader);
    probers
        .iter_mut()
        .for_each(|prober| prober.watch_until(Serving));

    let follower = 3 - cluster.leader();
    wait_http_status(cluster.master(follower), "/readyz", 200);
    cluster.kill_master(3 - follower);
    wait_http_status(cluster.master(follower), "/readyz", 503);
}

#[test]
#[ignore = "slow"]
fn a_stuck_task_fails_both_probes() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    for process in [cluster.node(1), cluster.master(1)] {
        wait_http_status(process, "/readyz", 200);
        http::post(&process.http, "/debug/testing/stall");
        wait_http_status(process, "/livez", 503);
        let response = http::get(&process.http, "/readyz").body;
        assert!(response.contains("`failpoint` is stuck"), "{response}");
        signal(process.pid, Signal::KILL);
    }
}

#[test]
fn a_node_that_responds_is_up_while_a_new_leader_has_not_heard_from_it() {
    let cluster = Cluster::start(&["--masters", "3", "--nodes", "2"]);
    let (old, node) = (cluster.leader(), cluster.node(1).addr.clone());
    // The nodes stay with a frozen leader for some seconds after its successor is elected.
    signal(cluster.master(old).pid, Signal::STOP);
    let mut status = serde_json::Value::Null;
    wait_until("another master leads", || {
        let flags = [
            "--timeout",
            "300ms",
            "--output",
            "json",
            "--endpoints",
            &node,
        ];
        let lines = crate::harness::run(&[&["status"], &flags[..]].concat()).lines();
        status = lines.into_iter().next().unwrap_or_default();
        let mut masters = status["masters"].as_array().into_iter().flatten();
        masters.any(|master| master["role"] == "leader")
            && status["nodes"]
                .as_array()
                .into_iter()
                .flatten()
                .all(|node| node["program"].is_string())
    });
    assert_eq!(
        [0, 1].map(|at| &status["nodes"][at]["state"]),
        ["up", "up"],
        "{status}"
    );
    signal(cluster.master(old).pid, Signal::CONT);
}

#[test]
#[ignore = "slow"]
fn a_leader_whose_disk_hangs_gives_way_and_is_not_ready() {
    let scratch = tempfile::tempdir().expect("a directory");
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/cluster/daemon/hung_disk.c"
    );
    let mut compile = std::process::Command::new("cc");
    compile.args(["-shared", "-fPIC", source, "-o", &path("hung.so")]);
    crate::harness::finish(&mut compile, b"").ended(0);
    let mut cluster = Cluster::start(&["--masters", "3", "--nodes", "3"]);
    for id in cluster.master_ids() {
        cluster.kill_master(id);
        let variables = [
            ("LD_PRELOAD", path("hung.so")),
            ("HUNG_DISK", path(&id.to_string())),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value));
        cluster.restart_master_with_env(id, &[], &variables);
    }
    cluster.wait_control_plane();
    cluster.wait_healthy();
    let (leader, tail) = (cluster.leader(), cluster.with_role(1, "tail"));
    std::fs::write(path(&leader.to_string()), "").expect("the switch");
    cluster.kill(tail);
    cluster.run(&["put", "k", "v", "--timeout", "60s"]).ended(0);
    // Its successor may repair the chain before it notices the stall.
    wait_until("the old leader is not ready", || {
        http::get(&cluster.master(leader).http, "/readyz")
            .body
            .contains("the disk does not respond")
    });
    let status = cluster.run(&["status"]).text();
    assert!(status.contains("its disk does not respond"), "{status}");
    std::fs::remove_file(path(&leader.to_string())).expect("the switch");
    wait_http_status(cluster.master(leader), "/readyz", 200);
}

#[test]
fn the_health_command_exits_with_1_unless_the_process_is_ready() {
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "2"]);
    let node = cluster.node(1).clone();
    let health = |args: &[&str]| crate::harness::run(&[&["health"], args].concat());
    wait_until("node 1 is ready", || health(&[&node.http]).status == 0);
    let wrong_port = health(&[&node.addr]).ended(1).stderr;
    assert!(wrong_port.contains("pass the HTTP port"), "{wrong_port}");
    // Without masters, the chain waits for its member.
    cluster.kill(2);
    wait_until("the reason is reported", || {
        let finished = health(&[&node.http]);
        finished.status == 1 && finished.stderr.contains("is not ready: shard 1")
    });
    assert_eq!(health(&["--live", &node.http]).ended(0).text(), "live\n");
    health(&["--live", &cluster.node(2).http]).ended(1);
}
