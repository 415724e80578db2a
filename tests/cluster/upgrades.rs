//! Nodes that are asked to stop leave their chains first; two releases work side by side; nodes move.

use std::process::Command;

use catena_proto::level::Level;
use serde_json::Value;

use crate::harness::contents::Contents;
use crate::harness::load::Load;
use crate::harness::{Cluster, catena, finish, release_before, wait_until};

/// Acknowledgements of every writer before and after each step.
const SOME: u64 = 30;
/// The variable by which a build for tests speaks like an older release.
const LEVEL: &str = "CATENA_TESTING_LEVEL";
/// The error of catena 0.2 on a directory whose state has been migrated.
const FORMAT_REFUSAL: &str = "identity.json has format 2, this build reads 1";

fn level(cluster: &Cluster) -> Level {
    let status = cluster.status().unwrap_or(Value::Null);
    serde_json::from_value(status["level"].clone()).unwrap_or_default()
}

fn wait_level(cluster: &Cluster, wanted: Level) {
    wait_until(&format!("the cluster is at level {wanted}"), || {
        level(cluster) == wanted
    });
}

/// Events of one kind, as (who wanted it, why).
fn events(cluster: &Cluster, action: &str) -> Vec<(String, String)> {
    let words = ["events", "--limit", "1000", "--output", "json"];
    let lines = cluster.run(&words).ended(0).lines();
    let of_kind = lines.iter().filter(|event| event["action"] == action);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    of_kind
        .map(|event| (text(&event["controller"]), text(&event["cause"])))
        .collect()
}

#[test]
fn a_rolling_restart_is_planned_from_end_to_end_and_every_write_is_answered() {
    let mut cluster = Cluster::start_with_masters(&["--shards", "2"]);
    cluster.wait_healthy();
    wait_level(&cluster, Level::NEWEST);
    let load = Load::start_patient(&cluster.ready().endpoints);
    load.wait_progress(SOME);
    let nodes = cluster.node_ids();
    for id in &nodes {
        cluster.leave(*id);
        load.wait_progress(SOME);
        cluster.restart(*id);
        cluster.wait_healthy();
    }
    load.wait_progress(SOME);
    load.finish_without_unknown();

    // Nobody was missed: each node asked, was taken out of both chains, and came back.
    let removals = events(&cluster, "remove-member");
    for id in &nodes {
        let asked = format!("node {id} is shutting down");
        let own = removals.iter().filter(|(_, why)| why.starts_with(&asked));
        assert_eq!(own.count(), 2, "{removals:#?}");
    }
    let excluded = removals.iter().filter(|(by, _)| by == "membership");
    assert_eq!(excluded.count(), 0, "{removals:#?}");
}

#[test]
fn without_masters_a_node_that_is_asked_to_stop_loses_nothing_either() {
    let mut cluster = Cluster::start(&[]);
    cluster.wait_healthy();
    let load = Load::start_patient(&cluster.ready().endpoints);
    for role in ["head", "tail"] {
        load.wait_progress(SOME);
        let id = cluster.with_role(1, role);
        cluster.leave(id);
        cluster.restart(id);
        cluster.wait_healthy();
    }
    load.wait_progress(SOME);
    load.finish_without_unknown();
}

/// Upgrades a cluster at level `from` under load, process by process: masters first, then nodes.
/// The level rises with the last one.
fn upgrade(cluster: &mut Cluster, from: Level) {
    cluster.wait_healthy();
    wait_level(cluster, from);
    let contents = Contents::write(cluster, "before/", 50);
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(SOME);
    let masters: Vec<u64> = cluster.ready().masters.iter().map(|m| m.id).collect();
    for id in masters {
        cluster.kill_master(id);
        cluster.upgrade_master(id);
        cluster.wait_control_plane();
        load.wait_progress(SOME);
    }
    for id in cluster.node_ids() {
        assert_eq!(level(cluster), from, "node {id} is not upgraded yet");
        cluster.leave(id);
        cluster.upgrade(id);
        cluster.wait_healthy();
        load.wait_progress(SOME);
        assert!(!cluster.log(id).contains("quarantined"), "node {id}");
    }
    wait_level(cluster, Level::NEWEST);
    load.wait_progress(SOME);
    assert!(load.finish() > 0);
    contents.check(cluster);
}

/// Starts an older program in place of node 3, and waits until it or its peers refuse with `words`.
fn assert_refused(cluster: &mut Cluster, mut older: Command, words: &str) {
    cluster.leave(3);
    let mut child = older.spawn().expect("it starts");
    wait_until(&format!("a log says {words:?}"), || {
        let evidence = cluster.evidence().replace("up to level", "up to");
        evidence.contains(words)
    });
    child.kill().expect("it can be ended");
    child.wait().expect("it can be waited for");
    cluster.restart(3);
    cluster.wait_healthy();
}

