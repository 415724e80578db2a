//! The masters themselves are changed while the cluster runs: added, removed, replaced one by one, and told from
//! those that forgot their votes.

use crate::harness::load::Load;
use crate::harness::{self, Cluster};

/// Acknowledgements of every writer before and after each step.
const SOME: u64 = 30;

#[test]
fn a_whole_new_set_of_masters_takes_over_under_load_and_nodes_find_it() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    let load = Load::start(&cluster.ready().endpoints);
    load.wait_progress(SOME);
    // The first one is dead when it is replaced, the others leave in order.
    cluster.kill_master(1);
    for (old, new) in [(1, 4), (2, 5), (3, 6)] {
        cluster.join_master(new);
        let (id, addr) = (new.to_string(), cluster.master(new).addr.clone());
        let planned = cluster.run(&["master", "add", &id, &addr, "--dry-run"]);
        if planned.status == 0 {
            assert!(
                !cluster.master_ids().contains(&new),
                "a dry run adds nobody"
            );
        }
        // The process may still be on its way.
        harness::wait_until("the new master is added", || {
            cluster.run(&["master", "add", &id, &addr]).status == 0
        });
        assert!(cluster.master_ids().contains(&new));
        let removed = cluster.run(&["master", "remove", &old.to_string(), "--yes"]);
        removed.ended(0);
        assert!(!cluster.master_ids().contains(&old));
        if old != 1 {
            cluster.kill_master(old);
        }
        load.wait_progress(SOME);
    }
    cluster.wait_control_plane();
    assert_eq!(cluster.master_ids(), [4, 5, 6]);

    // A node whose command line names only masters that are gone comes back under the new ones.
    let id = cluster.with_role(1, "middle");
    cluster.kill(id);
    cluster.restart(id);
    cluster.wait_healthy();
    let node = id.to_string();
    cluster
        .run(&["chain", "remove-member", "1", &node, "--yes"])
        .ended(0);
    cluster.run(&["chain", "add-member", "1", &node]).ended(0);
    load.wait_progress(SOME);

    let leader = cluster.leader();
    let next = if leader == 4 { 5 } else { 4 };
    cluster
        .run(&["master", "transfer", &next.to_string()])
        .ended(0);
    assert_eq!(cluster.leader(), next);
    load.wait_progress(SOME);
    assert!(load.finish() > 0);
}

#[test]
fn a_master_with_an_emptied_folder_never_votes_again_until_it_is_added_anew() {
    let mut cluster = Cluster::start_with_masters(&[]);
    cluster.wait_healthy();
    // The first of the list: it is the one that would begin a new cluster.
    cluster.kill_master(1);
    cluster.empty_master(1);
    for (word, status) in [(None, 2), (Some("--join"), 3), (Some("--bootstrap"), 3)] {
        let words: Vec<&str> = word.into_iter().collect();
        cluster.restart_master_with(1, &words);
        assert_eq!(cluster.wait_master_ended(1), Some(status), "{words:?}");
    }
    let log = std::fs::read_to_string(cluster.master(1).dir.with_extension("log"));
    let log = log.expect("its words");
    assert!(log.contains("catena master remove 1"), "the mend: {log}");
    cluster.run(&["put", "k", "v"]).ended(0);

    // With it gone, one more may not be removed: the one that is left would be no majority.
    cluster.kill_master(2);
    let refused = cluster.run(&["master", "remove", "3", "--yes", "--timeout", "3s"]);
    assert!(matches!(refused.status, 1 | 5), "{refused:?}");
    cluster.restart_master(2);
    harness::wait_until("a majority is back, and lets the lost one go", || {
        let removed = cluster.run(&["master", "remove", "1", "--yes"]);
        // An earlier attempt may have timed out and been committed all the same.
        removed.status == 0 || cluster.master_ids() == [2, 3]
    });
    cluster.restart_master_with(1, &["--join"]);
    let addr = cluster.master(1).addr.clone();
    harness::wait_until("it is added anew", || {
        cluster.run(&["master", "add", "1", &addr]).status == 0
    });
    cluster.wait_control_plane();
    assert_eq!(cluster.master_ids(), [1, 2, 3]);
}
