//! Imports from an etcd that has clients.

use std::sync::atomic::{AtomicBool, Ordering};

use catena_client::admin::restore::{RestoredRow, load_in, session_of};
use catena_client::{Batch, Cause, Client, Error, Options, Seq};
use catena_etcd::wire::CompactionRequest;
use catena_testkit::eventually;
use rustix::process::Signal;
use tokio::task::block_in_place;

use super::{RealEtcd, contents, failed, small_cluster};
use crate::etcd::port::{Port, revision};
use crate::etcd::requests::{delete, grant, put_leased, time_to_live};
use crate::harness::{Cluster, signal};

/// Runs `work` while `client` is repeated.
async fn beside<T>(client: impl AsyncFn(u64), work: impl FnOnce() -> T + Send) -> T
where
    T: Send,
{
    let (is_done, runtime) = (AtomicBool::new(false), tokio::runtime::Handle::current());
    block_in_place(|| {
        std::thread::scope(|scope| {
            let working = scope.spawn(|| {
                let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
                is_done.store(true, Ordering::Relaxed);
                result.expect("the work has not failed")
            });
            for round in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                runtime.block_on(client(round));
            }
            working.join().expect("the work has not failed")
        })
    })
}

/// Waits until the follower has copied `key`, or its deletion.
async fn wait_copied(cluster: &Cluster, key: &str, exists: bool) {
    let row = format!("etcd/default/k/{key}");
    let is_copied = async || (cluster.run(&["get", &row]).status == 0) == exists;
    eventually(&format!("{key} is copied"), is_copied).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_follower_outlasts_compactions_and_the_last_step_needs_a_quiet_source() {
    let Some(etcd) = RealEtcd::start_3_5(&[]) else {
        return;
    };
    let (old, cluster) = (etcd.port(), small_cluster());
    old.fill_sized("key/", 2000, 100, 0).await;
    old.ok(grant(7, 3600)).await;
    old.ok(put_leased("lock", 7)).await;
    let write = async |round: u64| {
        old.put(&format!("key/{:05}", round * 37 % 3000), "new")
            .await;
        let deleted = old
            .ok(delete(&format!("key/{:05}", round * 91 % 3000)))
            .await;
        let (revision, physical) = (revision(deleted.header), false);
        if round.is_multiple_of(20) {
            old.ok(CompactionRequest { revision, physical }).await;
        }
    };
    let mut follower = beside(write, || etcd.follow(&cluster, "")).await;

    // The follower misses more changes than the source keeps.
    signal(follower.pid(), Signal::STOP);
    old.fill_sized("missed/", 24, 1 << 20, 0).await;
    old.ok(delete("missed/*")).await;
    write(0).await;
    signal(follower.pid(), Signal::CONT);
    old.put("marker", "").await;
    wait_copied(&cluster, "marker", true).await;
    old.ok(delete("marker")).await;
    wait_copied(&cluster, "marker", false).await;

    let finish = |flags: &str| etcd.import(&cluster, &format!("--finish {flags}"));
    let take_lock = async |_| {
        old.put("brief", "").await;
        old.ok(delete("brief")).await;
    };
    let refusal = failed(beside(take_lock, || finish("")).await, 6, "source_changed");
    assert!(refusal.contains("brief"), "{refusal}");
    let renew = async |_| assert_eq!(old.renew(7).await, Ok(3600));
    let refusal = failed(beside(renew, || finish("")).await, 6, "source_changed");
    assert!(refusal.contains("renewed"), "{refusal}");

    // The last step repairs whatever differs.
    for row in ["etcd/default/k/lock", "etcd/default/k/stray"] {
        cluster.run(&["put", row, "foreign"]).ended(0);
    }
    let expected = contents(&old, "*").await;
    finish("").ended(0);
    assert_eq!(follower.wait_exit(), Some(0));
    let new = Port::of(&cluster, 1).await;
    assert!(contents(&new, "*").await == expected);
    assert!(new.ok(time_to_live(7)).await.ttl > old.ok(time_to_live(7)).await.ttl);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_last_step_reads_only_what_has_changed_since_the_checkpoint() {
    for is_compacted in [false, true] {
        let Some(etcd) = RealEtcd::start_3_5(&[]) else {
            return;
        };
        let (old, cluster) = (etcd.port(), small_cluster());
        old.fill_sized("key/", 120, 50_000, 0).await;
        old.ok(grant(7, 3600)).await;
        for key in ["kept", "released"] {
            old.ok(put_leased(key, 7)).await;
        }
        let mut follower = etcd.follow(&cluster, "");
        // The follower repairs what another program changes.
        cluster.run(&["del", "etcd/default/k/key/00001"]).ended(0);
        wait_copied(&cluster, "key/00001", true).await;
        signal(follower.pid(), Signal::KILL);
        follower.wait_exit();

        cluster.run(&["del", "etcd/default/k/key/00002"]).ended(0);
        for row in ["etcd/default/k/key/00003", "etcd/default/k/stray"] {
            cluster.run(&["put", row, "foreign"]).ended(0);
        }
        old.put("released", "").await;
        old.ok(put_leased("taken", 7)).await;
        let revision = revision(old.ok(delete("key/00004")).await.header);
        if is_compacted {
            let physical = true;
            old.ok(CompactionRequest { revision, physical }).await;
        }
        let before = etcd.sent_bytes();
        let result = etcd.import(&cluster, "--finish").ended(0).json();
        assert_eq!([&result["keys"], &result["revision"]], [122, revision]);
        assert_eq!(etcd.sent_bytes() - before > 4e6, is_compacted);
        let expected = contents(&old, "*").await;
        for node in [1, 2] {
            let new = Port::of(&cluster, node).await;
            assert!(contents(&new, "*").await == expected);
            assert_eq!(new.ok(time_to_live(7)).await.keys, ["kept", "taken"]);
            assert_eq!(cluster.gauge(node, "catena_etcd_keys") as u64, 122);
            cluster.wait_logged(node, "loaded during the import");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn nothing_escapes_the_last_step_at_the_edges_of_its_checkpoint() {
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let (old, cluster) = (etcd.port(), small_cluster());
    for key in ["a/other", "b/deleted", "b/kept"] {
        old.put(key, "").await;
    }
    // The follower of a canceled import must not write into the next one.
    let mut canceled = etcd.follow(&cluster, "--prefix a/");
    signal(canceled.pid(), Signal::STOP);
    cluster.run(&["import-etcd", "--cancel"]).ended(0);
    let mut follower = etcd.follow(&cluster, "--prefix b/");
    signal(canceled.pid(), Signal::CONT);
    assert_eq!(canceled.wait_exit(), Some(6));
    signal(follower.pid(), Signal::KILL);
    follower.wait_exit();

    // This etcd accepts a watch from the compacted revision, and leaves out its deletion.
    let revision = revision(old.ok(delete("b/deleted")).await.header);
    let physical = true;
    old.ok(CompactionRequest { revision, physical }).await;
    old.put("b/later", "").await;
    let interfere = async |round| {
        if round == 0 {
            wait_copied(&cluster, "b/later", true).await;
            cluster.run(&["del", "etcd/default/k/b/kept"]).ended(0);
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    };
    let finish = || etcd.import(&cluster, "--finish --quiet-time 5s");
    beside(interfere, finish).await.ended(0);
    let new = Port::of(&cluster, 1).await;
    assert_eq!(contents(&new, "*").await, contents(&old, "b/*").await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_follower_writes_again_what_it_does_not_read_back() {
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let (old, cluster) = (etcd.port(), small_cluster());
    old.fill_sized("key/", 30, 1 << 20, 0).await;
    let client = Client::connect(cluster.ready().endpoints.clone(), Options::default()).await;
    let client = client.expect("connected");
    // These rows are being loaded. A load skips those that exist, and the audit those of its write.
    let has_put = AtomicBool::new(false);
    let interfere = async |_| {
        let first = client.get("etcd/default/k/key/00000").await.expect("a get");
        if first.is_some() && !has_put.load(Ordering::Relaxed) {
            has_put.store(true, Ordering::Relaxed);
            let names = (0..30).map(|no| format!("etcd/default/k/key/{no:05}"));
            let batch = names.fold(Batch::new(), |batch, name| batch.put(name, "foreign"));
            client.batch(batch).await.expect("a batch");
        }
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    };
    let _follower = beside(interfere, || etcd.follow(&cluster, "")).await;
    assert!(has_put.into_inner());
    etcd.import(&cluster, "--finish").ended(0);
    assert!(contents(&Port::of(&cluster, 1).await, "*").await == contents(&old, "*").await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn without_a_follower_the_last_step_notices_a_holder_that_renews_rarely() {
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let (old, cluster) = (etcd.port(), Cluster::start(&["--nodes", "1"]));
    old.ok(grant(8, 18)).await;
    old.ok(put_leased("leader", 8)).await;
    let renew = async |_| {
        assert_eq!(old.renew(8).await, Ok(18));
        tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    };
    let refused = beside(renew, || etcd.import(&cluster, "")).await;
    assert!(failed(refused, 6, "source_changed").contains("renewed"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_lease_that_runs_out_during_the_last_step_ends_in_the_copy_too() {
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let (old, cluster) = (etcd.port(), small_cluster());
    let _follower = etcd.follow(&cluster, "--prefix app/");
    old.ok(grant(8, 3600)).await;
    old.ok(put_leased("app/renewed", 8)).await;
    let renew = async |_| assert_eq!(old.renew(8).await, Ok(3600));
    let refused = beside(renew, || etcd.import(&cluster, "--finish")).await;
    assert!(failed(refused, 6, "source_changed").contains("renewed"));
    old.ok(delete("app/renewed")).await;

    old.ok(grant(7, 4)).await;
    old.ok(put_leased("app/lock", 7)).await;
    // Other applications stay on the source.
    let other = async |round: u64| {
        old.ok(grant(100 + round.cast_signed(), 60)).await;
        old.put("other", "").await;
    };
    let finished = beside(other, || etcd.import(&cluster, "--finish --quiet-time 5s")).await;
    assert_eq!(finished.ended(0).json()["keys"], 1);
    assert_eq!(old.count("app/*").await, 0);
    let new = Port::of(&cluster, 1).await;
    assert_eq!(new.renew(7).await, Ok(0));
    new.wait_gone("app/lock").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_load_of_a_run_that_has_lost_the_lock_takes_no_effect_after_the_import() {
    let Some(etcd) = RealEtcd::start() else {
        return;
    };
    let cluster = small_cluster();
    let _follower = etcd.follow(&cluster, "");
    // This client stands for a run that was paused with a load on its way.
    let late = Client::connect(cluster.ready().endpoints.clone(), Options::default()).await;
    let (late, name) = (
        late.expect("connected"),
        "etcd/default/import/session".into(),
    );
    late.put("other", "")
        .await
        .expect("a write opens a session");
    let session = session_of(&late, &name).expect("a session");
    let recorded = late.put(name, session.get().to_be_bytes().to_vec()).await;
    recorded.expect("a write");
    etcd.import(&cluster, "--finish").ended(0);
    let row = RestoredRow {
        key: "etcd/default/k/deleted".into(),
        value: "old".into(),
        version: Seq::new(1),
        ttl: None,
    };
    let loaded = load_in(&late, &[row], Some(session)).await;
    assert!(
        matches!(loaded, Err(Error::Failed(Cause::SessionLost(_)))),
        "{loaded:?}"
    );
}
