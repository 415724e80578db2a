//! Nodes on small file systems that their own data or another program fills.

use std::io::Write;
use std::path::Path;

use catena_jepsen::live::disks::{SmallDisk, corruption};
use catena_proto::rng::Rng;
use catena_testkit::{poll_until, wait_until};

use crate::disks::can_mount;
use crate::harness::collections::Clients;
use crate::harness::contents::Contents;
use crate::harness::wire::{Connection, Value};
use crate::harness::{Cluster, Finished, finish};

/// Two log segments, the margin, the reserve and some 80 MiB of data.
const DISK_BYTES: u64 = 200 << 20;
const VALUE_BYTES: usize = 2 << 20;
const SEGMENT_BYTES: u64 = 32 << 20;
/// The most that the reserve of such a disk needs while the memtable is empty.
const IDLE_RESERVE_BYTES_MAX: u64 = 28 << 20;
pub(crate) const FOREIGN: &str = "foreign";

/// Moves the data directories of these nodes to small file systems.
pub(crate) fn on_small_disks(cluster: &mut Cluster, ids: &[u64]) -> Vec<SmallDisk> {
    let move_one = |id: &u64| {
        cluster.kill(*id);
        let dir = cluster.node(*id).dir.clone();
        let kept = tempfile::tempdir().expect("a temporary directory");
        corruption::copy(&dir, kept.path()).expect("copied");
        let disk = SmallDisk::mount(&dir, DISK_BYTES).expect("mounted");
        corruption::copy(kept.path(), &dir).expect("copied back");
        cluster.restart(*id);
        disk
    };
    let disks = ids.iter().map(move_one).collect();
    cluster.wait_healthy();
    for id in ids {
        let spare = cluster.node(*id).dir.join("log/spare");
        wait_until("the log has its spare segment", || spare.exists());
    }
    disks
}

fn free_bytes(dir: &Path) -> u64 {
    let disk = rustix::fs::statvfs(dir).expect("a file system");
    disk.f_bavail * disk.f_frsize
}

/// Appends to a foreign file until the file system has no byte left.
pub(crate) fn fill_to_zero(dir: &Path) {
    let mut options = std::fs::File::options();
    let file = options.create(true).append(true).open(dir.join(FOREIGN));
    let mut file = file.expect("a file");
    while file.write_all(&vec![1; 1 << 20]).is_ok() {}
}

/// Puts a value that does not compress.
fn put_large(cluster: &Cluster, key: &str, flags: &[&str]) -> Finished {
    let mut rng = Rng::new(crc32fast::hash(key.as_bytes()).into());
    let random = std::iter::repeat_with(|| rng.next_u64().to_le_bytes());
    let value: Vec<u8> = random.take(VALUE_BYTES / 8).flatten().collect();
    let args = [&["put", key, "-"], flags].concat();
    finish(&mut cluster.command(&args), &value)
}

/// Waits until a put is refused with an error that names `node`.
#[track_caller]
fn wait_refused(cluster: &Cluster, node: u64) {
    let cause = format!("the disk of node {node} is full: delete keys or free space");
    let put = || cluster.run(&["put", "x", "1"]);
    let is_refused = poll_until(|| put().stderr.contains(&cause));
    assert!(is_refused, "no put fails with {cause:?}: {:?}", put());
}

#[track_caller]
fn wait_accepted(cluster: &Cluster) {
    wait_until("puts are accepted", || {
        cluster.run(&["put", "x", "2"]).status == 0
    });
}

/// Returns true if a node has released the space that it holds only during a burst of writes: a
/// third log segment, and the reserve for flushing its memtable.
fn has_released_space(cluster: &Cluster, id: u64) -> bool {
    let dir = &cluster.node(id).dir;
    let log = std::fs::read_dir(dir.join("log")).expect("a log");
    let files = log.filter_map(|entry| entry.ok()?.metadata().ok());
    let reserve = dir.join("reserve").metadata().expect("a reserve");
    files.map(|file| file.len()).sum::<u64>() < 3 * SEGMENT_BYTES
        && reserve.len() <= IDLE_RESERVE_BYTES_MAX
}

