//! Tests of the limits on calls, and of the path from status responses to the document.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use catena_client::admin::{ClusterView, ProcessStatus};
use catena_daemon::clock;
use catena_proto::access::Identity;
use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::wire;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tonic::codegen::{BoxFuture, Service, http};

use crate::collector::Cache;
use crate::leader::LeaderDetails;
use crate::poll::{CALL_TIMEOUT, IN_FLIGHT_MAX, Poller, Round};
use crate::schedule::{INTERVAL_MIN, SAMPLE_INTERVAL_MIN, Sampling};
use crate::traffic::Traffic;
use crate::{ConsoleConfig, collector, document};

/// A pause between samples that lets a test see several.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(550);

fn config(masters: Vec<String>) -> ConsoleConfig {
    ConsoleConfig {
        cluster: ClusterId::new(1),
        me: Identity::Node(NodeId::new(1)),
        addr: String::new(),
        masters,
        security: catena_security::Security::default(),
    }
}

/// Returns a listener, which responds to nothing, and its address.
async fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    (listener, addr)
}

/// Returns the config of a console whose master closes every connection, and their count.
async fn with_failing_master() -> (ConsoleConfig, Arc<AtomicUsize>) {
    let ((listener, addr), calls) = (listener().await, Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&calls);
    tokio::task::spawn(async move {
        while let Ok(_connection) = listener.accept().await {
            counted.fetch_add(1, Ordering::SeqCst);
        }
    });
    (config(vec![addr]), calls)
}

