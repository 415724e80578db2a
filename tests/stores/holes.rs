//! A backup has no holes, or reports where it has one.

use std::sync::Arc;

use axum::http::Method;
use catena_testkit::wait_until;
use parking_lot::Mutex;

use super::backups::{
    backup, backup_status, contents, directory, fill, instant, start, wait_restorable,
};
use super::s3::S3Server;
use crate::harness::Cluster;
use crate::harness::load::Load;

fn has_alarm(cluster: &Cluster, name: &str, fragment: &str) -> bool {
    let status = cluster.status().unwrap_or_default();
    let mut alarms = status["alarms"].as_array().into_iter().flatten();
    alarms.any(|alarm| alarm["name"] == name && alarm["detail"].to_string().contains(fragment))
}

#[test]
#[ignore = "slow"]
fn drains_a_split_and_a_restart_leave_one_restorable_span_and_need_no_new_copy() {
    let scratch = tempfile::tempdir().expect("a directory");
    let store = directory(scratch.path());
    // With one replica, the old tail leaves the chain and the new one has no earlier log.
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "2",
        "--replicas",
        "1",
        "--backup-interval",
        "3s",
    ];
    let mut cluster = start(&store, &flags);
    cluster.json(&["controller", "pause", "placement"]);
    wait_restorable(&store, instant());
    let load = Load::start(&cluster.ready().endpoints);
    let mut times = Vec::new();
    for round in 0..3 {
        load.wait_progress(20);
        times.push(instant());
        let node = cluster.with_role(1, "solo");
        if round == 1 {
            cluster.json(&["chain", "split", "1", "--at", "load/l"]);
        }
        cluster.json(&["controller", "resume", "placement"]);
        cluster.json(&["node", "drain", &node.to_string(), "--yes"]);
        cluster.json(&["controller", "pause", "placement"]);
        times.push(instant());
        if round == 2 {
            cluster.stop_node(node);
            cluster.restart(node);
        }
        cluster.json(&["node", "undrain", &node.to_string(), "--no-wait"]);
    }
    load.stop();
    wait_restorable(&store, instant());
    let listed = backup(None, &store, "list", &[]).ended(0).json();
    assert_eq!(
        listed["restorable"].as_array().map(Vec::len),
        Some(1),
        "{listed}"
    );
    assert_eq!(
        listed["shards"][0]["copies"].as_array().map(Vec::len),
        Some(1),
        "{listed}"
    );
    for at_ms in times {
        backup(
            None,
            &store,
            "restore",
            &["--dry-run", "--to", &at_ms.to_string()],
        )
        .ended(0);
    }
    backup(None, &store, "verify", &[]).ended(0);
}

#[test]
#[ignore = "slow"]
fn status_shows_a_lost_copy_a_lost_directory_and_a_tail_without_a_store() {
    let scratch = tempfile::tempdir().expect("a directory");
    let root = scratch.path().join("store");
    let store = directory(&root);
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "2",
        "--backup-interval",
        "200ms",
        "--backup-max-age",
        "2s",
    ];
    let mut cluster = start(&store, &flags);
    fill(&cluster, "k", 10, "v");
    wait_until("the backup is current", || {
        backup_status(&cluster)["state"] == "current"
    });
    assert!(
        cluster
            .run(&["status"])
            .text()
            .contains("restorable up to 20")
    );

    let shard = root.join(&cluster.ready().cluster_id).join("shard-1");
    std::fs::remove_dir_all(shard.join("rows")).expect("the copy");
    wait_until("the loss is noticed", || {
        has_alarm(&cluster, "BACKUP_GAP", "rows/")
    });
    wait_until("a new copy has every key", || {
        let dry_run = backup(None, &store, "restore", &["--dry-run"]);
        dry_run.status == 0 && dry_run.json()["keys"] == 10
    });

    let aside = scratch.path().join("aside");
    std::fs::rename(&root, &aside).expect("a move");
    let lost_ms = instant();
    cluster.kill_master(1);
    let tail = cluster.with_role(1, "tail");
    cluster.kill(tail);
    cluster.restart(tail);
    wait_until("the backup is stale", || {
        has_alarm(&cluster, "BACKUP_STALE", "mount it again")
    });
    // The head may raise that alarm before the tail has started.
    let mut known = None;
    wait_until("the tail reports its shard", || {
        known = cluster.node_status(tail).and_then(|status| status.backup);
        known.as_ref().is_some_and(|known| !known.shards.is_empty())
    });
    let known = known.expect("a status");
    assert!(known.shards[0].restorable_until_ms <= lost_ms, "{known:?}");
    assert!(!root.exists());
    std::fs::rename(&aside, &root).expect("a move");
    wait_until("the backup is current", || {
        backup_status(&cluster)["state"] == "current"
    });

    cluster.kill(tail);
    let command = &cluster.node(tail).cmd;
    let flags = command.iter().enumerate().filter(|(at, word)| {
        !word.starts_with("--backup-") && !command[at.saturating_sub(1)].starts_with("--backup-")
    });
    let mut without_store = crate::harness::catena();
    without_store.args(flags.skip(1).map(|(_, word)| word));
    let _node =
        crate::harness::daemon::Daemon::start(&mut without_store, scratch.path().join("log"));
    wait_until("the status names the tail", || {
        let status = backup_status(&cluster);
        status["state"] == "incomplete" && status["why"].to_string().contains("has no backup_store")
    });
    wait_until("the head raises the alarm", || {
        has_alarm(&cluster, "BACKUP_STALE", "its tail")
    });
}

#[test]
fn status_says_that_there_is_no_backup() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    assert_eq!(backup_status(&cluster)["state"], "none");
    assert!(cluster.run(&["status"]).text().contains("backup: none"));
}

#[test]
#[ignore = "slow"]
fn the_requests_of_an_idle_node_do_not_depend_on_its_shards_or_ttls() {
    let server = S3Server::start();
    let store = server.location();
    let flags = [
        "--masters",
        "1",
        "--nodes",
        "1",
        "--split-keys",
        "b,c,d,e,f,g,h",
        "--backup-interval",
        "500ms",
    ];
    let cluster = start(&store, &flags);
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        cluster.json(&["put", key, "v", "--ttl", "1h"]);
    }
    let expected = contents(&cluster);
    wait_restorable(&store, instant());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    server.set_script(move |method, uri| {
        seen.lock().push((method.clone(), uri.to_owned()));
        None
    });
    let is_round =
        |(method, uri): &&(Method, String)| method == Method::PUT && uri.contains("/nodes/");
    const ROUNDS: usize = 8;
    wait_until("some rounds have passed", || {
        requests.lock().iter().filter(is_round).count() >= ROUNDS
    });
    let requests = std::mem::take(&mut *requests.lock());
    let rounds = requests.iter().filter(is_round).count();
    assert_eq!(
        requests
            .iter()
            .filter(|(method, _)| method == Method::PUT)
            .count(),
        rounds,
        "{requests:?}"
    );
    // Two for the checkpoint, one for the fence, and four for an audit in every other round.
    assert!(requests.len() <= 5 * rounds + 7, "{requests:?}");
    let exported = backup(None, &store, "restore", &["--to-file", "-"])
        .ended(0)
        .lines();
    let ttls: Vec<_> = exported
        .iter()
        .filter_map(|row| row["ttl_ms"].as_u64())
        .collect();
    assert_eq!(ttls.len(), expected.len());
    assert!(ttls.iter().all(|ttl_ms| *ttl_ms < 3_599_000), "{ttls:?}");
}