/// Puts large values under `k/` until the nodes refuse one and have no space left to release.
/// Returns the number of values.
fn fill_with_values(cluster: &Cluster) -> u64 {
    let ids = cluster.node_ids();
    let is_released = || ids.iter().all(|id| has_released_space(cluster, *id));
    let is_refused = |n: &u64| {
        let is_full = || {
            let put = put_large(cluster, &format!("k/{n}"), &["--timeout", "30s"]);
            let is_full = put.stderr.contains("is full: delete keys");
            assert!(is_full || put.status == 0, "{}", put.stderr);
            is_full
        };
        is_full() && {
            wait_until("the nodes release their spare space", is_released);
            is_full()
        }
    };
    let count = (0..DISK_BYTES / VALUE_BYTES as u64).find(is_refused);
    count.expect("the disks fill up")
}

fn own_data_fills_every_disk(engine: &str) {
    let mut cluster = Cluster::start(&["--engine", engine]);
    let ids = cluster.node_ids();
    let disks = on_small_disks(&mut cluster, &ids);
    let contents = Contents::write(&cluster, "d/", 20);
    let count = fill_with_values(&cluster);
    assert!(count >= 20, "refused after {count} values");
    contents.check(&cluster);

    cluster.kill_all();
    for id in &ids {
        fill_to_zero(&cluster.node(*id).dir);
        cluster.restart(*id);
    }
    wait_refused(&cluster, cluster.ready().nodes[0].id);
    wait_until("reads are served", || {
        cluster.run(&["get", "k/0"]).status == 0
    });
    contents.check(&cluster);

    let deleted = cluster.json(&["del", "--prefix", "k/", "--timeout", "30s"]);
    assert_eq!(deleted["deleted"], count);
    // No further write may be needed to keep the compaction going.
    for id in &ids {
        let dir = &cluster.node(*id).dir;
        wait_until("the space is reclaimed", || {
            free_bytes(dir) > count * VALUE_BYTES as u64 / 2
        });
    }
    wait_accepted(&cluster);
    contents.check(&cluster);
    drop(disks);
}

#[test]
#[ignore = "slow"]
fn deletes_free_disks_that_the_data_has_filled() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    if can_mount() {
        own_data_fills_every_disk("fjall");
    }
}

#[test]
#[ignore = "slow"]
fn deletes_free_disks_that_the_data_has_filled_with_sled() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    if can_mount() {
        own_data_fills_every_disk("sled");
    }
}

#[test]
#[ignore = "slow"]
fn a_deleted_collection_is_swept_on_a_full_disk() {
    if catena_testkit::require::skips_long_check() || !can_mount() {
        return;
    }
    let mut cluster = Cluster::start_with_resp(1);
    let _disks = on_small_disks(&mut cluster, &[1]);
    let mut clients = Clients::of(&cluster);
    clients.push("list", "item");
    fill_to_zero(&cluster.node(1).dir);
    wait_refused(&cluster, 1);
    clients.run("DEL list");
    clients.wait_generations(&[]);
    cluster.kill_all();
}

fn redis_reads_and_deletes(redis: &mut Connection) {
    let cursor = redis.run("SCAN 0 COUNT 1").items()[0].text();
    let rest = redis.run(&format!("SCAN {cursor}"));
    assert_eq!(rest.items(), [Value::bulk("0"), Value::bulks(&["b"])]);
    redis.send_raw(b"GET a\nSET c 3\nDEL b\nEXISTS b c\n");
    let [got, set, deleted, left] = [(); 4].map(|()| redis.read());
    assert!(set.expect_error("UNAVAILABLE").contains("is full"));
    let expected = [Value::bulk("1"), Value::Integer(1), Value::Integer(0)];
    assert_eq!([got, deleted, left], expected);

    assert_eq!(redis.run("PEXPIRE a 900000"), Value::Integer(1));
    assert_eq!(redis.run("SET a 1 XX PX 900000"), Value::ok());
    let loaded = redis.call(&["SCRIPT", "LOAD", "return redis.call('del', 'a')"]);
    let call = ["EVALSHA", &loaded.text(), "0"];
    assert_eq!(redis.call(&call), Value::Integer(1), "{loaded:?}");
    assert_eq!(redis.run("SCRIPT FLUSH"), Value::ok());
    redis.call(&call).expect_error("NOSCRIPT");
}

