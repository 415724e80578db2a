//! Tests of the limits on calls, and of the path from status responses to the document.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_client::admin::{ClusterView, ProcessStatus};
use catena_daemon::clock;
use catena_proto::access::Identity;
use catena_proto::ids::{ClusterId, NodeId};
use catena_proto::wire;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::cache::Cache;
use crate::leader::LeaderDetails;
use crate::poll::{CALL_TIMEOUT, IN_FLIGHT_MAX, Poller, Round};
use crate::schedule::INTERVAL_MIN;
use crate::traffic::Traffic;
use crate::{ConsoleConfig, collector, document};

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
async fn only_a_watched_console_collects_and_requests_do_not_shorten_its_pause() {
    let start = async || {
        let ((config, calls), cache) = (with_failing_master().await, Arc::<Cache>::default());
        tokio::task::spawn(collector::run(config, Arc::clone(&cache)));
        (cache, calls)
    };
    let ((watched, calls), (_, unwatched_calls)) = (start().await, start().await);
    let (glanced_at, glanced_calls) = start().await;
    glanced_at.read();
    let mut times = Vec::new();
    while times.len() < 3 {
        times.extend((0..100).filter_map(|_| watched.read()).map(|it| it.at));
        times.dedup();
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(times[2].since(times[0]) >= 2 * INTERVAL_MIN);
    let counts = [calls, unwatched_calls, glanced_calls].map(|it| it.load(Ordering::SeqCst));
    assert_eq!(counts, [2, 0, 1], "the third collection skips the master");
    let latest = watched.read().expect("a document").json;
    let latest: Value = serde_json::from_slice(&latest).expect("JSON");
    assert!(latest["error"].is_string(), "{latest}");
}

#[tokio::test]
#[ignore = "slow"]
async fn hung_processes_time_out_and_only_so_many_are_called_at_once() {
    let hung = futures::future::join_all((0..=IN_FLIGHT_MAX).map(|_| listener())).await;
    let mut poller = Poller::new(config(hung.iter().map(|it| it.1.clone()).collect()));
    let began = clock::now();
    let responses = poller.poll().await;
    assert!(clock::now().since(began) >= 2 * CALL_TIMEOUT);
    assert_eq!(
        responses.values().filter(|it| it.is_err()).count(),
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
        let configs = view.nodes.values().flat_map(|it| &it.status);
        let held: Vec<_> = configs
            .flat_map(|it| &it.config)
            .map(|it| it.chains.len())
            .collect();
        assert_eq!(held, chains);
        let status = view.status();
        assert_eq!(status.config_version, versions[0].max(versions[1]));
        assert_eq!(view.config.nodes.len(), 2);
        let effective: Vec<_> = status.nodes.iter().map(|it| it.effective_version).collect();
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
    let start = format!("\\xff<{}…", "k".repeat(94));
    assert_eq!(document["chains"][0]["start"], start);
    assert_eq!(document["alarms"][1]["subject"], "node/2");
    assert_eq!(document["control_plane"], "unreachable");
}
