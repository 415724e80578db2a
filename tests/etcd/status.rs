//! A listener's reports about itself and the other members.

use catena_etcd::wire::alarm_request::AlarmAction;
use catena_etcd::wire::{
    AlarmRequest, AuthEnableRequest, AuthStatusRequest, HashKvRequest, HashRequest,
    MemberListRequest, StatusRequest,
};
use catena_testkit::{eventually_some, http};
use serde_json::{Value, json};
use tonic::Code;

use crate::etcd::port::{Port, address};
use crate::etcd::requests::compact;
use crate::harness::Cluster;
use crate::security::client::Credentials;

/// Returns the versions of the server, the cluster and the storage, on which all calls must agree.
async fn versions(cluster: &Cluster) -> Value {
    let status = Port::of(cluster, 1).await.ok(StatusRequest {}).await;
    let body = http::get(&address(cluster, 1).to_string(), "/version").body;
    let probed: Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!(probed["etcdserver"], status.version);
    assert_eq!(probed["storage"], status.storage_version);
    json!([status.version, probed["etcdcluster"], probed["storage"]])
}

#[tokio::test]
async fn an_empty_namespace_has_a_size_and_the_configured_version() {
    let mut cluster = Cluster::start(&["--nodes", "1"]);
    let status = Port::of(&cluster, 1).await.ok(StatusRequest {}).await;
    // etcdctl 3.6 divides by the size.
    assert_eq!(status.db_size_in_use * 100 / status.db_size, 100);
    assert_eq!(status.errors, [""; 0]);
    assert_eq!(cluster.run(&["scan"]).ended(0).text(), "");
    assert_eq!(
        versions(&cluster).await,
        json!(["3.6.13", "3.6.0", "3.6.0"])
    );
    let help = cluster.run(&["serve", "node", "--help"]).ended(0).text();
    assert!(help.contains("3.6.13]"), "{help}");

    let port = Port::of(&cluster, 1).await;
    port.put("key", &"v".repeat(10_000)).await;
    cluster.kill(1);
    let variable = ("CATENA_ETCD_VERSION".into(), "3.5.30".into());
    cluster.restart_with_env(1, &[], &[variable]);
    assert_eq!(
        versions(&cluster).await,
        json!(["3.5.30", "3.5.0", "3.5.0"])
    );
    assert_eq!(port.once_served(StatusRequest {}).await.db_size, 10_003);
}

#[tokio::test]
#[ignore = "slow"]
async fn members_have_peer_urls_and_a_tls_caller_gets_no_plaintext_url() {
    let flags = [
        "--secure",
        "--masters",
        "1",
        "--nodes",
        "2",
        "--replicas",
        "1",
    ];
    let mut cluster = Cluster::start(&flags);
    for node in [1, 2] {
        cluster.kill(node);
        cluster.restart_changed(node, &[("--tls", "dial"), ("--auth", "audit")]);
    }
    let ca = cluster.node(1).dir.with_file_name("certs").join("ca.pem");
    let tls = Credentials::trusting(std::fs::read_to_string(ca).expect("a CA"));
    for (credentials, scheme) in [(tls, "https"), (Credentials::default(), "http")] {
        let port = Port::at(address(&cluster, 1), &credentials);
        let members = eventually_some("both members are listed", async || {
            let list = port.call(MemberListRequest::default()).await.ok()?;
            (list.members.len() == 2).then_some(list.members)
        });
        for member in members.await {
            let (client, peer) = (address(&cluster, member.id), &cluster.node(member.id).addr);
            assert_eq!(member.client_ur_ls, [format!("{scheme}://{client}")]);
            assert_eq!(member.peer_ur_ls, [format!("https://{peer}")]);
        }
    }
}

#[tokio::test]
async fn tools_can_compare_members_disarm_alarms_and_probe_checks() {
    let cluster = Cluster::start(&["--nodes", "2", "--replicas", "2"]);
    let (one, other) = (Port::of(&cluster, 1).await, Port::of(&cluster, 2).await);
    let (first, second) = (one.put("key", "1").await, one.put("key", "2").await);
    let at = |revision| HashKvRequest { revision };
    let (old, new) = (one.ok(at(first)).await, other.ok(at(0)).await);
    assert_eq!((old.compact_revision, new.hash_revision), (-1, second));
    assert_eq!(other.ok(at(first)).await.hash, old.hash);
    assert!(one.ok(HashRequest {}).await.hash == new.hash && new.hash != old.hash);
    one.refuses(at(second + 9), Code::OutOfRange, "future")
        .await;
    one.ok(compact(second)).await;
    other
        .refuses(at(first), Code::OutOfRange, "compacted")
        .await;

    let alarm = |action: AlarmAction| AlarmRequest {
        action: action.into(),
        ..AlarmRequest::default()
    };
    assert_eq!(one.ok(alarm(AlarmAction::Deactivate)).await.alarms, []);
    one.refuses(alarm(AlarmAction::Activate), Code::Unimplemented, "")
        .await;
    assert!(!one.ok(AuthStatusRequest {}).await.enabled);
    one.refuses(AuthEnableRequest {}, Code::FailedPrecondition, "`auth`")
        .await;

    let get = |path| http::get(&address(&cluster, 1).to_string(), path);
    for (path, body) in [
        ("/livez/serializable_read", "ok\n"),
        ("/readyz/data_corruption", "ok\n"),
        ("/readyz/non_learner", "ok\n"),
        (
            "/readyz/linearizable_read?verbose",
            "[+]linearizable_read ok\nok\n",
        ),
    ] {
        assert_eq!(get(path).body, body);
    }
    let all = get("/readyz?verbose&exclude=non_learner").body;
    assert_eq!(all.matches("[+]").count(), 3, "{all}");
    assert_eq!(get("/livez/linearizable_read").status, 404);
    assert!(get("/metrics").body.contains("catena_etcd_keys 1"));
}
