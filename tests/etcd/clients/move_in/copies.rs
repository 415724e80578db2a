//! The result of an import from an etcd that has no clients.

use catena_etcd::wire::{LeaseRevokeRequest, MemberListRequest};
use catena_testkit::ports;
use rustix::process::Signal;

use super::{RealEtcd, contents, etcdctl, failed, small_cluster, temporary};
use crate::etcd::clients::{guide_block, isolated, retry_until};
use crate::etcd::port::{Port, address, revision};
use crate::etcd::requests::{delete, get, grant, put, put_leased, time_to_live, watch};
use crate::harness::daemon::Daemon;
use crate::harness::{Cluster, finish, signal, tools};

#[tokio::test]
#[ignore = "slow"]
async fn keys_keep_their_revisions_and_leases() {
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let (old, cluster) = (etcd.port(), small_cluster());
    let new = Port::of(&cluster, 1).await;
    // A namespace that clients have tried out is empty all the same.
    new.ok(MemberListRequest::default()).await;
    new.put("tried", "1").await;
    new.ok(delete("tried")).await;

    old.fill_sized("small/", 300, 10, 0).await;
    old.fill_sized("large/", 9, 1 << 20, 0).await;
    for key in ["\0", "\u{10ffff}", "replaced", "replaced"] {
        old.put(key, "").await;
    }
    for (id, ttl) in [(-7, 3600), (8, 3600), (9, 600)] {
        old.ok(grant(id, ttl)).await;
    }
    old.ok(put_leased("lock", -7)).await;
    old.ok(put_leased("other", 8)).await;
    let last = revision(old.ok(delete("small/00000")).await.header);

    let dry = etcd.import(&cluster, "--dry-run").ended(0).json();
    assert_eq!((&dry["keys"], new.count("*").await), (&313.into(), 0));
    assert_eq!([&dry["leases"], &dry["shortest_ttl_s"]], [3, 600]);
    let mut result = etcd.import(&cluster, "--quiet-time 1s").ended(0).json();
    let unjudged = std::mem::replace(&mut result["unjudged_leases"], serde_json::json!([]));
    assert_eq!(unjudged[2], "0000000000000009");
    assert_eq!(
        [&result["keys"], &result["leases"], &result["revision"]],
        [313, 3, last]
    );
    let expected = contents(&old, "*").await;
    for node in [1, 2] {
        assert!(contents(&Port::of(&cluster, node).await, "*").await == expected);
    }
    let first = revision(new.ok(get("lock")).await.header);
    assert!((last + 1_000_000_000..100_000_000_000_000).contains(&first));
    // A client may have seen later revisions if the source is a snapshot.
    for seen in [last - 1, last, last + 500] {
        new.assert_compacted(seen).await;
    }
    let mut continued = new.watch(watch("*", first + 1)).await;

    let (before, after) = (
        old.ok(time_to_live(-7)).await,
        new.ok(time_to_live(-7)).await,
    );
    assert_eq!((after.granted_ttl, &after.keys), (3600, &before.keys));
    assert!((before.ttl - 60..=before.ttl + 3).contains(&after.ttl));
    assert_eq!(new.renew(9).await, Ok(600));
    new.ok(LeaseRevokeRequest { id: 8 }).await;
    let written = revision(new.ok(put("replaced", "3")).await.header);
    let events = continued.events_until(written).await;
    let [deleted, replaced] = [0, 1].map(|at| events[at].kv.clone().expect("a key"));
    assert_eq!((events.len(), deleted.key), (2, "other".into()));
    assert_eq!(replaced.version, 3);
    assert!(replaced.create_revision < last);

    // A repeated last step succeeds, and a second import does not.
    assert_eq!(etcd.import(&cluster, "--finish").ended(0).json(), result);
    failed(etcd.import(&cluster, ""), 1, "not_empty");
    failed(etcd.import(&cluster, "--cancel"), 1, "refused");
    assert_eq!(
        etcd.import(&cluster, "--check").ended(0).json()["writes"],
        0
    );
    old.put("late", "1").await;
    old.ok(delete("late")).await;
    old.ok(LeaseRevokeRequest { id: 8 }).await;
    failed(etcd.import(&cluster, "--finish"), 4, "source_changed");
    let report = etcd.import(&cluster, "--check").ended(4).lines();
    assert_eq!(
        [&report[0]["change"], &report[1]["change"]],
        ["put", "delete"]
    );
    assert_eq!([&report[2]["writes"], &report[2]["expired_keys"]], [2, 1]);
}

