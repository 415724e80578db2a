//! `catena chain split` and `catena chain keep-together`, and masters restored from before a split.

use catena_testkit::wait_until;
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::harness::contents::Contents;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Returns the ID and the first key of each shard.
fn shards(cluster: &Cluster) -> Value {
    let chains = cluster.run(&words("chain list --output json")).lines();
    let shards = chains
        .iter()
        .map(|chain| json!([chain["shard"], chain["start"]]));
    shards.collect()
}

#[track_caller]
fn assert_fails(cluster: &Cluster, line: &str, status: i32, reason: &str) {
    let failed = cluster.run(&words(line)).ended(status);
    assert!(failed.stderr.contains(reason), "{failed:?}");
}

#[test]
fn shards_are_split_around_kept_prefixes_and_survive_a_restore_of_the_masters() {
    let mut cluster = Cluster::start(&["--masters", "1"]);
    cluster.wait_healthy();
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let backup = scratch.path().join("masters.json").display().to_string();
    cluster.run(&["backup", "create", &backup]).ended(0);
    assert_fails(&cluster, "chain split 1", 1, "fewer than two keys");
    assert_fails(&cluster, "chain split 7", 3, "no shard 7");
    assert_fails(&cluster, "chain split 1 --at=", 1, "already starts at");
    assert_fails(&cluster, "chain split 1 --hex --at m", 2, "hex digits");

    // A boundary is visible to every user, so it is not a whole key.
    let secrets = ["a-secret", "b-secret", "c-secret"];
    for key in secrets {
        cluster.run(&["put", key, "1"]).ended(0);
    }
    wait_until("the split key is a prefix", || {
        let plan = cluster.run(&words("chain split 1 --dry-run --output json"));
        plan.status == 0 && plan.json()["key"] == "c"
    });
    for key in secrets {
        cluster.run(&["del", key]).ended(0);
    }

    let tenants = [("t/a/", 10), ("t/b/", 20), ("t/c/", 30), ("t/d/", 20)];
    let contents = tenants.map(|(prefix, keys)| Contents::write(&cluster, prefix, keys));
    let plan = || cluster.json(&words("chain split 1 --dry-run"));
    // The last writes take a moment to reach the engine.
    wait_until("the median divides the 80 keys", || {
        let median = plan()["key"].as_str().map(str::to_owned);
        median.is_some_and(|key| ("t/c/000008".."t/c/000012").contains(&key.as_str()))
    });
    let plan = plan();
    let size = |half: &str| plan[half]["bytes"].as_u64().expect("a size");
    assert!(size("parent").abs_diff(size("child")) < size("child") / 5);
    assert_eq!(shards(&cluster), json!([[1, ""]]), "it was a dry run");

    // The median moves to the nearer edge of its tenant.
    let added = cluster.json(&words("chain keep-together add t/*/"));
    assert_eq!(added["warnings"], json!([]));
    let split = cluster.json(&words("chain split 1"));
    assert_eq!(
        (&split["key"], &split["in_force"]),
        (&json!("t/b0"), &json!(true))
    );
    assert_eq!(split["warnings"], json!([]));
    assert_eq!(cluster.json(&words("get t/c/000000"))["shard"], 2);
    assert_fails(&cluster, "chain split 2 --at a", 1, "outside the range");

    // An operator may divide a group, and is warned.
    let plan = cluster.json(&words("chain split 2 --at t/d/000005 --dry-run"));
    assert!(plan["warnings"][0].to_string().contains("`t/d/`"), "{plan}");
    let split = cluster
        .run(&words("chain split 2 --at t/d/000005"))
        .ended(0);
    assert!(split.stderr.starts_with("warning: "), "{split:?}");
    assert!(split.text().contains("[t/d/000005, end)"), "{split:?}");
    assert_fails(&cluster, "chain split 3", 1, "kept together");
    let added = cluster.json(&words("chain keep-together add t/ --dry-run"));
    assert_eq!(
        added["warnings"].as_array().map(Vec::len),
        Some(2),
        "{added}"
    );
    assert_fails(
        &cluster,
        "chain keep-together add t/*",
        1,
        "whole path segment",
    );
    assert_fails(
        &cluster,
        "chain keep-together remove t/",
        3,
        "no such pattern",
    );
    let list = |cluster: &Cluster| cluster.run(&words("chain keep-together list")).text();
    assert_eq!(list(&cluster), "resp/*/\nt/*/\n");
    cluster
        .run(&words("chain keep-together remove resp/*/"))
        .ended(0);
    assert_eq!(list(&cluster), "t/*/\n");

    // The backup knows one shard. The next split gets an ID that no node can have seen.
    cluster.kill_master(1);
    cluster.wipe_master(1);
    cluster.restart_master_with(1, &["--restore", &backup]);
    wait_until("the restored masters allow a split", || {
        cluster
            .run(&words("chain split 3 --hex --at ff --dry-run"))
            .status
            == 0
    });
    let split = cluster.json(&words("chain split 3 --hex --at ff"));
    let binary = json!({"base64": "/w=="});
    assert_eq!(split["key"], binary);
    let expected = json!([[1, ""], [2, "t/b0"], [3, "t/d/000005"], [1004, binary]]);
    assert_eq!(shards(&cluster), expected);
    cluster.run(&words("chain split 1 --at t/b/")).ended(0);
    let table = cluster.run(&words("chain list")).text();
    let ids: Vec<&str> = table
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert_eq!(ids, ["SHARD", "1", "1005", "2", "3", "1004"], "by key");
    cluster.wait_healthy();
    contents.iter().for_each(|tenant| tenant.check(&cluster));
}
