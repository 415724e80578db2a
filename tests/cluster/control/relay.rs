//! A follower's work for the leader: it relays the subscription of a node that cannot reach the
//! leader, and probes ports.

use catena_proto::config::ConfigPosition;
use catena_proto::ids::{ClusterId, DiskId, Incarnation, NodeId};
use catena_proto::level::ProtocolRange;
use catena_proto::reachability::{RELAYED, add_unreachable};
use catena_proto::redirect;
use catena_proto::report::{NodeFrame, NodeOpen};
use catena_proto::wire::control_client::ControlClient;
use catena_proto::wire::relay_client::RelayClient;
use catena_proto::wire::{
    MasterFrame, ProbeOutcome, {self},
};
use catena_testkit::wait_until;
use futures::{StreamExt, stream};
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

use crate::harness::Cluster;

fn cluster_id(cluster: &Cluster) -> ClusterId {
    cluster.ready().cluster_id.parse().expect("a cluster ID")
}

fn channel(addr: &str) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{addr}"));
    endpoint.expect("an address").connect_lazy()
}

/// Subscribes as a new node 9 at the master at `addr`, and names one master as unreachable.
async fn subscribe(
    cluster: ClusterId,
    addr: &str,
    unreachable: &str,
) -> Result<Response<Streaming<MasterFrame>>, Status> {
    let open = NodeFrame::Open(NodeOpen {
        cluster,
        node: NodeId::new(9),
        disk: DiskId::new(9),
        incarnation: Incarnation::new(1),
        addr: "127.0.0.9:1".to_owned(),
        http: String::new(),
        zone: String::new(),
        position: ConfigPosition::default(),
        speaks: ProtocolRange::of_this_build("test"),
    });
    let mut request = Request::new(stream::iter([open.into()]).chain(stream::pending()));
    add_unreachable(request.metadata_mut(), unreachable);
    ControlClient::new(channel(addr)).subscribe(request).await
}

#[test]
fn a_follower_relays_for_a_node_that_cannot_reach_the_leader_and_probes_ports() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let (id, leader) = (cluster_id(&cluster), cluster.leader());
    let addrs = [leader, leader % 3 + 1].map(|master| cluster.master(master).addr.clone());
    let [leader_addr, follower] = &addrs;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");

    let refusal = runtime.block_on(subscribe(id, follower, "another:1"));
    let redirect = redirect::leader_of(&refusal.expect_err("a redirect"));
    assert_eq!(redirect.flatten().as_ref(), Some(leader_addr));

    let mut relayed = None;
    wait_until("the follower relays", || {
        relayed = runtime.block_on(subscribe(id, follower, leader_addr)).ok();
        relayed.is_some()
    });
    let relayed = relayed.expect("a subscription");
    assert!(relayed.metadata().contains_key(RELAYED));
    let mut frames = relayed.into_inner();
    let first = runtime.block_on(frames.message());
    assert!(matches!(first, Ok(Some(_))), "{first:?}");
    wait_until("the leader has registered the node", || {
        let nodes = cluster.status().unwrap_or_default()["nodes"].take();
        (nodes.as_array()).is_some_and(|nodes| nodes.iter().any(|node| node["id"] == 9))
    });

    let probe = |node_id| {
        runtime.block_on(async {
            let mut client = RelayClient::new(channel(follower));
            let cluster_id = id.to_bytes().to_vec().into();
            let request = wire::ProbeRequest {
                cluster_id,
                node_id,
            };
            let response = client.probe(request).await;
            response.expect("an outcome").into_inner().outcome()
        })
    };
    assert_eq!(probe(1), ProbeOutcome::Connected);
    assert_eq!(probe(77), ProbeOutcome::Inconclusive);
    cluster.kill(1);
    // The port is open until the last thread of the process has ended.
    wait_until("the probe fails", || probe(1) == ProbeOutcome::Failed);

    // The subscription ends with the leader, so that the node looks for the next one.
    cluster.kill_master(leader);
    runtime.block_on(async { while let Ok(Some(_)) = frames.message().await {} });
}
