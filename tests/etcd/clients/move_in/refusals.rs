//! Imports that are refused before they change anything, and one that is canceled.

use catena_etcd::wire::CompactionRequest;
use catena_testkit::ports;
use rustix::process::Signal;
use tonic::Code;

use super::{RealEtcd, contents, failed, small_cluster};
use crate::etcd::port::Port;
use crate::etcd::requests::{delete, get, grant};
use crate::harness::{Cluster, signal};

#[tokio::test]
#[ignore = "slow"]
async fn an_import_refuses_what_does_not_fit_and_can_be_canceled() {
    let (Some(etcd), Some(other)) = (RealEtcd::start(), RealEtcd::start()) else {
        return;
    };
    let (old, cluster) = (etcd.port(), small_cluster());
    let new = Port::of(&cluster, 1).await;
    old.fill_sized("app/", 10, 10, 0).await;
    old.put(&"long".repeat(1001), "").await;
    assert!(failed(etcd.import(&cluster, ""), 1, "too_large").contains("4004 bytes"));
    failed(etcd.import(&cluster, "--finish"), 3, "not_found");
    failed(etcd.import(&cluster, "--check"), 3, "not_found");
    assert!(failed(etcd.import(&cluster, "--namespace k8s"), 3, "not_found").contains("k8s"));
    assert_eq!(cluster.run(&["scan"]).ended(0).text(), "");
    new.put("used", "1").await;
    failed(etcd.import(&cluster, "--prefix app/"), 1, "not_empty");
    new.ok(delete("used")).await;

    let mut follower = etcd.follow(&cluster, "--prefix app/");
    let code = new.once_refused(grant(1, 60), "import-etcd").await;
    assert_eq!(code, Code::Unavailable);
    failed(etcd.import(&cluster, "--prefix other/"), 1, "other_import");
    failed(other.import(&cluster, "--finish"), 1, "other_import");
    cluster.run(&["import-etcd", "--cancel"]).ended(0);
    assert_eq!(follower.wait_exit(), Some(6));
    assert!(follower.log().contains("has canceled the import"));
    assert_eq!(new.once_served(get("*")).await.count, 0);
    new.put("used", "2").await;
    new.ok(delete("used")).await;

    // A follower that is killed leaves an import that any later run resumes.
    let mut follower = etcd.follow(&cluster, "--prefix app/");
    signal(follower.pid(), Signal::KILL);
    follower.wait_exit();
    old.ok(delete("app/00003")).await;
    assert_eq!(etcd.import(&cluster, "").ended(0).json()["keys"], 9);
    assert_eq!(new.once_served(get("*")).await.count, 9);
}

/// Starts two etcds with one cluster ID.
fn twins() -> Option<(RealEtcd, RealEtcd)> {
    // The ID is a hash of these flags. A single member never dials that port.
    let peer = format!("http://{}", ports::free());
    let flags = [
        &*format!("--initial-advertise-peer-urls={peer}"),
        &*format!("--initial-cluster=default={peer}"),
    ];
    RealEtcd::start_3_5(&flags).zip(RealEtcd::start_3_5(&flags))
}

#[tokio::test]
#[ignore = "slow"]
async fn a_checkpoint_is_not_used_for_an_etcd_that_cannot_be_recognized() {
    let Some((etcd, twin)) = twins() else {
        return;
    };
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    for (port, key) in [(etcd.port(), "app/a"), (twin.port(), "app/b")] {
        for key in [key, "other", "other"] {
            port.put(key, "").await;
        }
    }
    // This erases the revision of the copied put, but not that of the checkpoint.
    let (revision, physical) = (3, true);
    twin.port()
        .ok(CompactionRequest { revision, physical })
        .await;
    let mut follower = etcd.follow(&cluster, "--prefix app/");
    signal(follower.pid(), Signal::KILL);
    follower.wait_exit();
    twin.import(&cluster, "--finish").ended(0);
    let copied = contents(&Port::of(&cluster, 1).await, "*").await;
    assert_eq!(copied, contents(&twin.port(), "app/*").await);
}

