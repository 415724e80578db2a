//! A standby that follows a primary's backup, and the switch to it.

mod access;
mod faults;

use std::time::{Duration, Instant};

use catena_client::WatchRange;
use catena_testkit::wait_until;
use rustix::process::Signal;

use super::backups::{contents, fill};
use crate::harness::collections::Clients;
use crate::harness::daemon::Daemon;
use crate::harness::standby::{Pair, admin, state, wait_current};
use crate::harness::wire::Value;
use crate::harness::{Cluster, signal};

fn ok(cluster: &Cluster, line: &str) -> serde_json::Value {
    admin(cluster, line)
        .ended(0)
        .lines()
        .pop()
        .unwrap_or_default()
}

#[track_caller]
fn assert_refused(cluster: &Cluster, line: &str, fragment: &str) {
    let finished = admin(cluster, line);
    assert!(
        finished.status != 0 && finished.stderr.contains(fragment),
        "{finished:?}"
    );
}

#[test]
fn a_planned_switch_loses_nothing_and_keeps_versions_ttls_and_collections() {
    let pair = Pair::start(
        "--nodes 2 --split-keys m",
        "--nodes 1 --split-keys c,resp/0/l",
    );
    let (primary, standby) = (&pair.primary, &pair.standby);
    let mut redis = Clients::of(primary);
    fill(primary, "a", 300, "old");
    redis.push("loaded", "first");
    ok(primary, "put log x");
    assert_refused(standby, "standby promote", "not a standby");
    assert_refused(
        primary,
        &format!("standby follow {}", pair.store),
        "has the ID of the cluster",
    );

    let watch = &mut standby.command(&["watch", "--prefix", "a"]);
    let watch = Daemon::start_with_stdout(watch, pair.path("watch"));
    let mut follower = pair.follow("follower", &[]);
    wait_current(standby);
    wait_until("the watch is refused", || {
        watch.log().contains("is a standby")
    });
    assert!(!watch.log().contains("old"));
    for request in ["get log", "put log y", "scan"] {
        assert_eq!(
            admin(standby, request).ended(5).error()["code"],
            "not_primary"
        );
    }
    assert_eq!(standby.http_get(1, "/readyz").status, 200);
    assert!(standby.gauge(1, "catena_standby_lag_seconds") < 60.0);
    // A watch that is refused at once would be reopened in a busy loop.
    let ((runtime, client), began) = (standby.patient_client(), Instant::now());
    assert!(
        runtime
            .block_on(client.watch(WatchRange::key("log")))
            .is_err()
    );
    assert!(began.elapsed() >= Duration::from_millis(250));
    assert_refused(standby, "standby promote --planned", "hand-over");
    assert_refused(standby, "standby resume", "is a standby");
    assert_refused(standby, "chain merge 1 2", "merges no shards");

    ok(primary, "chain split 1 --at a00100");
    ok(primary, "del --prefix a002 --yes");
    redis.push("logged", "second");
    redis.run("HSET small field 1");
    ok(primary, &format!("put log {}", "x".repeat(9000)));
    wait_current(standby);
    ok(primary, "append log tail");
    ok(primary, "put brief 1 --ttl 1s");
    ok(primary, "put lock holder --ttl 10m");
    wait_until("the key expires", || {
        admin(primary, "get brief").status == 3
    });
    let last = ok(primary, "put z last")["version"].as_u64();

    ok(primary, "standby hand-over");
    ok(primary, "standby resume");
    ok(primary, "put resumed 1");
    assert_refused(
        standby,
        "standby promote --planned --max-wait 3s",
        "nothing was changed",
    );
    let stopped = ok(primary, "standby hand-over");
    assert_eq!(
        admin(primary, "put z later").ended(5).error()["code"],
        "not_primary"
    );
    redis.redis.run("SET late 1").expect_error("READONLY");
    let last_write = stopped["last_write"].as_str().expect("a time");
    let promoted = ok(standby, &format!("standby promote --planned {last_write}"));
    assert_eq!(promoted["lost_nothing"], true);
    assert!(promoted["cut"].as_str() >= stopped["last_write"].as_str());
    assert_eq!(follower.wait_exit(), Some(0));

    // The rows of collections have the seal of their cluster.
    let native = |cluster| {
        let mut rows = contents(cluster);
        rows.retain(|key, _| !key.contains("resp/") && !key.contains("base64"));
        rows
    };
    assert_eq!(native(standby), native(primary));
    let ttl_ms = |cluster| ok(cluster, "get lock")["ttl_ms"].as_u64().expect("a TTL");
    let (theirs, ours) = (ttl_ms(primary), ttl_ms(standby));
    assert!(
        ours < 599_500 && ours > theirs - 30_000,
        "{ours} against {theirs}"
    );
    let mut redis = Clients::of(standby);
    redis.assert_list("loaded", "first");
    redis.assert_list("logged", "second");
    assert_eq!(redis.run("HGET small field"), Value::bulk("1"));
    assert!(redis.rows("resp/internal/standby/").is_empty());
    redis.run("DEL loaded");
    redis.wait_generations(&["logged"]);
    // The standby's log has the cuts, and not the changes after a position of the primary.
    let last_seq = last.expect("a version");
    let stale = &mut standby.command(&[
        "watch",
        "--prefix",
        "z",
        "--from-seq",
        &last_seq.to_string(),
    ]);
    let stale = Daemon::start_with_stdout(stale, pair.path("stale"));
    wait_until("the primary's position is refused", || {
        stale.log().contains("no longer retained")
    });
    let version = ok(standby, "put z new")["version"].as_u64();
    let kept = ok(standby, "get resumed")["version"].clone();
    let watch = &mut standby.command(&["watch", "resumed", "--from-seq", &kept.to_string()]);
    watch.args(["--output", "json"]);
    let watch = Daemon::start_with_stdout(watch, pair.path("unchanged"));
    wait_until("a key that has the version can be watched", || {
        watch.log().contains("progress")
    });
    assert!(version > promoted["version_floor"].as_u64() && version > last);
    assert_eq!(ok(standby, "standby promote")["cut"], promoted["cut"]);
    assert_eq!(pair.follow("late", &[]).wait_exit(), Some(2));

    ok(primary, "standby resume");
    ok(primary, "put z again");
}

