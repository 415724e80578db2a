//! Finding the time of a mistake, and undoing it in the cluster where it happened.

use std::process::Command;

use catena_proto::wire::{self, kv_client::KvClient};
use catena_testkit::{require, wait_until};
use serde_json::{Value, json};

use super::backups::{OFTEN, backup, contents, directory, fill, instant, start, wait_restorable};
use crate::harness::daemon::Daemon;
use crate::harness::{self, Cluster, Finished, catena, finish};

const SMALL: [&str; 6] = [
    "--masters",
    "1",
    "--nodes",
    "1",
    "--backup-interval",
    "200ms",
];

/// Waits for the event with `action` and `subject` among those that `events` prints.
fn event(events: impl Fn() -> Vec<Value>, action: &str, subject: &str) -> Value {
    let mut found = None;
    wait_until(&format!("the event {action} {subject} is logged"), || {
        let is_wanted = |event: &Value| event["action"] == action && event["subject"] == subject;
        found = events().into_iter().rfind(is_wanted);
        found.is_some()
    });
    found.unwrap_or_default()
}

#[test]
#[ignore = "slow"]
fn a_deleted_prefix_is_put_back_as_of_its_event_beside_newer_writes() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(&scratch.path().join("store"));
    let mut cluster = start(
        &store,
        &[&SMALL[..], &["--split-keys", "user/00700"]].concat(),
    );
    wait_restorable(&store, instant());
    fill(&cluster, "user/", 1500, "old");
    cluster.json(&["put", "user/ttl", "old", "--ttl", "1h"]);
    cluster.json(&["put", "other", "old"]);
    let before = contents(&cluster);
    let dry_run = cluster.json(&["del", "--prefix", "user/", "--dry-run"]);
    assert_eq!(
        (&dry_run["keys"], contents(&cluster).len()),
        (&json!(1501), 1502)
    );

    // The record needs no master, and reaches the events when they return.
    cluster.kill_master(1);
    assert_eq!(cluster.json(&["del", "--prefix", "user/"])["deleted"], 1501);
    cluster.wait_logged(1, "deleted 1501 keys");
    cluster.restart_master(1);
    cluster.wait_control_plane();
    let events = || cluster.run(&["events", "--output", "json"]).lines();
    let deleted = event(events, "delete-range", "prefix user/");
    assert!(
        deleted["cause"].to_string().contains("deleted 1501 keys"),
        "{deleted}"
    );
    let at = deleted["at"].as_str().expect("a time");
    wait_restorable(&store, instant());
    let listed = &backup(None, &store, "list", &[]).ended(0).json()["operations"][0];
    assert_eq!(
        (&listed["at"], &listed["keys"]),
        (&deleted["at"], &json!(1501))
    );
    assert_eq!(
        backup(None, &store, "restore", &["--to", at, "--dry-run"])
            .ended(0)
            .json()["keys"],
        1502
    );

    cluster.json(&["del", "other"]);
    cluster.json(&["put", "user/00003", "new"]);
    cluster.json(&["put", "user/00004", "old"]);
    let highest = cluster.json(&["put", "user/new", "new"])["version"].as_u64();
    let refused = backup(Some(&cluster), &store, "restore", &["--to", at])
        .ended(1)
        .error();
    assert!(refused.to_string().contains("--prefix"), "{refused}");
    let put_back = |more: &[&str]| {
        let args = [&["--to", at, "--prefix", "user/"], more].concat();
        let report = backup(Some(&cluster), &store, "restore", &args)
            .ended(0)
            .json();
        ["keys", "kept", "unchanged"].map(|field| report[field].as_u64().expect(field))
    };
    assert_eq!(put_back(&[]), [1499, 1, 1]);
    let after = contents(&cluster);
    for (key, (value, version, has_ttl)) in before.iter().filter(|(key, _)| key.contains("user/")) {
        let expected = if key.contains("00003") {
            &json!("new")
        } else {
            value
        };
        assert_eq!((&after[key].0, after[key].2), (expected, *has_ttl), "{key}");
        assert!(after[key].1 > *version, "{key}");
    }
    assert!(Some(after["\"user/ttl\""].1) > highest);
    assert!(after.contains_key("\"user/new\"") && !after.contains_key("\"other\""));
    let restored = event(events, "restore-keys", "prefix user/");
    assert!(
        restored["cause"].to_string().contains("restored 1499 keys"),
        "{restored}"
    );
    assert_eq!(put_back(&["--overwrite"]), [1, 0, 1500]);
    assert_eq!(cluster.json(&["get", "user/00003"])["value"], "old");
    backup(Some(&cluster), &store, "restore", &["--prefix", ""]).ended(2);

    // An export of that time needs no cluster, and another cluster's versions stay above it.
    let file = scratch.path().join("then.jsonl").display().to_string();
    assert_eq!(
        backup(None, &store, "restore", &["--to", at, "--to-file", &file])
            .ended(0)
            .json()["keys"],
        1502
    );
    let other = Cluster::start(&SMALL[..4]);
    other.json(&["import", &file]);
    let values = |cluster: &Cluster| {
        Vec::from_iter(
            contents(cluster)
                .into_iter()
                .map(|(key, row)| (key, row.0, row.2)),
        )
    };
    assert_eq!(
        values(&other),
        Vec::from_iter(before.into_iter().map(|(key, row)| (key, row.0, row.2)))
    );
    // Its versions are not those of the backup, so it is no interrupted restore.
    backup(
        Some(&other),
        &store,
        "restore",
        &["--to", at, "--resume", "--keys-only"],
    )
    .ended(6);
    other.json(&["del", "other"]);
    backup(Some(&other), &store, "restore", &["--to", at, "--all"]).ended(0);
    assert!(other.json(&["get", "other"])["version"].as_u64() > Some(1_000_000_000_000));
}