#[tokio::test]
#[ignore = "slow"]
async fn only_the_measurement_reads_short_pages() {
    const KEYS: usize = 20_000;
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let cluster = Cluster::start(&["--nodes", "1"]);
    Port::of(&cluster, 1).await;
    etcd.port().fill_sized("key/", KEYS, 10, 0).await;
    let [measuring, importing] = ["--dry-run", "--quiet-time 1ms"].map(|flags| {
        let before = etcd.ranges();
        assert_eq!(etcd.import(&cluster, flags).ended(0).json()["keys"], KEYS);
        etcd.ranges() - before
    });
    // The import measures too, and then reads all keys twice more.
    assert!(importing < 1.6 * measuring, "{measuring} {importing}");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_guide_imports_a_snapshot_and_leads_back_out() {
    let (Some(etcd), Some(program)) = (RealEtcd::start(), tools::program("etcd", "etcd")) else {
        return;
    };
    let (old, cluster) = (etcd.port(), small_cluster());
    old.fill_sized("key/", 100, 10, 0).await;
    old.ok(grant(7, 600)).await;
    old.ok(put_leased("leased", 7)).await;
    let saver = etcdctl(etcd.addr).expect("installed with etcd");
    let dir = temporary();
    saver.run(&format!(
        "snapshot save {}/snapshot.db",
        dir.path().display()
    ));

    let (served, peer) = (ports::free().to_string(), ports::free().to_string());
    let command = |line: &str| {
        let line = line
            .replace("127.0.0.1:23790", &served)
            .replace("127.0.0.1:23800", &peer);
        let mut words = line
            .split_whitespace()
            .filter(|word| !matches!(*word, "\\" | "&"));
        let mut command = match words.next().expect("a program") {
            "catena" => cluster.command_as_printed(false),
            // etcd 3.4 has this command in etcdctl.
            "etcdutl" => isolated(&saver.program),
            _ => isolated(&program),
        };
        command.args(words).current_dir(dir.path());
        command
    };
    let block = guide_block("Import a snapshot").replace("\\\n", " ");
    let [restore, serve, import] = Vec::from_iter(block.lines())[..] else {
        panic!("{block}");
    };
    finish(&mut command(restore), b"").ended(0);
    let _temporary = Daemon::start(&mut command(serve), dir.path().join("etcd.log"));
    retry_until("etcd serves", || {
        catena_testkit::http::get(&served, "/health").status == 200
    });
    finish(&mut command(import), b"").ended(0);
    let new = Port::of(&cluster, 1).await;
    assert!(contents(&new, "*").await == contents(&old, "*").await);
    assert_eq!(new.renew(7).await, Ok(600));

    let other = RealEtcd::start().expect("installed");
    let mirror = guide_block("Move out").lines().next().expect("a command");
    let (_, arguments) = mirror.split_once("db1:2379 ").expect("the source");
    let arguments = arguments.split('#').next().expect("the arguments");
    let catena = etcdctl(address(&cluster, 1)).expect("installed");
    let mut mirror = catena.start(&arguments.replace("new:2379", &other.addr.to_string()));
    let back = other.port();
    catena_testkit::eventually("all keys are copied", async || back.count("*").await == 101).await;
    signal(mirror.pid(), Signal::TERM);
    mirror.wait_exit();
    assert_eq!(back.ok(get("leased")).await.kvs[0].lease, 0);
}
