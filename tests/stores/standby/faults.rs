//! A standby whose followers, store and primary fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use catena_client::{Batch, Client};
use catena_daemon::clock::wall_ms;
use catena_testkit::wait_until;
use futures::future::join_all;
use rustix::process::Signal;

use super::super::backups::{contents, fill};
use super::ok;
use crate::harness::signal;
use crate::harness::standby::{Pair, admin, state, wait_current};

const ACCOUNTS: [&str; 3] = ["a", "m", "z"];

/// Moves money between shards, and appends each transfer to the writer's journal in the same
/// transaction. Returns the time and the number of each one that was acknowledged.
async fn transfer(client: &Client, writer: usize, stop: &AtomicBool) -> Vec<(u64, usize)> {
    let mut acknowledged = Vec::new();
    for no in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (from, to) = (ACCOUNTS[no % 3], ACCOUNTS[(no + 1) % 3]);
        let batch = Batch::new().increment(from, -7).increment(to, 7);
        let batch = batch.append(format!("journal/{writer}"), format!("{no:>200},"));
        match tokio::time::timeout(Duration::from_secs(2), client.batch(batch)).await {
            Ok(Ok(_)) => acknowledged.push((wall_ms(), no)),
            _ => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
    acknowledged
}

#[test]
#[ignore = "slow"]
fn killed_and_paused_followers_leave_a_state_that_the_primary_had() {
    let mut pair = Pair::start(
        "--nodes 3 --replicas 2 --split-keys k",
        "--nodes 2 --split-keys n",
    );
    let ((runtime, client), stop) = (pair.primary.patient_client(), AtomicBool::new(false));
    let (acknowledged, promoted) = std::thread::scope(|scope| {
        let writers = (0..3).map(|writer| transfer(&client, writer, &stop));
        let writers = scope.spawn(|| runtime.block_on(join_all(writers)));
        let faults = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let killed = pair.follow("killed", &[]);
            wait_current(&pair.standby);
            ok(&pair.primary, "chain split 2 --at w");
            drop(killed);
            let paused = pair.follow("paused", &[]);
            pair.primary.kill(pair.primary.with_role(1, "tail"));
            wait_current(&pair.standby);
            signal(paused.pid(), Signal::STOP);
            let _last = pair.follow("last", &[]);
            wait_until("the shards merge", || {
                admin(&pair.primary, "chain merge 2 3").status == 0
            });
            wait_current(&pair.standby);
            signal(paused.pid(), Signal::CONT);
            ok(&pair.standby, "chain split 1 --at journal/1");
            wait_until("the replaced follower waits", || {
                paused
                    .log()
                    .rsplit("following")
                    .next()
                    .is_some_and(|rest| rest.contains("waiting"))
            });
            wait_current(&pair.standby);
            pair.primary.stop(Signal::KILL);
            ok(&pair.standby, "standby promote")
        }));
        stop.store(true, Ordering::Relaxed);
        (
            writers.join().expect("writers"),
            faults.expect("the faults"),
        )
    });
    let value = |key: &str| {
        ok(&pair.standby, &format!("get {key}"))["value"]
            .as_str()
            .map(str::to_owned)
    };
    let mut balances = [0_i64; 3];
    for (writer, acknowledged) in acknowledged.iter().enumerate() {
        let journal = value(&format!("journal/{writer}")).expect("a journal");
        let journal = Vec::from_iter(
            journal
                .split_terminator(',')
                .map(|no| no.trim().parse::<usize>().expect("a number")),
        );
        let due = acknowledged
            .iter()
            .filter(|(at_ms, _)| Some(*at_ms) < promoted["cut_ms"].as_u64());
        assert!(due.clone().count() > 20);
        assert_eq!(due.clone().find(|(_, no)| !journal.contains(no)), None);
        for no in journal {
            balances[no % 3] -= 7;
            balances[(no + 1) % 3] += 7;
        }
    }
    assert_eq!(
        ACCOUNTS.map(value),
        balances.map(|balance| Some(balance.to_string()))
    );
}

#[test]
#[ignore = "slow"]
fn a_gap_is_reported_and_then_bridged_by_a_full_copy() {
    let pair = Pair::start("--nodes 1 --backup-full-interval 2s", "--nodes 1");
    fill(&pair.primary, "old", 3000, "1");
    let mut follower = pair.follow("follower", &[]);
    wait_current(&pair.standby);
    signal(follower.pid(), Signal::TERM);
    follower.wait_exit();

    ok(&pair.primary, "del --prefix old01 --yes");
    let restorable = |at_ms| {
        let store = super::super::backups::directory(pair.store.as_ref());
        super::super::backups::wait_restorable(&store, at_ms);
    };
    restorable(wall_ms());
    let log = format!(
        "{}/{}/shard-1/log",
        pair.store,
        pair.primary.ready().cluster_id
    );
    for segment in std::fs::read_dir(log).expect("a log").flatten() {
        std::fs::remove_file(segment.path()).expect("a segment");
    }
    fill(&pair.primary, "new", 10, "2");
    restorable(wall_ms());
    super::assert_refused(&pair.standby, "standby promote", "has a full copy");

    let follower = pair.follow("follower", &["--reload-after", "6s"]);
    wait_until("the status has the reason", || {
        state(&pair.standby)["why"]
            .to_string()
            .contains("lacks the log")
    });
    wait_current(&pair.standby);
    assert_eq!(follower.log().matches("loading a full copy").count(), 2);
    ok(&pair.standby, "standby promote");
    assert_eq!(contents(&pair.standby), contents(&pair.primary));
}

#[test]
#[ignore = "slow"]
fn a_standby_evicts_nothing_follows_without_masters_and_reloads_after_its_own_recovery() {
    let mut pair = Pair::start("--nodes 1", "--nodes 1");
    ok(&pair.standby, "quota set cache/ --bytes 1MiB --evict lru");
    fill(&pair.primary, "cache/", 3000, &"x".repeat(1000));
    let follower = pair.follow("follower", &[]);
    wait_current(&pair.standby);

    pair.standby.kill_master(1);
    ok(&pair.primary, "put unseen 1");
    wait_current(&pair.standby);
    super::assert_refused(&pair.standby, "standby promote", "no leader");
    pair.standby.restart_master(1);
    wait_until("the masters accept the recovery", || {
        admin(&pair.standby, "chain recover 1 1 --yes").status == 0
    });
    wait_until("the standby is loaded again", || {
        follower.log().matches("loaded ").count() == 2
    });
    wait_current(&pair.standby);
    ok(&pair.standby, "quota remove cache/");
    ok(&pair.standby, "standby promote");
    assert_eq!(contents(&pair.standby), contents(&pair.primary));
}
