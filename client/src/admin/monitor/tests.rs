//! Tests of how status responses are matched to nodes and masters.

use std::sync::atomic::{AtomicU32, Ordering};

use catena_proto::ids::{ClusterId, MasterId};
use catena_proto::wire;

use super::addresses_in;
use super::silence::are_given_up;
use super::view::Responses;
use super::*;

fn config(version: u64) -> wire::ClusterConfig {
    let info = |id: u64| wire::NodeInfo {
        node_id: id,
        addr: format!("h:{id}"),
        ..Default::default()
    };
    wire::ClusterConfig {
        position: Some(wire::ConfigPosition {
            generation: 1,
            version,
        }),
        nodes: vec![info(1), info(2)],
        ..Default::default()
    }
}

fn node(cluster: u128, node_id: u64, version: u64) -> Result<ProcessStatus, String> {
    Ok(ProcessStatus::Node(Box::new(wire::NodeStatusResponse {
        cluster_id: ClusterId::new(cluster).to_bytes().to_vec().into(),
        node_id,
        config: Some(config(version)),
        masters: vec!["m:1".into(), "m:2".into(), "m:3".into()],
        ..Default::default()
    })))
}

fn master(id: u64, role: &str, term: u64) -> Result<ProcessStatus, String> {
    let info = |id: u64| wire::MasterInfo {
        master_id: id,
        addr: format!("m:{id}"),
        ..Default::default()
    };
    Ok(ProcessStatus::Master(Box::new(
        wire::MasterStatusResponse {
            cluster_id: ClusterId::new(7).to_bytes().to_vec().into(),
            master_id: id,
            role: role.into(),
            term,
            masters: (1..=3).map(info).collect(),
            config: Some(config(4)),
            ..Default::default()
        },
    )))
}

fn down() -> Result<ProcessStatus, String> {
    Err("refused".into())
}

#[test]
fn newest_config_wins_and_unresponsive_nodes_are_listed() {
    let responses = Responses::from([
        ("h:1".into(), node(7, 1, 3)),
        ("h:2".into(), down()),
        ("h:9".into(), node(7, 9, 2)),
    ]);
    let view = ClusterView::from_responses(responses).expect("one cluster");
    assert_eq!(view.config.position.expect("a position").version, 3);
    let up: Vec<(u64, bool)> = view
        .nodes
        .iter()
        .map(|(id, n)| (*id, n.status.is_ok()))
        .collect();
    assert_eq!(up, [(1, true), (2, false), (9, true)]);
}

#[test]
fn one_response_is_enough_to_list_all_nodes_and_masters() {
    let by_master =
        ClusterView::from_responses(Responses::from([("m:2".into(), master(2, "follower", 1))]));
    let view = by_master.expect("one cluster");
    assert_eq!((view.nodes.len(), view.masters.len()), (2, 3));

    let by_node = ClusterView::from_responses(Responses::from([("h:1".into(), node(7, 1, 3))]));
    let view = by_node.expect("one cluster");
    let masters: Vec<(u64, &str)> = view
        .masters
        .iter()
        .map(|(id, master)| (*id, master.addr.as_str()))
        .collect();
    assert_eq!(masters, [(1, "m:1"), (2, "m:2"), (3, "m:3")]);
    assert!(view.leader().is_none());

    let status = master(1, "leader", 1).expect("a status");
    assert_eq!(addresses_in(&status), ["h:1", "h:2", "m:1", "m:2", "m:3"]);
}

#[test]
fn leader_needs_a_majority_and_the_newest_term() {
    let leader = |responses: [(&str, Result<ProcessStatus, String>); 3]| {
        let responses = responses.map(|(addr, response)| (addr.to_owned(), response));
        let view = ClusterView::from_responses(Responses::from(responses)).expect("one cluster");
        view.leader().map(|leader| leader.master_id)
    };
    let follower = || master(2, "follower", 3);
    assert_eq!(
        leader([
            ("m:1", master(1, "leader", 3)),
            ("m:2", follower()),
            ("m:3", down())
        ]),
        Some(1)
    );
    assert_eq!(
        leader([
            ("m:1", master(1, "leader", 3)),
            ("m:2", down()),
            ("m:3", down())
        ]),
        None
    );
    // A deposed leader still reports itself as leader, in an older term.
    assert_eq!(
        leader([
            ("m:1", master(1, "leader", 2)),
            ("m:2", follower()),
            ("m:3", master(3, "leader", 3))
        ]),
        Some(3)
    );
    // The other masters are in a newer term, so the old leader has no majority.
    assert_eq!(
        leader([
            ("m:1", master(1, "leader", 2)),
            ("m:2", follower()),
            ("m:3", master(3, "candidate", 3))
        ]),
        None
    );
}

