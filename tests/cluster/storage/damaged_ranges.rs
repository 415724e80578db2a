//! State transfers from members with a corrupt block.

use catena_testkit::wait_until;

use super::corruption::{corrupt_row, wait_applied};
use crate::harness::Cluster;
use crate::harness::contents::Contents;

const KEYS: usize = 600;
const RANGE: &str = "range from \"d/000";
const REBUILDS: &str = "so that the next start rebuilds it";

#[track_caller]
fn run(cluster: &Cluster, line: &str) -> String {
    cluster
        .run(&Vec::from_iter(line.split(' ')))
        .ended(0)
        .text()
}

fn run_once_possible(cluster: &Cluster, line: &str) {
    let args = Vec::from_iter(line.split(' '));
    wait_until(line, || cluster.run(&args).status == 0);
}

/// Starts three nodes, and fills shard 2. Its log lacks the rows, so a new member needs a transfer.
fn filled(replicas: &str) -> (Cluster, Contents) {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "3", "--replicas", replicas]);
    run(&cluster, "controller pause placement");
    let contents = Contents::write(&cluster, "d/", KEYS);
    run(&cluster, "chain split 1 --at ! --yes");
    (cluster, contents)
}

/// Corrupts the block of one row on each of these nodes, while all of them are down.
fn corrupt_blocks(cluster: &mut Cluster, rows: &[(u64, usize)]) {
    for (node, _) in rows {
        run(cluster, &format!("node compact {node}"));
    }
    run(cluster, "controller pause membership");
    for (node, row) in rows {
        cluster.kill(*node);
        let value = format!("d/ value {row}").into_bytes();
        let tables = std::fs::read_dir(cluster.node(*node).dir.join("state/lsm"));
        let found = tables.expect("a state").flatten().find_map(|table| {
            let bytes = std::fs::read(table.path()).ok()?;
            let at = bytes.windows(value.len()).position(|part| part == value)?;
            Some((table.path(), bytes, at))
        });
        let (path, mut bytes, at) = found.expect("a table with the row");
        bytes[at] ^= 1;
        std::fs::write(path, bytes).expect("written");
    }
    for (node, _) in rows {
        cluster.restart(*node);
    }
    wait_until("the shard serves", || {
        cluster.run(&["put", "z", "1"]).status == 0
    });
    run(cluster, "controller resume membership");
}

fn has_alarm(cluster: &Cluster, node: u64, detail: &str) -> bool {
    let alarms = cluster.node_status(node).map(|status| status.alarms);
    alarms
        .iter()
        .flatten()
        .any(|alarm| alarm.name == "ROWS_DAMAGED" && alarm.detail.contains(detail))
}

#[test]
#[ignore = "slow"]
fn a_sole_member_with_a_corrupt_block_gets_peers_and_an_operator_gives_up_the_lost_keys() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let (mut cluster, _) = filled("1");
    let source = cluster.with_role(2, "solo");
    let peers = [source % 3 + 1, (source + 1) % 3 + 1];
    corrupt_blocks(&mut cluster, &[(source, 300)]);
    for peer in peers {
        run(
            &cluster,
            &format!("chain add-member 2 {peer} --wait-timeout 60s"),
        );
        wait_until("the alarm names the range", || {
            has_alarm(&cluster, peer, RANGE)
        });
    }
    run(
        &cluster,
        &format!("chain remove-member 2 {source} --yes --wait-timeout 60s"),
    );
    let get_lost = |cluster: &Cluster| {
        cluster
            .run(&["get", "d/000300", "--timeout", "500ms"])
            .status
    };
    assert_eq!(get_lost(&cluster), 5);
    assert!(run(&cluster, "get d/000400").contains("value 400"));
    run(&cluster, "put d/000301 new");
    assert!(run(&cluster, "get d/000301").contains("new"));
    wait_until("the row is applied", || {
        let replicas = cluster.node_status(peers[0]).map(|status| status.replicas);
        replicas
            .iter()
            .flatten()
            .all(|replica| replica.applied_seq == replica.last_seq)
    });
    corrupt_row(&cluster, peers[0], "d/000301", None);
    cluster.wait_logged(peers[0], "repaired a corrupt or diverged row");

    let node = peers[0].to_string();
    let discard = ["node", "compact", &node, "--discard-damaged", "--yes"];
    let unconfirmed = cluster.run(&discard[..4]).ended(2);
    assert!(
        unconfirmed
            .stderr
            .contains(&format!("add-member 2 {source}"))
    );
    run(&cluster, "controller pause membership");
    cluster.kill(peers[1]);
    wait_until("the node misses its peer", || {
        has_alarm(&cluster, peers[0], "has yet to send")
    });
    assert!(
        cluster
            .run(&discard)
            .stderr
            .contains("nothing was discarded")
    );
    cluster.restart(peers[1]);
    wait_until("the range is discarded", || {
        cluster.run(&discard).status == 0
    });
    wait_until("the lost key is absent", || get_lost(&cluster) == 3);
    cluster.wait_logged(peers[1], "repaired damaged ranges");
    for peer in peers {
        wait_until("the alarm ends", || !has_alarm(&cluster, peer, RANGE));
        assert!(!cluster.log(peer).contains(REBUILDS));
    }
    let rows = run(&cluster, "scan").lines().count();
    assert!((KEYS - 80..KEYS).contains(&rows), "{rows}");
}

