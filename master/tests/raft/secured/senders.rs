//! Messages that name another sender than their certificate, and the leader's own signature.

use bytes::Bytes;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::level::ProtocolRange;
use catena_proto::wire::admin_client::AdminClient;
use catena_proto::wire::control_client::ControlClient;
use catena_proto::wire::raft_client::RaftClient;
use catena_proto::{snapshot, wire};
use catena_testkit::eventually_some;
use serde_json::{Value, json};
use tonic::Status;

use super::{Cluster, bootstrap, open};
use crate::raft::harness::CLUSTER;

#[track_caller]
fn assert_denied<T>(result: Result<T, Status>) {
    let status = result.err().expect("refused");
    let reason = Refusal::from_status(&status).reason;
    assert_eq!(reason, Reason::PermissionDenied, "{status}");
    assert!(status.message().contains("claims to be"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_cannot_speak_for_another_one() {
    let cluster = Cluster::new(1);
    let running = cluster.start(1, bootstrap()).await;
    let mut client = RaftClient::new(cluster.channel("master/2", 1));
    let request = |from, disk: &Bytes, payload: Value| wire::RaftRequest {
        cluster_id: Bytes::copy_from_slice(&CLUSTER.to_bytes()),
        from_master_id: from,
        to_master_id: 1,
        payload: payload.to_string().into(),
        to_folder_id: disk.clone(),
        speaks: Some((&ProtocolRange::of_this_build("test")).into()),
    };
    let members = json!({"log_id": null, "membership": {"configs": [], "nodes": {}}});
    let handshake = |id: u64| {
        let node = json!({"addr": "127.0.0.1:1", "http": "", "folder": "1".repeat(32)});
        json!({"master": id, "node": node, "generation": 0, "members": members})
    };
    let reply = client.introduce(request(2, &Bytes::new(), handshake(2)));
    let reply = reply.await.expect("its own name").into_inner();
    let reply: Value = serde_json::from_slice(&reply.payload).expect("JSON");
    let disk = u128::from_str_radix(reply["node"]["folder"].as_str().expect("text"), 16);
    let disk = catena_proto::ids::DiskId::new(disk.expect("hex"));
    let disk = Bytes::copy_from_slice(&disk.to_bytes());

    // One payload with the fields of every Raft message.
    let message = |id: u64| {
        json!({
            "vote": {"leader_id": {"term": 0, "node_id": id}, "committed": false},
            "candidate": id, "requester": id, "wants_backing": false, "disk_wait_ms": 0,
            "entries": [], "offset": 0, "data": [], "done": false,
            "meta": {"last_membership": members, "snapshot_id": "s"},
        })
    };
    let honest = client.vote(request(2, &disk, message(2))).await;
    honest.expect("its own name");
    for (envelope, payload) in [(3, 2), (2, 3)] {
        let forged = request(envelope, &disk, message(payload));
        assert_denied(client.vote(forged.clone()).await);
        assert_denied(client.pre_vote(forged.clone()).await);
        assert_denied(client.ping(forged.clone()).await);
        assert_denied(client.fetch_log(forged.clone()).await);
        assert_denied(client.append(forged.clone()).await);
        assert_denied(client.install_snapshot(forged.clone()).await);
        let replies = client.append_stream(tokio_stream::once(forged)).await;
        assert_denied(replies.expect("opened").into_inner().message().await);
        let forged = request(envelope, &disk, handshake(payload));
        assert_denied(client.introduce(forged).await);
    }
    assert_denied(client.take_over(request(3, &disk, Value::Null)).await);
    running.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_cannot_speak_for_another_one() {
    let cluster = Cluster::new(1);
    let running = cluster.start(1, bootstrap()).await;
    let mut client = ControlClient::new(cluster.channel("node/1", 1));
    let fetch = |node_id| wire::FetchConfigRequest {
        node_id,
        ..wire::FetchConfigRequest::default()
    };
    eventually_some("it leads", async || {
        client.fetch_config(fetch(1)).await.ok()
    })
    .await;
    assert_denied(client.fetch_config(fetch(2)).await);
    assert_denied(client.subscribe(tokio_stream::once(open(2))).await);
    let own = client.subscribe(tokio_stream::once(open(1))).await;
    drop(own.expect("its own name"));
    running.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_leader_reports_an_expiring_certificate_and_signs_with_its_replacement() {
    let cluster = Cluster::new(1);
    let running = cluster.start(1, bootstrap()).await;
    let mut admin = AdminClient::new(cluster.channel("node/1", 1));
    // At the last position of the start, only a reload can change the signature.
    let status = eventually_some("the masters are published", async || {
        let status = admin.master_status(wire::MasterStatusRequest::default());
        let status = status.await.ok()?.into_inner();
        (!status.config.as_ref()?.masters.is_empty()).then_some(status)
    });
    let status = status.await;
    assert_eq!(status.alarms[0].name, "CERT_EXPIRING");
    assert!(status.alarms[0].detail.starts_with("master 1: "));
    let config = catena_proto::config::ClusterConfig::try_from(status.config.expect("a config"));
    let name = snapshot::name(config.expect("valid").position);
    let signer = || {
        let bytes = std::fs::read(cluster.path("store").join(&name)).ok()?;
        Some(snapshot::split_signature(&bytes.into()).0?.certificates)
    };
    let first = eventually_some("a signed snapshot is stored", async || signer()).await;
    cluster
        .certificates
        .issue(&"master/1".parse().expect("an identity"));
    let renewed = async || signer().filter(|signer| *signer != first);
    eventually_some("it is signed again", renewed).await;
    running.shutdown().await;
}
