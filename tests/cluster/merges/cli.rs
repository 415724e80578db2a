//! `catena chain merge`, and masters restored from before a merge.

use catena_testkit::wait_until;
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::contents::Contents;

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns the ID and the first key of each shard.
pub(super) fn shards(cluster: &Cluster) -> Value {
    let chains = cluster.run(&words("chain list --output json")).lines();
    let shards = chains
        .iter()
        .map(|chain| json!([chain["shard"], chain["start"]]));
    shards.collect()
}

/// Repeats a command until it succeeds.
#[track_caller]
pub(super) fn retry(cluster: &Cluster, line: &str) {
    wait_until(line, || cluster.run(&words(line)).status == 0);
}

#[track_caller]
fn assert_fails(cluster: &Cluster, line: &str, status: i32, reason: &str) {
    let failed = cluster.run(&words(line)).ended(status);
    assert!(failed.stderr.contains(reason), "{failed:?}");
}

#[test]
#[ignore = "slow"]
fn shards_are_aligned_and_merged_and_stay_so_after_a_restore_of_the_masters() {
    let mut cluster = Cluster::start(&["--masters", "1"]);
    cluster.wait_healthy();
    let contents = ["a/", "n/", "u/"].map(|prefix| Contents::write(&cluster, prefix, 10));
    assert_fails(&cluster, "chain merge 1", 1, "is the only one");
    assert_fails(&cluster, "chain merge 1 7", 3, "no shard 7");
    retry(&cluster, "chain split 1 --at m");
    retry(&cluster, "chain split 2 --at t");
    assert_fails(&cluster, "chain merge 1 3", 1, "not neighbors");
    assert_fails(&cluster, "chain merge 1 --cancel", 1, "no merge to cancel");
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let backup = scratch.path().join("masters.json").display().to_string();
    cluster.run(&["backup", "create", &backup]).ended(0);

    // The last shard merges with its left neighbor.
    let plan = cluster.json(&words("chain merge 3 --dry-run"));
    assert_eq!((&plan["shard"], &plan["key"]), (&json!(2), &json!("t")));
    assert_eq!(plan["moving_shard"], Value::Null);
    let merged = cluster.run(&words("chain merge 3")).ended(0).text();
    assert!(
        merged.starts_with("shard 3 was merged into shard 2"),
        "{merged}"
    );
    assert!(merged.contains("[m, end)"), "{merged}");
    for line in [
        "chain show 3",
        "chain merge 3",
        "chain split 3",
        "why chain/3",
    ] {
        assert_fails(&cluster, line, 3, "shard 3 was merged into shard 2");
    }

    // With another order, a chain must move, which a paused controller does not do.
    let [head, middle, tail] = ["head", "middle", "tail"].map(|role| cluster.with_role(2, role));
    retry(&cluster, &format!("chain reorder 2 {middle} {tail} {head}"));
    cluster.run(&words("controller pause placement")).ended(0);
    assert_fails(
        &cluster,
        "chain merge 1 --wait-timeout 100ms",
        6,
        "is paused",
    );
    assert_fails(&cluster, "chain split 2 --at t", 1, "being merged");
    let why = cluster.run(&words("why chain/1")).text();
    assert!(why.contains("chain merge 1 --cancel"), "{why}");
    wait_until("both shards show the merge", || {
        let list = cluster.run(&words("chain list")).text();
        list.matches("is being merged").count() == 2
    });
    let canceled = cluster.json(&words("chain merge 2 --cancel"));
    assert_eq!(canceled["in_force"], true);
    cluster.run(&words("controller resume placement")).ended(0);
    let merged = cluster.json(&words("chain merge 2 1"));
    assert_eq!(
        (&merged["shard"], &merged["in_force"]),
        (&json!(1), &json!(true))
    );
    assert_eq!(shards(&cluster), json!([[1, ""]]));

    // The backup has three shards.
    cluster.kill_master(1);
    cluster.wipe_master(1);
    cluster.restart_master_with(1, &["--restore", &backup]);
    retry(&cluster, "chain split 1 --at m");
    assert_eq!(shards(&cluster), json!([[1, ""], [1004, "m"]]));
    assert_fails(&cluster, "chain show 3", 3, "merged into shard 1004");
    contents.iter().for_each(|rows| rows.check(&cluster));
}
