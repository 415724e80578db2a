//! Restores and imports under listeners that are running (K10).

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use catena_daemon::clock::wall_ms;
use catena_etcd::wire::request_op::Request;
use catena_proto::listener_rows::RESTORE_KEY;
use catena_testkit::{eventually, eventually_some, require, wait_until};

use super::{DEFER, LEASE, Seen, TTL, assert_lease_lives, assert_writable, rows};
use crate::etcd::port::{COMPACTED, Port, address, revision, value_of};
use crate::etcd::requests::{
    compact, delete, get, get_at, grant, put, put_leased, time_to_live, txn, watch,
};
use crate::harness::standby::{Pair, wait_current};
use crate::harness::{Cluster, catena, run};
use crate::security::client::Credentials;

/// A cluster with a backup.
struct Source {
    cluster: Cluster,
    store: String,
    _dir: tempfile::TempDir,
}

impl Source {
    fn start() -> Self {
        Self::start_with(catena())
    }

    fn start_with(program: Command) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let store = dir.path().display().to_string();
        let backup = ["--backup-store", &store, "--backup-interval", "200ms"];
        let flags = [&["--masters", "1", "--nodes", "2"], &backup[..]].concat();
        Self {
            cluster: Cluster::start_with_program(program, &flags),
            store,
            _dir: dir,
        }
    }

    /// Returns a time after all earlier writes, once it can be restored.
    fn restorable_time(&self) -> String {
        let mut found = None;
        let now = wall_ms();
        wait_until("the backup is current", || {
            let listed = run(&["backup", "list", &self.store, "--output", "json"]);
            let line = listed.lines().pop().unwrap_or_default();
            let windows = line["restorable"].as_array().into_iter().flatten();
            found = windows.filter_map(|window| window["to_ms"].as_u64()).max();
            found > Some(now)
        });
        found.expect("a time").to_string()
    }

    fn restore(&self, target: &Cluster, time: &str, flags: &[&str]) {
        let command = ["backup", "restore", &self.store, "--to", time];
        target.run(&[&command[..], flags].concat()).ended(0);
    }
}