fn another_program_fills_the_tail(engine: &str) {
    let mut cluster = Cluster::start(&["--engine", engine]);
    let tail = cluster.with_role(1, "tail");
    let disks = on_small_disks(&mut cluster, &[tail]);
    let dir = cluster.node(tail).dir.clone();
    let contents = Contents::write(&cluster, "d/", 20);
    for key in ["single", "range/1", "range/2"] {
        cluster.run(&["put", key, "1"]).ended(0);
    }
    let mut redis = Connection::open(cluster.resp_addr(tail));
    assert_eq!(redis.run("MSET a 1 b 2"), Value::ok());
    fill_to_zero(&dir);
    wait_refused(&cluster, tail);
    contents.check(&cluster);
    redis_reads_and_deletes(&mut redis);

    for (stop, key) in [
        (Cluster::stop_node as fn(&mut _, _), "single"),
        (Cluster::kill, "range/1"),
    ] {
        stop(&mut cluster, tail);
        fill_to_zero(&dir);
        assert_eq!(free_bytes(&dir), 0);
        cluster.restart(tail);
        assert_eq!(
            cluster.json(&["del", key, "--timeout", "30s"])["deleted"],
            true
        );
        wait_refused(&cluster, tail);
        contents.check(&cluster);
    }
    assert_eq!(cluster.json(&["del", "--prefix", "range/"])["deleted"], 1);
    assert!(
        cluster
            .http_get(tail, "/metrics")
            .body
            .contains("catena_disk_space_level 2")
    );

    std::fs::remove_file(dir.join(FOREIGN)).expect("removed");
    wait_accepted(&cluster);
    contents.check(&cluster);
    drop(disks);
}

#[test]
#[ignore = "slow"]
fn a_tail_with_no_free_byte_restarts_and_is_named_in_refusals() {
    if can_mount() {
        another_program_fills_the_tail("fjall");
    }
}

#[test]
#[ignore = "slow"]
fn a_tail_with_no_free_byte_restarts_and_is_named_in_refusals_with_sled() {
    if can_mount() {
        another_program_fills_the_tail("sled");
    }
}

#[test]
#[ignore = "slow"]
fn expiry_frees_a_disk_with_no_free_byte() {
    if !can_mount() {
        return;
    }
    const VALUES: u64 = 20;
    let mut cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let disks = on_small_disks(&mut cluster, &[1]);
    for n in 0..VALUES {
        put_large(&cluster, &format!("k/{n}"), &["--ttl", "8s"]).ended(0);
    }
    // Log time does not advance while the node is down, and a graceful stop flushes the rows.
    cluster.stop_node(1);
    fill_to_zero(&cluster.node(1).dir);
    cluster.restart(1);
    cluster.wait_logged(1, "the disk is full");
    wait_accepted(&cluster);
    // That alone proves little, because the node also releases the space that it held for the puts.
    wait_until("the expired values are reclaimed", || {
        cluster.gauge(1, "catena_state_bytes") < (VALUES * VALUE_BYTES as u64 / 2) as f64
    });
    assert!(cluster.node(1).dir.join(FOREIGN).exists());
    drop(disks);
}

