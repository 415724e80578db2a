//! A corrupt, outdated or missing snapshot store does not affect a running cluster, and a node
//! without a config boots from a valid one.

use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::{ClusterId, ConfigVersion, Generation};
use catena_proto::snapshot;
use serde_json::Value;

use crate::cluster::control::masters::{PROGRESS_WRITES, wait_in_sync, wait_until_or_dump};
use crate::harness::Cluster;
use crate::harness::load::Load;

#[test]
#[ignore = "slow"]
fn a_corrupt_snapshot_store_is_ignored_and_a_node_boots_from_a_valid_one() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "3"]);
    wait_in_sync(&cluster, 1, 3);
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(PROGRESS_WRITES);
    let store = cluster
        .ready()
        .snapshot_store
        .trim_start_matches("file://")
        .to_owned();
    let store = std::path::Path::new(&store);
    let objects = || {
        let found = std::fs::read_dir(store).into_iter().flatten().flatten();
        let mut names: Vec<_> = found.map(|e| e.path()).filter(|p| p.is_file()).collect();
        names.sort();
        names
    };
    let older: Vec<(std::path::PathBuf, Vec<u8>)> = objects()
        .into_iter()
        .filter_map(|path| std::fs::read(&path).ok().map(|bytes| (path, bytes)))
        .collect();
    // Corrupt every object, add a corrupt one with the newest name, and add a valid one of another
    // cluster that is newer than ours.
    for object in objects() {
        std::fs::write(object, b"garbage").expect("written");
    }
    let name = format!("snapshot-{:020}-{:020}", 9, 9);
    std::fs::write(store.join(name), b"garbage").expect("written");
    let mut foreign = ClusterConfig::empty(ClusterId::new(1));
    foreign.position = ConfigPosition {
        generation: Generation::new(8),
        version: ConfigVersion::new(8),
    };
    let name = snapshot::name(foreign.position);
    std::fs::write(store.join(name), snapshot::encode(&foreign)).expect("written");
    let id = cluster.with_role(1, "middle");
    cluster.kill(id);
    cluster.restart(id);
    wait_in_sync(&cluster, 1, 3);
    load.wait_progress(PROGRESS_WRITES);
    // Restore older objects: the config version must not go backward.
    let version = cluster.status().map(|s| s["config_version"].clone());
    for object in objects() {
        std::fs::remove_file(object).expect("removed");
    }
    for (path, bytes) in older {
        std::fs::write(path, bytes).expect("written");
    }
    let id = cluster.with_role(1, "head");
    cluster.kill(id);
    cluster.restart(id);
    wait_in_sync(&cluster, 1, 3);
    load.wait_progress(PROGRESS_WRITES);
    let now = cluster.status().map(|s| s["config_version"].clone());
    assert!(now.as_ref().and_then(Value::as_u64) >= version.as_ref().and_then(Value::as_u64));
    // Delete the store: the leader eventually recreates it.
    std::fs::remove_dir_all(store).expect("removed");
    let is_snapshot = |path: &std::path::PathBuf| {
        std::fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"CATSNAP"))
    };
    wait_until_or_dump("the leader writes the store again", &cluster, || {
        objects().iter().any(is_snapshot)
    });
    // A node without a config boots from the store with every master dead.
    for id in [1, 2, 3] {
        cluster.kill_master(id);
    }
    let id = cluster.with_role(1, "tail");
    cluster.kill(id);
    let configs = cluster.node(id).dir.join("config");
    std::fs::remove_dir_all(&configs).expect("the node's configs");
    cluster.restart(id);
    wait_in_sync(&cluster, 1, 3);
    load.wait_progress(PROGRESS_WRITES);
    assert!(load.finish() > 0);
}
