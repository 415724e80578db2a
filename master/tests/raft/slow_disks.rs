//! Elections and commits with the default timing when fsyncs are slow, or hang.

use std::time::Duration;

use catena_proto::ids::MasterId;
use catena_testkit::{eventually, eventually_some, require};
use futures::future::join_all;

use crate::raft::harness::{Masters, create, master, note};

/// A delay that outlasts every test.
const HUNG: Duration = Duration::from_secs(3600);

async fn started() -> Masters {
    let masters = Masters::start(3).await;
    masters.propose(&create()).await;
    masters.transfer_to(master(1)).await;
    masters.propose(&note("before")).await;
    masters.agree_on("before").await;
    masters
}

fn slow_down(masters: &Masters, slow: &[u64], delay: Duration) {
    for id in slow {
        masters.raft(master(*id)).delay_fsyncs(delay);
    }
}

/// Asserts that the leader commits two entries at the first attempt and without a lapse of its role.
async fn assert_commits_steadily(masters: &Masters, leader: MasterId) {
    let mut leadership = masters.raft(leader).leadership();
    assert!(leadership.borrow_and_update().is_some());
    for subject in ["alarm", "removal"] {
        let committed = masters.raft(leader).propose(note(subject)).await;
        committed.expect("it commits");
    }
    assert!(!leadership.has_changed().expect("it runs"), "a lapse");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn with_fsyncs_of_700_ms_a_leader_commits_and_is_replaced_when_it_dies() {
    let mut masters = started().await;
    slow_down(&masters, &[1, 2, 3], Duration::from_millis(700));
    assert_commits_steadily(&masters, master(1)).await;
    masters.stop(master(1)).await;
    assert_commits_steadily(&masters, masters.leader().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_keeps_its_role_when_all_disks_suddenly_take_1500_ms() {
    let masters = started().await;
    let mut leadership = masters.raft(master(1)).leadership();
    leadership.mark_unchanged();
    slow_down(&masters, &[1, 2, 3], Duration::from_millis(1500));
    let committed = masters.raft(master(1)).propose(note("slow")).await;
    committed.expect("it commits");
    assert!(!leadership.has_changed().expect("it runs"), "a lapse");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_whose_disk_hangs_is_replaced_and_returns_as_a_follower() {
    let masters = started().await;
    let old = masters.raft(master(1));
    let term = old.metrics().term;
    old.delay_fsyncs(HUNG);
    let replaced = async {
        eventually_some(
            "another master leads",
            async || match masters.leaders()[..] {
                [new] if new != master(1) => Some(new),
                _ => None,
            },
        )
        .await;
        eventually("it is stalled", async || old.metrics().role == "stalled").await;
    };
    let (_, ()) = tokio::join!(old.propose(note("hung")), replaced);
    masters.propose(&note("during")).await;
    old.delay_fsyncs(Duration::ZERO);
    masters.agree_on("during").await;
    eventually("it follows", async || old.metrics().role == "follower").await;
    assert!(old.metrics().term > term);
}

/// Checks a running cluster, the loss of its leader, and a start of all masters.
async fn survives(slow: &[u64], delay: Duration) {
    eprintln!("slow masters: {slow:?}, fsync: {delay:?}");
    let mut masters = started().await;
    slow_down(&masters, slow, delay);
    // A leader with a much slower disk than the majority is replaced by this entry.
    masters.propose(&note("first")).await;
    masters.agree_on("first").await;
    let leader = masters.leader().await;
    assert_commits_steadily(&masters, leader).await;

    masters.stop(leader).await;
    masters.propose(&note("second")).await;
    assert_commits_steadily(&masters, masters.leader().await).await;

    // The old leader is behind, and the new one stays away, so nobody can resume a term.
    let new = masters.leader().await;
    masters.stop_all().await;
    for id in (1..=3).map(master).filter(|id| *id != new) {
        masters.restart(id).await.expect("it starts");
        if slow.contains(&id.get()) {
            masters.raft(id).delay_fsyncs(delay);
        }
    }
    masters.propose(&note("third")).await;
    assert_commits_steadily(&masters, masters.leader().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn there_is_a_stable_leader_whichever_disks_are_slow() {
    if require::skips_long_check() {
        return;
    }
    for delay in [300, 700, 1500].map(Duration::from_millis) {
        let sets: [&[u64]; 5] = [&[1], &[2], &[1, 2], &[2, 3], &[1, 2, 3]];
        join_all(sets.map(|slow| survives(slow, delay))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_cluster_is_created_and_transfers_leadership_on_slow_disks() {
    if require::skips_long_check() {
        return;
    }
    let masters = Masters::start(3).await;
    slow_down(&masters, &[1, 2, 3], Duration::from_millis(700));
    masters.propose(&create()).await;
    masters.propose(&note("before")).await;
    masters.agree_on("before").await;
    let old = masters.leader().await;
    let new = master(old.get() % 3 + 1);
    let transfer = catena_master::raft::MembershipChange::Transfer(Some(new));
    let transferred = masters.raft(old).change_membership(&transfer, false).await;
    transferred.expect("it is transferred at the first attempt");
    assert_eq!(masters.leader().await, new);
}