#[tokio::test]
async fn only_a_watched_console_calls_masters_and_requests_do_not_shorten_its_pause() {
    let start = async || {
        let ((config, calls), cache) = (with_failing_master().await, Arc::<Cache>::default());
        tokio::task::spawn(collector::run(config, Arc::clone(&cache), SAMPLE_INTERVAL));
        (cache, calls)
    };
    let ((watched, calls), (_, unwatched_calls)) = (start().await, start().await);
    let (glanced_at, glanced_calls) = start().await;
    glanced_at.read();
    let mut times = Vec::new();
    while times.len() < 3 {
        times.extend(
            (0..100)
                .filter_map(|_| watched.read())
                .map(|reading| reading.at),
        );
        times.dedup();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(times[2].since(times[0]) >= 2 * INTERVAL_MIN);
    let counts = [calls, unwatched_calls, glanced_calls].map(|calls| calls.load(Ordering::SeqCst));
    assert_eq!(counts, [2, 0, 1], "the third collection skips the master");
    let latest = watched.read().expect("a document").json;
    let latest: Value = serde_json::from_slice(&latest).expect("JSON");
    assert!(latest["error"].is_string(), "{latest}");
}

#[tokio::test]
#[ignore = "slow"]
async fn hung_processes_time_out_and_only_so_many_are_called_at_once() {
    let hung = futures::future::join_all((0..=IN_FLIGHT_MAX).map(|_| listener())).await;
    let mut poller = Poller::new(config(hung.iter().map(|server| server.1.clone()).collect()));
    let began = clock::now();
    let responses = poller.poll().await;
    assert!(clock::now().since(began) >= 2 * CALL_TIMEOUT);
    assert_eq!(
        responses
            .values()
            .filter(|response| response.is_err())
            .count(),
        hung.len()
    );
}

/// Returns the status of one of two nodes, each of which is alone in a chain.
fn node(id: u64, version: u64, uptime_ms: u64, requests: u64) -> wire::NodeStatusResponse {
    let chain = |id| wire::ChainConfig {
        shard_id: id,
        start_key: Bytes::from([b"\xff<".as_slice(), &[b'k'; 200]].concat()),
        members: vec![wire::Member {
            node_id: id,
            ..Default::default()
        }],
        ..Default::default()
    };
    let info = |node_id| wire::NodeInfo {
        node_id,
        addr: format!("node-{node_id}"),
        ..Default::default()
    };
    wire::NodeStatusResponse {
        cluster_id: Bytes::from(vec![1; 16]),
        node_id: id,
        uptime_ms,
        config: Some(wire::ClusterConfig {
            position: Some(wire::ConfigPosition {
                generation: 0,
                version,
            }),
            nodes: vec![info(1), info(2)],
            chains: vec![chain(1), chain(2)],
            ..Default::default()
        }),
        replicas: vec![wire::ReplicaStatus {
            chain: Some(chain(id)),
            last_seq: 12,
            commit_seq: 7,
            ..Default::default()
        }],
        alarms: vec![wire::Alarm {
            name: "DISK_LOW".into(),
            ..Default::default()
        }],
        usage: Some(wire::NodeUsage {
            requests: Some(wire::Figures {
                writes: vec![0, requests],
                ..Default::default()
            }),
            client_reads: 3 * requests,
            // Node 2 reports neither.
            cpu_time_ms: if id == 1 { uptime_ms * 3 / 2 } else { 0 },
            resident_memory_bytes: if id == 1 { 4096 } else { 0 },
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn round(nodes: [wire::NodeStatusResponse; 2]) -> Round {
    let mut round = Round::default();
    for node in nodes {
        let addr = format!("node-{}", node.node_id);
        round.record(addr, Ok(ProcessStatus::Node(Box::new(node))));
    }
    round
}

fn view(round: Round) -> ClusterView {
    ClusterView::from_responses(round.responses).expect("a view")
}

#[test]
fn a_round_keeps_one_whole_config_and_it_is_the_newest() {
    for (versions, chains) in [([5, 5], [2, 1]), ([5, 6], [1, 2]), ([6, 5], [2, 1])] {
        let view = view(round([
            node(1, versions[0], 0, 0),
            node(2, versions[1], 0, 0),
        ]));
        let configs = view.nodes.values().flat_map(|node| &node.status);
        let held: Vec<_> = configs
            .flat_map(|status| &status.config)
            .map(|config| config.chains.len())
            .collect();
        assert_eq!(held, chains);
        let status = view.status();
        assert_eq!(status.config_version, versions[0].max(versions[1]));
        assert_eq!(view.config.nodes.len(), 2);
        let effective: Vec<_> = status
            .nodes
            .iter()
            .map(|node| node.effective_version)
            .collect();
        assert_eq!(effective, versions.map(Some));
    }
}

#[test]
fn the_document_has_rates_lag_and_alarms_without_any_master() {
    let mut traffic = Traffic::default();
    traffic.record(
        0,
        &view(round([node(1, 1, 1000, 100), node(2, 1, 1000, 0)])),
    );
    let mut restarted = node(2, 1, 9000, 5000);
    restarted.incarnation = 1;
    let view = view(round([node(1, 1, 3000, 500), restarted]));
    traffic.record(2000, &view);
    let document = document::build(&view, &view.status(), &LeaderDetails::default(), &traffic);

    let [sample] = &document["samples"].as_array().expect("samples")[..] else {
        panic!("the first collection has nothing to compare with: {document}");
    };
    let rates = json!({ "reads": 600.0, "writes": 200.0, "failed": 0.0 });
    assert_eq!(document["nodes"][0]["rates"], rates);
    assert_eq!(sample["writes"], 200.0, "a restarted node is left out");
    let micros = |name: &str| sample[name].as_f64().map(|ms| (ms * 1000.0).round());
    let latencies = ["write_p50", "write_p99", "read_p50"].map(micros);
    assert_eq!(latencies, [Some(96.0), Some(127.0), None]);
    assert_eq!(document["chains"][0]["lag"], 5);
    assert_eq!(document["chains"][0]["members"][0]["node"], "1");
    assert_eq!(document["nodes"][0]["id"], "1");
    let start = format!("\\xff<{}", "k".repeat(200));
    assert_eq!(document["chains"][0]["start"], start);
    assert_eq!(document["alarms"][1]["subject"], "node/2");
    assert_eq!(document["control_plane"], "unreachable");
}

#[test]
fn cpu_and_memory_are_unknown_unless_the_node_reports_them() {
    let mut traffic = Traffic::default();
    let mut usage_at = |ms| {
        let view = view(round([node(1, 1, ms, 0), node(2, 1, ms, 0)]));
        traffic.record(ms, &view);
        let document = document::build(&view, &view.status(), &LeaderDetails::default(), &traffic);
        let usage = |node: &Value| json!([node["cpu_cores"], node["memory_bytes"]]);
        json!([usage(&document["nodes"][0]), usage(&document["nodes"][1])])
    };
    assert_eq!(usage_at(1000), json!([[null, 4096], [null, null]]));
    assert_eq!(usage_at(3000), json!([[1.5, 4096], [null, null]]));
}

#[test]
fn the_history_is_bounded_at_any_interval_and_when_the_clock_is_set_back() {
    let (mut traffic, mut uptime_ms) = (Traffic::default(), 0);
    let mut record = |step_ms, times: std::ops::Range<u64>| {
        for at_ms in times.step_by(step_ms) {
            uptime_ms += 1000;
            let nodes = [1, 2].map(|id| node(id, 1, uptime_ms, 0));
            traffic.record(at_ms, &view(round(nodes)));
        }
        traffic.samples.len()
    };
    assert_eq!(record(1000, 0..400_000), 300);
    assert_eq!(record(250, 400_000..800_000), 600);
    assert_eq!(record(10_000, 800_000..1_200_000), 30);
    assert_eq!(record(200_000, 1_200_000..9_000_000), 20);
    assert_eq!(record(1000, 0..3000), 3);
}

#[test]
fn a_sample_calls_no_master_and_in_a_large_cluster_no_node_until_the_console_is_opened() {
    let queued = |nodes: u64, was_opened| {
        let mut status = node(1, 1, 0, 0);
        let config = status.config.as_mut().expect("a config");
        config.masters.push(wire::MasterInfo {
            addr: "master".into(),
            ..Default::default()
        });
        config.nodes.extend((3..=nodes).map(|id| wire::NodeInfo {
            addr: format!("node-{id}"),
            ..Default::default()
        }));
        let mut round = Round::of_sample(Sampling {
            interval_min: SAMPLE_INTERVAL_MIN,
            was_opened,
        });
        round.record("me".into(), Ok(ProcessStatus::Node(Box::new(status))));
        round.queued.len()
    };
    assert_eq!(queued(5, false), 5);
    assert_eq!(queued(100, false), 0);
    assert_eq!(queued(100, true), 100);
}

/// A node that is alone in its cluster, and counts its status requests. Between any two of them,
/// it has been up for another second and has served 100 writes.
#[derive(Clone)]
struct FakeNode {
    addr: String,
    calls: Arc<AtomicUsize>,
}

impl tonic::server::UnaryService<wire::NodeStatusRequest> for FakeNode {
    type Response = wire::NodeStatusResponse;
    type Future = BoxFuture<tonic::Response<Self::Response>, tonic::Status>;

    fn call(&mut self, _: tonic::Request<wire::NodeStatusRequest>) -> Self::Future {
        let calls = self.calls.fetch_add(1, Ordering::SeqCst) as u64;
        let mut status = node(1, 1, 1000 * calls, 100 * calls);
        let nodes = &mut status.config.as_mut().expect("a config").nodes;
        nodes.truncate(1);
        nodes[0].addr.clone_from(&self.addr);
        Box::pin(async { Ok(tonic::Response::new(status)) })
    }
}

impl Service<http::Request<tonic::body::Body>> for FakeNode {
    type Response = http::Response<tonic::body::Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        let mut grpc = tonic::server::Grpc::new(tonic_prost::ProstCodec::default());
        let node = self.clone();
        Box::pin(async move { Ok(grpc.unary(node, request).await) })
    }
}

#[tokio::test]
async fn the_first_document_has_the_samples_from_before_the_page_opened() {
    let (listener, addr) = listener().await;
    let (mut config, master_calls) = with_failing_master().await;
    config.addr.clone_from(&addr);
    let calls = Arc::new(AtomicUsize::new(0));
    let node = FakeNode {
        addr,
        calls: Arc::clone(&calls),
    };
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    tokio::task::spawn(tonic::transport::Server::builder().serve_with_incoming(node, incoming));
    let cache = Arc::<Cache>::default();
    tokio::task::spawn(collector::run(config, Arc::clone(&cache), SAMPLE_INTERVAL));

    let opened = async {
        // The third request follows the sample of the first two.
        while calls.load(Ordering::SeqCst) < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(master_calls.load(Ordering::SeqCst), 0);
        let opened_at_ms = clock::wall_ms();
        loop {
            if let Some(latest) = cache.read() {
                return (opened_at_ms, latest.json);
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let opened = tokio::time::timeout(Duration::from_secs(60), opened).await;
    let (opened_at_ms, json) = opened.expect("a console that nobody watches calls the node");
    let document: Value = serde_json::from_slice(&json).expect("JSON");
    let sample = &document["samples"][0];
    assert_eq!(sample["writes"], 100.0, "{document}");
    assert!(sample["since_ms"].as_u64() < sample["at_ms"].as_u64());
    assert!(sample["at_ms"].as_u64() < Some(opened_at_ms));
}