/// This binary, limited to an older level: CI has no time to build the release itself.
fn upgrade_from_own_binary_at(from: Level) {
    let mut program = catena();
    program.env(LEVEL, from.to_string());
    let mut cluster = Cluster::start_by(program, &[]);
    upgrade(&mut cluster, from);
    let mut older = cluster.restart_command(3);
    older.env(LEVEL, from.to_string());
    assert_refused(&mut cluster, older, &format!("speaks up to {from}"));
}

#[test]
fn a_cluster_is_upgraded_under_load_and_rises_when_the_last_process_is_new() {
    upgrade_from_own_binary_at(Level::RELEASE_0_2);
}

#[test]
fn a_cluster_at_the_oldest_level_rises_to_the_newest() {
    upgrade_from_own_binary_at(Level::OLDEST);
}

/// `.ci/run upgrade` builds the release and runs the tests that need it.
#[test]
fn the_release_before_is_upgraded_to_this_one_under_load() {
    let Some(older) = release_before::binary() else {
        return;
    };
    for engine in ["fjall", "sled"] {
        let mut cluster = Cluster::start_by(Command::new(&older), &["--engine", engine]);
        upgrade(&mut cluster, Level::RELEASE_0_2);
        let is_migrated = |id| cluster.log(id).contains("the state is migrated");
        assert_eq!([1, 2, 3].map(is_migrated), [true; 3], "{engine}");
        for words in [&["status"][..], &["events"], &["get", "before/000001"]] {
            let mut old_cli = Command::new(&older);
            old_cli
                .args(words)
                .args(["--endpoints", &cluster.endpoints()]);
            finish(&mut old_cli, b"").ended(0);
        }
        let old_node = cluster.command_of(&older, 3);
        assert_refused(&mut cluster, old_node, FORMAT_REFUSAL);
    }
}

/// The rollback of `docs/OPERATIONS.md`.
#[test]
fn the_release_before_can_return_until_the_level_rises() {
    let Some(older) = release_before::binary() else {
        return;
    };
    for engine in ["fjall", "sled"] {
        let mut cluster = Cluster::start_by(Command::new(&older), &["--engine", engine]);
        cluster.wait_healthy();
        wait_level(&cluster, Level::RELEASE_0_2);
        cluster.run(&["controller", "pause", "rollout"]).ended(0);
        let before = Contents::write(&cluster, "before/", 50);
        for id in 1..=3 {
            cluster.kill_master(id);
            cluster.upgrade_master(id);
            cluster.wait_control_plane();
            cluster.leave(id);
            cluster.upgrade(id);
            cluster.wait_healthy();
        }
        let during = Contents::write(&cluster, "during/", 50);
        for id in 1..=3 {
            cluster.leave(id);
            cluster.restart_as(&older, id);
            assert_eq!(cluster.wait_ended(id), Some(3));
            assert!(cluster.log(id).contains(FORMAT_REFUSAL));
            let dir = &cluster.node(id).dir;
            let old_state = dir.join("state").join(engine);
            assert!(!old_state.exists(), "an empty state was made");
            std::fs::remove_dir_all(dir).expect("the node's directory");
            cluster.restart(id);
            cluster.wait_healthy();
        }
        for id in 1..=3 {
            cluster.kill_master(id);
            cluster.restart_master_as(&older, id);
            cluster.wait_control_plane();
        }
        assert_eq!(level(&cluster), Level::RELEASE_0_2);
        before.check(&cluster);
        during.check(&cluster);
    }
}

#[test]
fn a_node_that_moves_while_every_master_is_dead_is_found_by_its_fellows_and_by_clients() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let load = Load::start_patient(&cluster.ready().endpoints);
    load.wait_progress(SOME);
    for id in 1..=3 {
        cluster.kill_master(id);
    }
    // Writes go through the head, so that clients have to find it as well.
    let id = cluster.with_role(1, "head");
    let (addr, http) = (cluster.node(id).addr.clone(), cluster.node(id).http.clone());
    let moved = |addr: &str| addr.replace("127.0.0.1", "127.0.0.9");
    cluster.leave(id);
    cluster.restart_changed(
        id,
        &[
            ("--listen", &moved(&addr)),
            ("--advertise", &moved(&addr)),
            ("--http", &moved(&http)),
        ],
    );
    load.wait_progress(SOME);
    let told = |cluster: &Cluster| {
        let status = cluster.status().unwrap_or(Value::Null);
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let node = nodes.iter().find(|node| node["id"] == id).cloned();
        node.map_or(Value::Null, |node| node["addr"].clone())
    };
    wait_until("everybody knows the new address", || {
        told(&cluster) == moved(&addr)
    });
    // A fellow that starts again remembers it, and a client that knows only that fellow finds its way.
    let fellow = cluster.with_role(1, "tail");
    cluster.leave(fellow);
    cluster.restart(fellow);
    cluster.wait_healthy();
    load.wait_progress(SOME);
    let endpoint = cluster.node(fellow).addr.clone();
    let words = ["put", "after", "the move", "--endpoints", &endpoint];
    cluster.run(&words).ended(0);
    load.finish_without_unknown();
}
