//! Links over TLS: only the node that a certificate names may open one.

use catena_proto::codec::Frame;
use catena_proto::conversion::chain::LinkOpen;
use catena_proto::conversion::frames::LinkFrame;
use catena_proto::ids::{Incarnation, NodeId};
use catena_proto::level::ProtocolRange;
use catena_proto::report::CERT_EXPIRING;
use catena_proto::wire;
use catena_security::{Peer, Security};
use catena_testkit::WAIT_TIMEOUT;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::nodes::{CLUSTER, Nodes};

const GREETING: &[u8] = b"catena.v1.Chain/Link\r\n\r\n";

/// Returns the first frame of a link from node 2 to node 1. If accepted, it moves node 2.
fn opening(nodes: &Nodes) -> LinkFrame {
    let open = LinkOpen {
        cluster: CLUSTER,
        node: NodeId::new(2),
        disk: nodes.disk(2),
        incarnation: Incarnation::new(u64::MAX),
        to: NodeId::new(1),
        speaks: ProtocolRange::of_this_build("test"),
        addr: "127.0.0.1:1".to_owned(),
        http: String::new(),
    };
    LinkFrame {
        open: Some(Box::new(open)),
        ..LinkFrame::default()
    }
}

/// Opens a TCP link to node 1, and returns the reason for its refusal.
async fn refusal_on_tcp(nodes: &Nodes, sender: &Security) -> String {
    let (addr, peer) = (nodes.addr(1).to_string(), Peer::Node(NodeId::new(1)));
    let link = catena_transport::connect_link(&addr, sender, peer, WAIT_TIMEOUT).await;
    let (mut link, mut frame) = (link.expect("connected"), Frame::default());
    opening(nodes).put(&mut frame);
    let mut bytes = [GREETING, &(frame.bytes() as u32).to_be_bytes()].concat();
    bytes.extend(frame.slices().flatten());
    link.write_all(&bytes).await.expect("written");
    link.flush().await.expect("flushed");
    let mut received = Vec::new();
    let reading = tokio::time::timeout(WAIT_TIMEOUT, link.read_to_end(&mut received));
    reading.await.expect("closed in time").expect("read");
    String::from_utf8_lossy(received.strip_prefix(GREETING).expect("greeted")).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_is_refused_in_plaintext_and_in_the_name_of_another_node() {
    let nodes = Nodes::secured(2, &[1, 2]).await;
    let why = refusal_on_tcp(&nodes, &Security::default()).await;
    assert!(why.contains("requires TLS"), "{why}");

    let expected = "claims to be from node/2, but its certificate names node/99";
    let why = refusal_on_tcp(&nodes, &nodes.outsider).await;
    assert!(why.contains(expected), "{why}");

    let channel = nodes.channel(1).await.expect("connected");
    let frames = futures::stream::iter([wire::LinkFrame::from(opening(&nodes))]);
    let linked = wire::chain_client::ChainClient::new(channel)
        .link(frames)
        .await;
    let why = linked.expect_err("refused");
    assert!(why.message().contains(expected), "{why}");

    let status = nodes.until(1, |status| status.replicas[0].in_sync).await;
    let known = status.config.expect("a config").nodes;
    assert_eq!(known[1].addr, nodes.addr(2).to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_alarm_is_in_the_status_without_a_master() {
    let nodes = Nodes::secured(1, &[1]).await;
    let alarms = nodes.status(1).await.expect("a status").alarms;
    let alarm = alarms.iter().find(|alarm| alarm.name == CERT_EXPIRING);
    assert!(alarm.is_some_and(|alarm| alarm.since_ms > 0), "{alarms:?}");
}