#[tokio::test]
#[ignore = "slow"]
async fn two_etcds_with_one_cluster_id_are_told_apart() {
    let Some((etcd, twin)) = twins() else {
        return;
    };
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    etcd.port().put("key", "1").await;
    let id = async |etcd: &RealEtcd| {
        etcd.port()
            .ok(get("key"))
            .await
            .header
            .map(|header| header.cluster_id)
    };
    assert_eq!(id(&etcd).await, id(&twin).await);

    let refuses_both_together = || {
        for (first, second) in [(etcd.addr, twin.addr), (twin.addr, etcd.addr)] {
            let both = format!("{first},{second}");
            let mixed = cluster.run(&["import-etcd", &both, "--output=json"]);
            assert!(failed(mixed, 1, "source_refused").contains("different clusters"));
        }
    };
    refuses_both_together();
    // Now they also have the same revision and the same keys.
    twin.port().put("key", "2").await;
    refuses_both_together();
    let _follower = etcd.follow(&cluster, "");
    failed(twin.import(&cluster, "--finish"), 1, "other_import");
    etcd.import(&cluster, "--finish").ended(0);
    failed(twin.import(&cluster, "--check"), 1, "other_import");
    twin.port().put("key", "1").await;
    failed(twin.import(&cluster, "--check"), 1, "other_import");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_import_that_has_filled_its_quota_can_be_canceled() {
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let (old, cluster) = (
        etcd.port(),
        Cluster::start(&["--masters", "1", "--nodes", "1"]),
    );
    old.fill_sized("key/", 20, 100_000, 0).await;
    let mut follower = etcd.follow(&cluster, "");
    signal(follower.pid(), Signal::KILL);
    follower.wait_exit();
    let quota = ["quota", "set", "etcd/default/", "--bytes", "1MiB"];
    cluster.run(&quota).ended(0);
    let put = || cluster.run(&["put", "etcd/default/k/x", "1", "--timeout", "1s"]);
    catena_testkit::wait_until("the quota is full", || {
        put().stderr.contains("quota exceeded")
    });
    cluster.run(&["import-etcd", "--cancel"]).ended(0);
    for flags in ["--dry-run", ""] {
        failed(etcd.import(&cluster, flags), 1, "quota_exceeded");
    }
    let new = Port::of(&cluster, 1).await;
    assert_eq!(new.once_served(get("*")).await.count, 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_value_is_copied_only_if_its_writer_can_write_it_again() {
    let Some(etcd) = RealEtcd::start_3_5(&["--max-request-bytes=4194304"]) else {
        return;
    };
    let (mut cluster, value) = (Cluster::start(&["--nodes", "1"]), "v".repeat(3_600_000));
    etcd.port().put("large", &value).await;
    let refused = etcd.import(&cluster, "--dry-run");
    assert!(refused.stderr.contains("etcd_request_bytes_max"));
    assert!(failed(refused, 1, "too_large").contains("key large"));

    let limit = ("CATENA_ETCD_REQUEST_BYTES_MAX".into(), "3584KiB".into());
    cluster.kill(1);
    cluster.restart_with_env(1, &[], &[limit]);
    let new = Port::of(&cluster, 1).await;
    // The first address accepts connections, and never responds.
    let hung = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let members = format!("{},{}", hung.local_addr().expect("an address"), etcd.addr);
    let _follower = etcd.follow(&cluster, "");
    cluster
        .run(&["import-etcd", &members, "--finish", "--timeout", "1h"])
        .ended(0);
    new.once_served(get("large")).await;
    new.put("large", &value).await;
    assert!(new.ok(get("large")).await.kvs[0].value == value);
}

#[tokio::test]
#[ignore = "slow"]
async fn an_import_refuses_keys_whose_index_exceeds_a_node() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let cluster = Cluster::start(&["--nodes", "1", "--memory-budget", "128MiB"]);
    etcd.port()
        .fill_sized(&"k".repeat(3900), 26_000, 4000, 0)
        .await;
    assert!(failed(etcd.import(&cluster, ""), 1, "too_large").contains("index"));
    assert_eq!(cluster.run(&["scan"]).ended(0).text(), "");
}
