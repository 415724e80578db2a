//! A listener's reports about itself and the other members.

use catena_etcd::internal::wire::{MemberListRequest, StatusRequest};
use catena_testkit::{eventually_some, http};
use serde_json::{Value, json};

use crate::etcd::port::{Port, address};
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