/// Checks each listener after a full restore, and returns a new revision. `lost` is the highest
/// revision that any client has seen.
async fn assert_restored(cluster: &Cluster, seen: &Seen, lost: i64) -> i64 {
    for node in cluster.node_ids() {
        let port = Port::of(cluster, node).await;
        let mut all = port.once_served(get("*")).await;
        all.kvs.retain(|kv| kv.key != "short");
        assert_eq!(all.kvs, seen.kvs);
        assert!(revision(all.header) > lost);
        for old in [seen.first, seen.last, lost] {
            port.assert_compacted(old).await;
        }
        if seen.kvs.iter().any(|kv| kv.lease == LEASE) {
            assert_lease_lives(&port).await;
        } else {
            assert_eq!(port.ok(time_to_live(LEASE)).await.ttl, -1);
        }
    }
    let port = Port::of(cluster, 1).await;
    port.wait_gone("short").await;
    assert_writable(&port).await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_keeps_keys_and_leases_and_repeats_no_revision() {
    let source = Source::start();
    let old = Port::of(&source.cluster, 1).await;
    let mut seen = Seen::write(&old).await;
    old.ok(grant(8, 3)).await;
    old.ok(put_leased("short", 8)).await;
    let time = source.restorable_time();
    let lost = old.put("lost", "1").await;

    let new = Cluster::start(&["--masters", "1", "--nodes", "2"]);
    let mut early = Port::of(&new, 2).await.watch(watch("*", 0)).await;
    source.restore(&new, &time, &[]);
    early.assert_interrupted().await;
    let lost = assert_restored(&new, &seen, lost).await;
    assert!(lost < 10_i64.pow(14), "clients in Lua round {lost}");
    drop(new);

    // The same backup again, while clients remember the revisions of the first restore.
    source.cluster.run(&["del", "--all", "--yes"]).ended(0);
    source.restore(&source.cluster, &time, &[]);
    // The lease's holder still reaches this cluster, and may have been told that it has ended.
    seen.kvs.retain(|kv| kv.lease == 0);
    assert!(assert_restored(&source.cluster, &seen, lost).await > lost);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_promoted_standby_keeps_keys_and_leases_and_repeats_no_revision() {
    let pair = Pair::start("--nodes 2", "--nodes 2");
    let old = Port::of(&pair.primary, 1).await;
    let mut early = Port::of(&pair.standby, 2).await.watch(watch("*", 0)).await;
    let _follower = pair.follow("follower", &[]);
    wait_current(&pair.standby);
    early.assert_interrupted().await;
    let seen = Seen::write(&old).await;
    old.ok(grant(8, 3)).await;
    old.ok(put_leased("short", 8)).await;
    wait_current(&pair.standby);
    pair.standby.json(&["standby", "promote"]);
    let lost = old.put("lost", "1").await;
    assert_restored(&pair.standby, &seen, lost).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_copy_with_new_versions_shortens_the_revisions_of_catena_0_5() {
    let source = Source::start();
    let long = wall_ms() * 1000;
    let raise = ["chain", "raise-versions", "1", "--above", &long.to_string()];
    assert!(source.cluster.json(&raise)["floor"].as_u64() > Some(long));
    source.cluster.run(&["put", "plain", "own"]).ended(0);
    source
        .cluster
        .run(&["put", "resp/0/cached", "1", "--ttl", "10m"])
        .ended(0);
    let mut seen = Seen::write(&Port::of(&source.cluster, 1).await).await;
    let time = source.restorable_time();

    let new = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let report = new.json(&[
        "backup",
        "restore",
        &source.store,
        "--to",
        &time,
        "--new-versions",
    ]);
    assert!(report["warnings"].to_string().contains("fencing tokens"));
    new.run(&["get", "resp/0/cached"]).ended(0);
    let restore = ["backup", "restore", &source.store, "--to", &time];
    let planned = new.json(&[&restore[..], &["--dry-run", "--new-versions"]].concat());
    assert_eq!(planned["skipped"], report["skipped"]);
    let port = Port::of(&new, 1).await;
    let copied = port.once_served(get("*")).await.kvs;
    seen.kvs.retain(|kv| kv.lease == 0);
    assert_eq!(copied.len(), seen.kvs.len());
    for (copy, old) in copied.iter().zip(&seen.kvs) {
        assert_eq!((&copy.key, &copy.value), (&old.key, &old.value));
        assert!(copy.create_revision.max(copy.mod_revision) < 1000);
    }
    assert!(assert_writable(&port).await < 1000);

    new.run(&["del", "--all", "--yes"]).ended(0);
    new.run(&["put", "plain", "foreign"]).ended(0);
    let resumed = new.run(&[&restore[..], &["--resume", "--new-versions"]].concat());
    assert!(
        resumed.stderr.contains("another version of"),
        "{}",
        resumed.stderr
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn the_listeners_refuse_clients_until_a_restore_has_finished() {
    let source = Source::start();
    let seen = Seen::write(&Port::of(&source.cluster, 1).await).await;
    let time = source.restorable_time();
    let mut new = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let ping = |cluster: &Cluster| {
        let mut reply = String::new();
        let _ = TcpStream::connect(cluster.resp_addr(1)).and_then(|mut redis| {
            redis.write_all(b"PING\r\nQUIT\r\n")?;
            redis.read_to_string(&mut reply)
        });
        reply
    };
    let is_refused = |cluster: &Cluster| ping(cluster).contains("a restore has not finished");

    // The restore is interrupted as soon as it has begun.
    let command = ["backup", "restore", &source.store, "--to", &time];
    let mut restore = new.command(&command).spawn().expect("started");
    let mut has_refused = false;
    while !has_refused && restore.try_wait().expect("a child").is_none() {
        has_refused = is_refused(&new);
    }
    restore
        .kill()
        .and_then(|()| restore.wait())
        .expect("killed");
    assert!(has_refused);
    if new.run(&["get", RESTORE_KEY]).status != 0 {
        return require::report("the restore had finished before the signal");
    }
    let other_time = new
        .run(&["backup", "restore", &source.store, "--resume"])
        .ended(6);
    assert!(other_time.stderr.contains(" --to "), "{other_time:?}");

    new.kill(1);
    new.restart(1);
    wait_until("the restarted node refuses too", || is_refused(&new));
    let port = Port::at(address(&new, 1), &Credentials::default());
    let early = tokio::time::timeout(Duration::from_secs(1), port.call(get("*")));
    assert!(!matches!(early.await, Ok(Ok(_))));

    source.restore(&new, &time, &["--resume"]);
    wait_until("Redis clients are served", || {
        ping(&new).starts_with("+PONG")
    });
    assert_restored(&new, &seen, seen.last).await;
}

#[tokio::test]
async fn a_deleted_prefix_has_an_event_and_comes_back_by_its_own_name() {
    let source = Source::start();
    let (cluster, port) = (&source.cluster, Port::of(&source.cluster, 1).await);
    source.restorable_time();
    port.fill("/app/", 3, 0).await;
    port.fill("/other/", 3, 0).await;
    port.put("/single", "1").await;
    // A restore does not divide a millisecond.
    source.restorable_time();
    for keys in ["/single", "/nothing/*", "/app/*"] {
        port.ok(delete(keys)).await;
    }
    port.ok(txn([Request::RequestDeleteRange(delete("/other/*"))]))
        .await;
    let mut events = Vec::new();
    wait_until("both deletes have events", || {
        events = cluster.run(&["events", "--output", "json"]).lines();
        events.retain(|event| event["action"] == "delete-range");
        events.len() >= 2
    });
    events.sort_by_key(|event| event["subject"].to_string());
    let subjects = ["/app/", "/other/"].map(|prefix| format!("prefix etcd/default/k/{prefix}"));
    assert!(
        events.iter().map(|event| &event["subject"]).eq(&subjects),
        "{events:?}"
    );
    source.restorable_time();
    let at = events[0]["at"].as_str().expect("a time");
    let native = [
        "backup",
        "restore",
        &source.store,
        "--to",
        at,
        "--prefix",
        "/app/",
    ];
    assert!(
        cluster
            .run(&native)
            .ended(3)
            .stderr
            .contains("--etcd-prefix")
    );
    source.restore(cluster, at, &["--etcd-prefix", "/app/"]);
    eventually("the keys are back", async || {
        port.call(get("*")).await.is_ok_and(|all| all.count == 3)
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn keys_that_are_put_back_or_imported_get_new_revisions() {
    let source = Source::start();
    let port = Port::of(&source.cluster, 1).await;
    let seen = Seen::write(&port).await;
    let time = source.restorable_time();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("export.jsonl").display().to_string();
    source.cluster.run(&["export", &file]).ended(0);

    // The compaction makes the restore put old values back as well.
    let deleted = revision(port.ok(delete("*")).await.header);
    port.ok(compact(deleted)).await;
    let mut open = port.watch(watch("*", 0)).await;
    source.restore(&source.cluster, &time, &["--prefix", "etcd/default/"]);
    open.assert_interrupted().await;
    for node in source.cluster.node_ids() {
        let port = Port::of(&source.cluster, node).await;
        port.once_refused(get_at("*", deleted), COMPACTED).await;
        port.assert_compacted(deleted).await;
        let all = port.ok(get("*")).await;
        let unleased = Vec::from_iter(seen.kvs.iter().filter(|kv| kv.lease == 0).cloned());
        assert_eq!(Seen::contents(&all.kvs), Seen::contents(&unleased));
        assert!(all.kvs.iter().all(|kv| kv.mod_revision > deleted));
        assert_eq!(port.renew(LEASE).await, Ok(TTL));
    }
    let written = assert_writable(&port).await;
    port.ok(compact(written)).await;
    assert_eq!(port.count("*").await, 3);

    let new = Cluster::start(&["--nodes", "1"]);
    let port = Port::of(&new, 1).await;
    new.run(&["import", &file]).ended(0);
    let all = eventually_some("the import is served", async || {
        port.call(get("*")).await.ok().filter(|all| all.count > 0)
    })
    .await;
    assert_eq!(Seen::contents(&all.kvs), Seen::contents(&seen.kvs));
    port.assert_compacted(1).await;
    assert_lease_lives(&port).await;
    // The imported rows must not be taken for the history of later revisions.
    let written = assert_writable(&port).await;
    let replaced = port.put("replaced", "6").await;
    assert_eq!(port.ok(get_at("replaced", written)).await.kvs[0].value, "2");
    port.ok(compact(replaced)).await;
    assert_eq!(port.count("*").await, 4);
}

/// Three deleted keys whose values are unmoved, and copies from before and after the deletion.
struct Unmoved {
    source: Source,
    port: Port,
    /// Each is a time in the backup and an export.
    before: (String, String),
    after: (String, String),
    _dir: tempfile::TempDir,
}

impl Unmoved {
    async fn start() -> Self {
        let mut program = catena();
        program.env(DEFER.0, DEFER.1);
        let source = Source::start_with(program);
        let dir = tempfile::tempdir().expect("a temporary directory");
        let copy = |name| {
            let file = dir.path().join(name).display().to_string();
            source.cluster.run(&["export", &file]).ended(0);
            (source.restorable_time(), file)
        };
        let port = Port::of(&source.cluster, 1).await;
        port.fill_sized("app/", 3, 10, 0).await;
        let before = copy("before.jsonl");
        port.ok(delete("app/*")).await;
        let after = copy("after.jsonl");
        Self {
            source,
            port,
            before,
            after,
            _dir: dir,
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_and_an_import_undo_a_deletion_whose_values_are_unmoved() {
    let unmoved = Unmoved::start().await;
    let (source, port, (time, file)) = (&unmoved.source, &unmoved.port, &unmoved.before);
    for prefix in [Some("etcd/default/"), Some("etcd/default/k/app/"), None] {
        assert_eq!(rows(&source.cluster, "k/"), 3);
        match prefix {
            Some(prefix) => source.restore(&source.cluster, time, &["--prefix", prefix]),
            None => drop(source.cluster.run(&["import", file]).ended(0)),
        }
        eventually(&format!("the keys are back: {prefix:?}"), async || {
            let all = port.call(get("*")).await;
            all.is_ok_and(|all| all.count == 3 && all.kvs[2].value == value_of(2, 10))
        })
        .await;
        port.once_served(put("app/00000", "new")).await;
        assert_eq!(port.once_served(get("app/00000")).await.kvs[0].value, "new");
        port.once_served(delete("app/*")).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_unmoved_values_in_a_copy_neither_come_back_nor_replace_a_key() {
    let unmoved = Unmoved::start().await;
    let (source, port, (time, file)) = (&unmoved.source, &unmoved.port, &unmoved.after);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("part.jsonl").display().to_string();
    for prefix in ["etcd/default/", "etcd/default/k/"] {
        for (time, expected) in [(&unmoved.before.0, 3), (time, 0)] {
            let flags = ["--prefix", prefix, "--partial", "--to-file", &path];
            source.restore(&source.cluster, time, &flags);
            let rows = std::fs::read_to_string(&path).expect("a file");
            assert_eq!(rows.matches("/app/").count(), expected, "{prefix}: {rows}");
            let command = ["backup", "restore", &source.store, "--to", time];
            let dry_run = [
                &command[..],
                &["--prefix", prefix, "--partial", "--dry-run"],
            ]
            .concat();
            let keys = rows.matches("{\"key\":").count();
            assert_eq!(source.cluster.json(&dry_run)["keys"], keys, "{prefix}");
        }
    }
    let written = port.put("app/00000", "new").await;
    port.ok(compact(written)).await;
    let assert_unchanged = async || {
        assert_eq!(rows(&source.cluster, "k/"), 1);
        assert_eq!(port.once_served(get("*")).await.kvs[0].value, "new");
    };
    for prefix in ["etcd/default/", "etcd/default/k/app/"] {
        source.restore(
            &source.cluster,
            time,
            &["--prefix", prefix, "--partial", "--overwrite"],
        );
        assert_unchanged().await;
    }
    source.cluster.run(&["import", file]).ended(0);
    port.once_refused(get_at("*", written), COMPACTED).await;
    assert_unchanged().await;

    let new = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    source.restore(&new, time, &[]);
    assert_eq!((rows(&new, "k/"), rows(&new, "h/")), (0, 0));
    assert_eq!(Port::of(&new, 1).await.once_served(get("*")).await.count, 0);
}
