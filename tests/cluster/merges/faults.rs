//! Merges under load, with dead masters and members, and a recovery on a node that has missed one.

use catena_proto::level::Level;
use catena_testkit::wait_until;
use serde_json::json;

use super::cli::{retry, shards, words};
use super::merge;
use crate::harness::Cluster;
use crate::harness::contents::Contents;
use crate::harness::load::Load;

/// Acknowledged writes to wait for, per writer, before and after each step.
const PROGRESS_WRITES: u64 = 10;
const SPLIT: &str = "chain split 1 --at load/list/5";

fn start(nodes: &str) -> Cluster {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", nodes, "--replicas", "3"]);
    cluster.wait_healthy();
    wait_until("the cluster is at the newest level", || {
        (cluster.status()).is_some_and(|status| status["level"] == json!(Level::NEWEST))
    });
    cluster
}

#[test]
#[ignore = "slow"]
fn a_merge_under_load_moves_a_member_and_survives_the_loss_of_the_head_or_the_masters() {
    let mut cluster = start("4");
    let load = Load::start_with_long_timeout(&cluster.ready().endpoints);
    retry(&cluster, SPLIT);
    let members = ["head", "middle", "tail"].map(|role| cluster.with_role(2, role));
    let mut nodes = cluster.node_ids().into_iter();
    let spare = nodes.find(|node| !members.contains(node)).unwrap();
    retry(&cluster, &format!("chain move 2 {} {spare}", members[2]));
    merge(&cluster, 1);
    load.wait_progress(PROGRESS_WRITES);

    // The head has the plan, or not yet.
    retry(&cluster, SPLIT);
    let head = cluster.with_role(1, "head");
    cluster.run(&words("chain merge 1 --no-wait")).ended(0);
    cluster.kill(head);
    load.wait_progress(PROGRESS_WRITES);
    cluster.restart(head);
    wait_until("one shard is left", || shards(&cluster) == json!([[1, ""]]));
    cluster.wait_healthy();

    retry(&cluster, SPLIT);
    let head = cluster.with_role(1, "head");
    cluster.run(&words("chain merge 1 --no-wait")).ended(0);
    wait_until("the head has the plan", || {
        let config = cluster.node_status(head).and_then(|status| status.config);
        config.is_some_and(|config| !config.merges.is_empty() || config.chains.len() == 1)
    });
    cluster.kill_master(1);
    wait_until("the nodes have merged", || {
        shards(&cluster) == json!([[1, ""]])
    });
    load.wait_progress(PROGRESS_WRITES);
    cluster.restart_master(1);
    retry(&cluster, SPLIT);
    assert_eq!(shards(&cluster), json!([[1, ""], [5, "load/list/5"]]));
    load.wait_progress(PROGRESS_WRITES);
    load.finish();
}

#[test]
#[ignore = "slow"]
fn a_recovery_on_a_node_that_missed_the_merge_brings_both_shards_back() {
    let mut cluster = start("3");
    retry(&cluster, "chain split 1 --at m");
    let contents = ["a/", "n/"].map(|prefix| Contents::write(&cluster, prefix, 10));
    let [head, middle, absent] = ["head", "middle", "tail"].map(|role| cluster.with_role(1, role));
    cluster.stop_node(absent);
    merge(&cluster, 1);
    cluster.kill(head);
    cluster.kill(middle);
    cluster.restart(absent);
    wait_until("the masters know the node's rows", || {
        let plan = cluster.run(&words(&format!("chain recover 1 {absent} --dry-run")));
        plan.text().contains("has missed a merge")
    });
    let recover = format!("chain recover 1 {absent} --yes --wait-timeout 60s");
    cluster.run(&words(&recover)).ended(0);
    assert_eq!(shards(&cluster), json!([[1, ""], [2, "m"]]));
    cluster.restart(head);
    cluster.restart(middle);
    cluster.wait_healthy();
    contents.iter().for_each(|rows| rows.check(&cluster));
    merge(&cluster, 1);
    contents.iter().for_each(|rows| rows.check(&cluster));
}

#[test]
#[ignore = "slow"]
fn a_recovery_keeps_the_rows_of_a_node_that_missed_a_merge_and_new_splits() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = start("3");
    retry(&cluster, "chain split 1 --at m");
    let contents = ["a/", "n/", "u/"].map(|prefix| Contents::write(&cluster, prefix, 10));
    let [head, middle, absent] = ["head", "middle", "tail"].map(|role| cluster.with_role(1, role));
    cluster.stop_node(absent);
    merge(&cluster, 1);
    retry(&cluster, "chain split 1 --at m");
    retry(&cluster, "chain split 3 --at t");
    cluster.kill(head);
    cluster.kill(middle);
    cluster.restart(absent);
    wait_until("the masters know the node's rows", || {
        let plan = cluster.run(&words(&format!("chain recover 4 {absent} --dry-run")));
        plan.text().contains("its replica of shard 2")
    });
    for shard in [4, 3, 1] {
        let recover = format!("chain recover {shard} {absent} --yes --wait-timeout 60s");
        cluster.run(&words(&recover)).ended(0);
    }
    assert_eq!(shards(&cluster), json!([[1, ""], [3, "m"], [4, "t"]]));
    wait_until("the emptied replica is deleted", || {
        cluster
            .node_status(absent)
            .is_some_and(|status| status.replicas.len() == 3)
    });
    cluster.restart(head);
    cluster.restart(middle);
    cluster.wait_healthy();
    contents.iter().for_each(|rows| rows.check(&cluster));
}

#[test]
#[ignore = "slow"]
fn a_recovery_brings_back_a_retired_shard_of_which_only_old_rows_are_left() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let mut cluster = start("4");
    retry(&cluster, "chain split 1 --at m");
    let rows = Contents::write(&cluster, "n/", 10);
    let members = ["head", "middle", "tail"].map(|role| cluster.with_role(2, role));
    let mut nodes = cluster.node_ids().into_iter();
    let absent = nodes.find(|node| !members.contains(node)).unwrap();
    retry(&cluster, &format!("chain move 2 {} {absent}", members[2]));
    cluster.stop_node(absent);
    merge(&cluster, 1);
    for member in members {
        cluster.kill(member);
    }
    cluster.restart(absent);
    wait_until("the masters know the node's rows", || {
        let why = cluster.run(&words("why chain/1"));
        why.text().contains("shard 2 takes the keys from `m`")
    });
    let recover = format!("chain recover 1 {absent} --yes --wait-timeout 60s");
    cluster.run(&words(&recover)).ended(0);
    assert_eq!(shards(&cluster), json!([[1, ""], [2, "m"]]));
    for member in members {
        cluster.restart(member);
    }
    cluster.wait_healthy();
    rows.check(&cluster);
}