#[test]
#[ignore = "slow"]
fn a_move_from_two_members_with_different_corrupt_blocks_loses_nothing() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let (mut cluster, contents) = filled("2");
    let [head, tail] = ["head", "tail"].map(|role| cluster.with_role(2, role));
    let new = 6 - head - tail;
    corrupt_blocks(&mut cluster, &[(head, 200), (tail, 400)]);
    run(&cluster, "controller resume placement");
    // The tail is the source, and only the member that leaves has its corrupt range.
    run(
        &cluster,
        &format!("chain move 2 {head} {new} --wait-timeout 60s"),
    );
    run(&cluster, "controller pause placement");
    cluster.wait_logged(new, "repaired damaged ranges");
    run(
        &cluster,
        &format!("chain remove-member 2 {tail} --yes --wait-timeout 60s"),
    );
    contents.check(&cluster);
}

/// Waits until a node has released its old rows, and returns the paths of the rescued ones.
fn rescued_files(cluster: &Cluster, node: u64) -> Vec<String> {
    let dir = &cluster.node(node).dir;
    wait_until("the old rows are released", || {
        std::fs::read_dir(dir.join("old-rows")).is_ok_and(|copies| copies.count() == 0)
    });
    let entries = std::fs::read_dir(dir).expect("a directory").flatten();
    let paths = entries.map(|file| file.path().display().to_string());
    paths.filter(|path| path.contains("/rescued-")).collect()
}

/// Lets node 2, which has missed a merge, take a full copy from a member with a corrupt block.
fn check_rescue(floor: usize) {
    // The first chunk ends before this row.
    let (row, key) = (450, "d/000450");
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "2"]);
    run(&cluster, "controller pause placement");
    let contents = Contents::write(&cluster, "d/", KEYS);
    run_once_possible(&cluster, "chain split 1 --at m --yes");
    cluster.wait_healthy();
    cluster.run(&["put", key, "outdated"]).ended(0);
    wait_applied(&cluster);
    run(&cluster, "node compact 2");
    // Node 2 has this value only in its log.
    cluster.run(&["put", key, "d/ value 450"]).ended(0);
    cluster.kill(2);
    run_once_possible(&cluster, "chain merge 1 --yes");
    corrupt_blocks(&mut cluster, &[(1, row)]);
    run_once_possible(&cluster, &format!("chain min-copies {floor} --yes"));
    // A file in place of the directory ends the node between the reset of its log and the wipe.
    let obstacle = cluster.node(2).dir.join("old-rows");
    std::fs::write(&obstacle, "").expect("written");
    cluster.restart(2);
    assert_eq!(cluster.wait_exit(2), Some(4));
    std::fs::remove_file(obstacle).expect("removed");
    cluster.restart(2);
    wait_until("node 2 joins", || has_alarm(&cluster, 2, RANGE));
    for rescued in rescued_files(&cluster, 2) {
        run_once_possible(&cluster, &format!("import {rescued}"));
    }
    run(&cluster, "chain min-copies 1 --yes");
    run(&cluster, "chain remove-member 1 1 --yes --wait-timeout 60s");
    run_once_possible(&cluster, "node compact 2 --discard-damaged --yes");
    contents.check(&cluster);
}

#[test]
#[ignore = "slow"]
fn a_staged_copy_rescues_the_old_rows_that_its_source_has_lost() {
    if !catena_testkit::require::skips_long_check() {
        check_rescue(2);
    }
}

#[test]
#[ignore = "slow"]
fn an_ordinary_copy_rescues_the_old_rows_that_its_source_has_lost() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    check_rescue(1);
}

#[test]
#[ignore = "slow"]
fn a_node_that_missed_a_split_rescues_the_rows_of_the_child_whichever_half_it_joins() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    for joined in [1, 2] {
        let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "1"]);
        run(&cluster, "controller pause placement");
        let source = cluster.with_role(1, "solo");
        let stale = 3 - source;
        Contents::write(&cluster, "d/", KEYS);
        run(
            &cluster,
            &format!("chain add-member 1 {stale} --wait-timeout 60s"),
        );
        run(&cluster, &format!("node compact {stale}"));
        run(&cluster, "put d/000450x only-in-the-log");
        // A member that the masters remove by themselves would return to both halves.
        run(&cluster, "controller pause membership");
        cluster.kill(stale);
        // M2 refuses this until the other member's next report.
        run_once_possible(
            &cluster,
            &format!("chain remove-member 1 {stale} --yes --no-wait"),
        );
        run(&cluster, "controller resume membership");
        // After the merge, the parent needs a state transfer too.
        for change in ["split 1 --at c", "split 1 --at b", "merge 1"] {
            run_once_possible(&cluster, &format!("chain {change} --yes"));
        }
        corrupt_blocks(&mut cluster, &[(source, 450)]);
        cluster.wait_logged(source, "a part of the state is unreadable");
        cluster.restart(stale);
        run_once_possible(&cluster, &format!("chain add-member {joined} {stale}"));
        let files = rescued_files(&cluster, stale).into_iter();
        let rows = String::from_iter(files.flat_map(std::fs::read_to_string));
        assert!(
            rows.contains("value 450") && rows.contains("only-in-the-log"),
            "{joined}: {rows}"
        );
    }
}