#[test]
fn response_from_another_process_at_the_same_address_is_ignored() {
    let view = ClusterView::from_responses(Responses::from([
        ("h:1".into(), node(7, 1, 3)),
        ("h:2".into(), master(1, "leader", 1)),
        ("m:1".into(), node(7, 2, 3)),
    ]))
    .expect("one cluster");
    assert!(
        view.nodes[&2]
            .status
            .as_ref()
            .is_err_and(|why| why.contains("master 1"))
    );
    assert!(
        view.masters[&1]
            .status
            .as_ref()
            .is_err_and(|why| why.contains("node 2"))
    );
}

#[test]
fn responses_from_two_clusters_are_an_error() {
    let responses = Responses::from([("h:1".into(), node(7, 1, 3)), ("h:2".into(), node(8, 2, 3))]);
    assert_eq!(
        ClusterView::from_responses(responses)
            .expect_err("two clusters")
            .code(),
        "foreign_cluster"
    );
}

#[test]
fn no_response_at_all_is_unavailable() {
    let responses = Responses::from([("h:1".into(), down())]);
    let error = ClusterView::from_responses(responses).expect_err("no response");
    assert!(error.is_unavailable(), "{error}");
}

fn leader_without_master_3() -> Box<wire::MasterStatusResponse> {
    let Ok(ProcessStatus::Master(mut leader)) = master(1, "leader", 3) else {
        unreachable!("a master's status");
    };
    leader.alarms.push(wire::Alarm {
        name: catena_proto::report::MASTER_UNREACHABLE.into(),
        detail: catena_proto::report::master_unreachable_detail(MasterId::new(3)),
        ..Default::default()
    });
    leader
}

#[test]
fn a_poll_ends_early_only_for_processes_that_a_leader_takes_for_down() {
    let mut leader = leader_without_master_3();
    for (node_id, state) in [(1, "excluded"), (2, "suspect")] {
        leader.nodes.push(wire::NodeView {
            node_id,
            state: state.into(),
            ..Default::default()
        });
    }
    let leader = ("m:1".to_owned(), Ok(ProcessStatus::Master(leader)));
    let follower = ("m:2".to_owned(), master(2, "follower", 3));
    let ends = |awaited: &str, responses: &[_]| {
        let awaited = awaited.split(' ').map(str::to_owned).collect();
        are_given_up(
            &awaited,
            &responses.iter().cloned().collect(),
            Needs::LiveProcesses,
        )
    };
    let both = [leader, follower];
    assert!(ends("m:3 h:2 replaced:1", &both));
    assert!(!ends("m:3 h:1", &both), "node 1 may only be slow");
    assert!(!ends("m:2", &both), "the leader reaches master 2");
    assert!(!ends("h:2", &both[..1]), "the leader has no majority");
    assert!(!ends("h:2", &both[1..]), "there is no leader");
}

/// Returns true if a poll ends although master 3 never responds. Master 1 responds to its `n`th
/// request, counted from 0, with `first(n)`.
async fn ends_without_master_3(
    needs: Needs,
    first: impl Fn(u32) -> Result<ProcessStatus, String>,
) -> bool {
    let requests = AtomicU32::new(0);
    let query = |addr: String| {
        let response = match addr.as_str() {
            "m:1" => Some(first(requests.fetch_add(1, Ordering::Relaxed))),
            "m:2" => Some(master(2, "follower", 3)),
            "m:3" => None,
            _ => Some(down()),
        };
        async move {
            match response {
                Some(response) => response,
                None => std::future::pending().await,
            }
        }
    };
    let endpoints = BTreeSet::from(["m:1".to_owned(), "m:3".to_owned()]);
    let poll = gather(&endpoints, needs, query);
    let ended = tokio::time::timeout(Duration::from_secs(60), poll).await;
    ended.is_ok_and(|responses| responses["m:2"].is_ok() && responses["m:3"].is_err())
}

#[tokio::test(start_paused = true)]
async fn a_poll_ends_when_the_masters_give_up_after_their_first_response() {
    let elected_and_then_informed = |request| match request {
        0 => master(1, "candidate", 3),
        1 => master(1, "leader", 3),
        _ => Ok(ProcessStatus::Master(leader_without_master_3())),
    };
    assert!(ends_without_master_3(Needs::LiveProcesses, elected_and_then_informed).await);
    let never_informed = |_| master(1, "leader", 3);
    assert!(!ends_without_master_3(Needs::LiveProcesses, never_informed).await);
}

#[tokio::test(start_paused = true)]
async fn a_poll_for_the_leader_waits_for_no_other_process() {
    assert!(ends_without_master_3(Needs::Leader, |_| master(1, "leader", 3)).await);
    assert!(!ends_without_master_3(Needs::Leader, |_| master(1, "candidate", 3)).await);
}