#[test]
fn no_restore_or_import_gives_a_lock_back_to_its_former_holder() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(&scratch.path().join("store"));
    let cluster = start(&store, &SMALL);
    wait_restorable(&store, instant());
    let log = scratch.path().join("holder.log");
    let holder = Daemon::start(&mut cluster.command(&["elect", "app/leader", "A"]), log);
    wait_until("A leads", || {
        cluster.run(&["elect", "app/leader", "--show"]).status == 0
    });
    cluster.json(&["put", "app/data", "1"]);
    cluster.json(&["put", "resp/0/job", "A", "--ttl", "5m"]);
    cluster.json(&["put", "resp/0/session", "1", "--ttl", "1h"]);
    let file = scratch.path().join("export.jsonl").display().to_string();
    cluster.json(&["export", &file]);
    let at = instant();
    wait_restorable(&store, at);
    drop(holder);

    let at = at.to_string();
    let restore = |flags: &[&str]| {
        let args = [&["--to", &at], flags].concat();
        backup(Some(&cluster), &store, "restore", &args)
    };
    let preview = restore(&["--all", "--dry-run"]).ended(0).json();
    assert_eq!(preview["skipped"], json!({"lock": 1, "redis_lock": 1}));
    assert_eq!(preview["keys"], 4);
    let ways: [&dyn Fn() -> Finished; 4] = [
        &|| restore(&["--all"]),
        &|| restore(&["--all", "--overwrite"]),
        &|| restore(&[]),
        &|| cluster.run(&["import", &file, "--skip-short-ttls", "--output", "json"]),
    ];
    for bring_back in ways {
        cluster.json(&["del", "--all"]);
        let result = bring_back().ended(0).json();
        assert_eq!(result["skipped"], json!({"lock": 1, "redis_lock": 1}));
        let keys = Vec::from_iter(contents(&cluster).into_keys());
        assert_eq!(keys, ["\"app/data\"", "\"resp/0/session\""]);
    }

    // Nobody has lost a lock in a new cluster, so a migration is complete.
    let other = Cluster::start(&SMALL[..4]);
    assert_eq!(other.json(&["import", &file])["rows"], 4);
    // A short TTL alone keeps no row out of a cluster that has keys.
    other.json(&["del", "resp/0/job"]);
    assert_eq!(
        other.json(&["import", &file])["skipped"],
        json!({"lock": 1})
    );
    assert_eq!(other.json(&["get", "resp/0/job"])["value"], "A");
}