#[test]
#[ignore = "slow"]
fn a_node_without_a_reserve_starts_on_a_full_disk_that_also_holds_its_stderr() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    let disks = on_small_disks(&mut cluster, &[1]);
    let dir = cluster.node(1).dir.clone();
    let contents = Contents::write(&cluster, "d/", 20);
    cluster.run(&["put", "old", "1"]).ended(0);
    cluster.kill(1);
    // Directories of catena 0.2 have no reserve file.
    std::fs::remove_file(dir.join("reserve")).expect("removed");
    // Simulate a kill during the creation of the spare segment.
    std::fs::rename(dir.join("log/spare"), dir.join("log/spare.new")).expect("renamed");
    let log = dir.with_extension("log");
    std::fs::remove_file(&log).expect("removed");
    std::os::unix::fs::symlink(dir.join("stderr"), &log).expect("linked");
    fill_to_zero(&dir);
    cluster.restart(1);
    wait_refused(&cluster, 1);
    contents.check(&cluster);
    assert_eq!(cluster.json(&["del", "old"])["deleted"], true);
    assert_eq!(
        cluster.log(1),
        "",
        "the full disk must have no space for log lines"
    );

    // The delete is only in the log, because there is no space to flush it.
    cluster.kill(1);
    cluster.restart(1);
    wait_refused(&cluster, 1);
    assert_eq!(cluster.json(&["del", "old"])["deleted"], false);
    std::fs::remove_file(dir.join(FOREIGN)).expect("removed");
    wait_accepted(&cluster);
    contents.check(&cluster);
    drop(disks);
}

#[test]
#[ignore = "slow"]
fn a_member_with_no_free_byte_follows_the_masters_and_drops_replaced_data() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1"]);
    cluster.wait_healthy();
    let (head, middle) = (cluster.with_role(1, "head"), cluster.with_role(1, "middle"));
    cluster.kill_master(1);
    let disks = on_small_disks(&mut cluster, &[middle]);
    let dir = cluster.node(middle).dir.clone();
    let contents = Contents::write(&cluster, "d/", 20);
    cluster.run(&["put", "old", "1"]).ended(0);
    let aside = dir.join("state.lost-1");
    std::fs::create_dir(&aside).expect("created");
    fill_to_zero(&dir);
    wait_refused(&cluster, middle);
    wait_until("the replaced state is deleted", || !aside.exists());

    // The full node has to store a config and an epoch to become the head.
    fill_to_zero(&dir);
    cluster.restart_master(1);
    cluster.kill(head);
    wait_until("a delete commits without the old head", || {
        cluster.run(&["del", "old", "--timeout", "1s"]).status == 0
    });
    let log = cluster.log(middle);
    assert!(!log.contains("No space left"), "{log}");
    contents.check(&cluster);
    drop(disks);
}

#[test]
fn the_warning_threshold_is_configurable_and_refuses_nothing() {
    let mut cluster = Cluster::start(&["--nodes", "1", "--replicas", "1"]);
    cluster.kill(1);
    let threshold = ("CATENA_DISK_WARN".to_owned(), (1_u64 << 60).to_string());
    cluster.restart_with_env(1, &[], &[threshold]);
    cluster.wait_logged(1, "disk space is low");
    wait_accepted(&cluster);
    let metrics = cluster.http_get(1, "/metrics").body;
    assert!(metrics.contains("catena_disk_space_level 1"), "{metrics}");
}

#[test]
#[ignore = "slow"]
fn a_stale_member_is_refilled_although_its_old_and_new_rows_do_not_fit_together() {
    if catena_testkit::require::skips_long_check() || !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "2", "--replicas", "2"]);
    let run = |cluster: &Cluster, line: &str| {
        let args = Vec::from_iter(line.split(' '));
        wait_until(line, || cluster.run(&args).status == 0);
    };
    run(&cluster, "controller pause placement");
    let disks = on_small_disks(&mut cluster, &[2]);
    for no in 0..30 {
        wait_until("the value is written", || {
            put_large(&cluster, &format!("k/{no}"), &[]).status == 0
        });
    }
    run(&cluster, "chain split 1 --at m --yes");
    cluster.wait_healthy();
    // A member that has missed a merge needs a full copy.
    cluster.kill(2);
    run(&cluster, "chain merge 1 --yes");
    cluster.restart(2);
    let old_rows = cluster.node(2).dir.join("old-rows");
    wait_until("the old rows are released", || {
        std::fs::read_dir(&old_rows).is_ok_and(|copies| copies.count() == 0)
    });
    run(&cluster, "chain remove-member 1 1 --yes");
    for no in 0..30 {
        run(&cluster, &format!("get k/{no}"));
    }
    drop((cluster, disks));
}