#[test]
fn a_standby_is_promoted_without_primary_and_store_but_only_on_request() {
    let mut pair = Pair::start("--nodes 1", "--nodes 1");
    ok(&pair.primary, "put key 1");
    ok(&pair.standby, "put own 1");
    assert_refused(
        &pair.standby,
        &format!("standby follow {}", pair.store),
        "already has keys",
    );
    ok(&pair.standby, "del own");

    let mut first = pair.follow("first", &["--max-lag", "1s"]);
    wait_current(&pair.standby);
    let second = pair.follow("second", &["--max-lag", "1s"]);
    wait_until("the second one waits", || second.log().contains("waiting"));
    signal(first.pid(), Signal::TERM);
    assert_eq!(first.wait_exit(), Some(0));
    ok(&pair.primary, "put key 2");
    ok(&pair.primary, "put lock holder --ttl 4s");
    wait_current(&pair.standby);

    pair.primary.stop(Signal::TERM);
    std::fs::remove_dir_all(&pair.store).expect("the store");
    wait_until("the standby is late", || {
        let alarms = ok(&pair.standby, "status")["alarms"].to_string();
        alarms.contains("STANDBY_LAG") && state(&pair.standby)["lag_ms"].as_u64() > Some(4000)
    });
    assert_refused(&pair.standby, "standby promote", "--force");
    let promoted = ok(&pair.standby, "standby promote --force");
    assert_eq!(promoted["lost_nothing"], false);
    assert_eq!(
        admin(&pair.standby, "standby promote --fence")
            .ended(6)
            .json()["fenced"],
        false
    );
    ok(&pair.standby, "get lock");
    assert_eq!(ok(&pair.standby, "get key")["value"], "2");
    wait_until("TTLs run again", || {
        admin(&pair.standby, "get lock").status == 3
    });
}