#[test]
fn a_restore_with_the_wrong_flags_says_so_and_takes_no_version_back() {
    let scratch = tempfile::tempdir().expect("a directory");
    let path = scratch.path().join("store");
    let store = directory(&path);
    let cluster = start(&store, &[&SMALL[..], &["--split-keys", "b"]].concat());
    wait_restorable(&store, instant());
    cluster.json(&["put", "a", "old"]);
    cluster.json(&["put", "b", "old"]);
    let before = instant().to_string();
    let newer = cluster.json(&["put", "a", "new"])["version"].as_u64();
    cluster.json(&["del", "--prefix", "a"]);
    wait_restorable(&store, instant());

    let too_late = backup(Some(&cluster), &store, "restore", &["--prefix", "a"]);
    let error = too_late.ended(3).stderr;
    assert!(error.contains("prefix a (--to "), "{error}");
    // A failed restore leaves an existing file alone.
    let file = scratch.path().join("kept.jsonl");
    std::fs::write(&file, "mine").expect("written");
    let flags = ["--prefix", "a", "--to-file", file.to_str().expect("UTF-8")];
    backup(None, &store, "restore", &flags).ended(3);
    assert_eq!(std::fs::read_to_string(&file).expect("read"), "mine");
    let rehearsal = backup(Some(&cluster), &store, "restore", &["--dry-run"]).ended(0);
    let warnings = rehearsal.json()["warnings"].to_string();
    assert!(warnings.contains("would refuse"), "{warnings}");
    backup(
        Some(&cluster),
        &store,
        "restore",
        &["--to", &before, "--resume"],
    )
    .ended(0);
    assert!(cluster.json(&["get", "a"])["version"].as_u64() > newer);

    // An export that lacks a shard is reported at its import.
    drop(cluster);
    let cluster_directory = std::fs::read_dir(&path)
        .expect("the store")
        .flatten()
        .next();
    let copies = cluster_directory
        .expect("a backup")
        .path()
        .join("shard-2/copies");
    std::fs::remove_dir_all(copies).expect("the manifests");
    let mut export = catena();
    export.args(["backup", "restore", "--partial", "--to-file", "-"]);
    export
        .arg(&path)
        .env("TMPDIR", scratch.path().join("missing"));
    let export = finish(&mut export, b"").ended(0);
    let mut import = catena();
    import.args(["import", "-", "--dry-run", "--output=json"]);
    let refused = finish(&mut import, &export.stdout).ended(1);
    assert!(refused.stderr.contains("may lack keys"));
    let accepted = finish(import.arg("--partial"), &export.stdout).ended(0);
    assert_eq!(accepted.json()["complete"], false);
}

#[test]
fn without_a_time_a_restore_gets_the_latest_moment_of_all_shards() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(scratch.path());
    let flags = ["--nodes", "2", "--replicas", "1", "--split-keys", "resp/1/"];
    let mut cluster = start(&store, &[&flags[..], &SMALL[..2], &SMALL[4..]].concat());
    cluster.json(&["put", "resp/0/a", "1"]);
    cluster.json(&["put", "resp/1/z", "1"]);
    wait_restorable(&store, instant());
    // The first shard's backup ends here, and may lack writes that preceded the next one.
    let [first, second] = [1, 2].map(|shard| {
        let chain = cluster.json(&["chain", "show", &shard.to_string()]);
        chain["members"][0]["node"].as_u64().expect("a member")
    });
    cluster.kill(first);
    cluster.json(&["put", "resp/1/z", "2"]);
    cluster.stop_node(second);

    let restore = |flags: &[&str]| {
        let file = scratch.path().join("rows").display().to_string();
        let flags = [flags, &["--to-file", &file]].concat();
        let report = backup(None, &store, "restore", &flags).ended(0).json();
        let rows = std::fs::read_to_string(&file).expect("an export");
        let has_later = rows.contains(r#""value":"2""#);
        json!([
            report["keys"],
            has_later,
            report["complete"],
            report["per_shard_until"].is_string()
        ])
    };
    assert_eq!(restore(&[]), json!([2, false, true, true]));
    assert_eq!(restore(&["--per-shard"]), json!([2, true, false, false]));
    assert_eq!(
        restore(&["--redis-db", "1", "--prefix", "z"]),
        json!([1, true, true, false])
    );
}

#[test]
fn a_range_delete_asks_at_a_terminal() {
    if Command::new("script").arg("--version").output().is_err() {
        return require::skip("script", "util-linux's `script` provides the terminal");
    }
    let cluster = Cluster::start(&SMALL[..4]);
    let at_terminal = |flags: &str, answer: &str| {
        let program = catena().get_program().display().to_string();
        let line = format!(
            "'{program}' del {flags} --endpoints {}",
            cluster.endpoints()
        );
        let mut script = Command::new("script");
        finish(
            script.args(["--quiet", "--return", "--command", &line, "/dev/null"]),
            answer.as_bytes(),
        )
    };
    fill(&cluster, "a", 3, "v");
    fill(&cluster, "b", 2, "v");
    let refused = at_terminal("--all", "no\n").ended(1).text();
    assert!(refused.contains("deletes 5 keys (all keys)"), "{refused}");
    assert_eq!(contents(&cluster).len(), 5);
    at_terminal("--prefix a", "yes\n").ended(0);
    assert_eq!(contents(&cluster).len(), 2);
    at_terminal("--all --yes", "").ended(0);
    assert_eq!(contents(&cluster).len(), 0);
}

#[test]
fn the_calls_of_one_delete_range_over_grpc_are_one_event() {
    let cluster = Cluster::start(&SMALL[..4]);
    fill(&cluster, "k", 10_001, "v");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let endpoint = tonic::transport::Endpoint::new(format!("http://{}", cluster.node(1).addr));
        let mut kv = KvClient::new(endpoint.expect("an address").connect_lazy());
        let mut next = Some("k".into());
        while let Some(start_key) = next {
            let request = wire::DeleteRangeRequest {
                start_key,
                end_key: Some("l".into()),
                ..Default::default()
            };
            let mut request = tonic::Request::new(request);
            request.set_timeout(std::time::Duration::from_secs(60));
            next = kv
                .delete_range(request)
                .await
                .expect("a response")
                .into_inner()
                .next_key;
        }
    });
    let deleted = event(
        || cluster.run(&["events", "--output", "json"]).lines(),
        "delete-range",
        "prefix k",
    );
    assert!(
        deleted["cause"].to_string().contains("deleted 10001 keys"),
        "{deleted}"
    );
}

#[test]
#[ignore = "slow"]
fn a_restore_carries_the_split_policy_and_gives_back_no_revoked_right() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(&scratch.path().join("store"));
    let old = start(&store, &[&["--secure"], &SMALL[..4], &OFTEN[..2]].concat());
    let run = |cluster: &Cluster, line: &str| {
        let args: Vec<_> = line.split(' ').chain(["--output", "json"]).collect();
        cluster.run_as_printed(false, &args).ended(0)
    };
    run(&old, "role add tenant --read-write a/ --read-write b/");
    let token = |name: &str, role: &str| {
        let added = run(&old, &format!("user add {name} --role {role}")).json();
        harness::write(
            scratch.path(),
            name,
            added["token"].as_str().expect("a token"),
        )
    };
    let (alice, mallory) = (token("alice", "tenant"), token("mallory", "admin"));
    let status_of = |cluster: &Cluster, token: &str, line: &str| {
        let args: Vec<_> = line.split(' ').chain(["--token-file", token]).collect();
        cluster.run_as_printed(true, &args).status
    };
    run(&old, "chain keep-together add tenant/*/");
    run(&old, "scaling enable --shard-size-max 1GiB");
    run(&old, "controller pause scaling");
    run(&old, "put b/secret 1");
    wait_restorable(&store, instant());
    wait_restorable(&store, instant());
    assert_eq!(status_of(&old, &alice, "del --prefix b/"), 0);
    let deleted = event(|| run(&old, "events").lines(), "delete-range", "prefix b/");
    assert_eq!(deleted["actor"], "user/alice");
    run(&old, "role revoke tenant --read b/ --write b/");
    run(&old, "user revoke mallory admin");
    wait_restorable(&store, instant());

    let restore = format!(
        "backup restore {} --to {}",
        store.address,
        deleted["at"].as_str().expect("a time")
    );
    let new = Cluster::start(&[&["--secure"], &SMALL[..4]].concat());
    for cluster in [&new, &old] {
        let report = run(cluster, &restore).json();
        let warnings = report["warnings"].to_string();
        assert!(
            warnings.contains("role admin of user mallory") && warnings.contains("role tenant"),
            "{report}"
        );
        assert_eq!(report["keys"], 1);
        assert_eq!(status_of(cluster, &alice, "put a/1 v"), 0);
        assert_eq!(status_of(cluster, &alice, "get b/secret"), 7);
        assert_eq!(status_of(cluster, &mallory, "user list"), 7);
    }
    for line in ["chain keep-together list", "scaling status"] {
        assert_eq!(run(&new, line).text(), run(&old, line).text());
    }

    // The new cluster's own revocations survive a second restore from the old one.
    let restored = event(|| run(&new, "events").lines(), "restore-keys", "all keys");
    assert!(
        restored["actor"].to_string().contains("admin/"),
        "{restored}"
    );
    run(&new, "user remove alice");
    run(&new, "del --all");
    assert!(
        run(&new, &restore).json()["warnings"]
            .to_string()
            .contains("user alice is left as it is")
    );
    assert_eq!(status_of(&new, &alice, "put a/1 v"), 7);
}
