//! Replication and failover between masters on loopback.

use std::time::Duration;

use catena_master::raft::{COMMAND_BYTES_MAX, ProposeError};
use catena_testkit::soon;
use futures::future::join_all;
use tokio::time::Instant;

use crate::raft::harness::{Masters, create, master, note, subjects};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_lost_leader_is_replaced_and_all_masters_converge() {
    let mut masters = Masters::start(3).await;
    let first = masters.leader().await;
    masters.propose(&create()).await;
    masters.propose(&note("one")).await;
    let before = *masters.raft(first).leadership().borrow();

    masters.stop(first).await;
    let lost = Instant::now();
    let second = masters.leader().await;
    let replaced = lost.elapsed();
    assert_ne!(first, second);
    let after = *masters.raft(second).leadership().borrow();
    assert!(after > before, "a later leader has a later term");
    // Failover takes under a second on an idle machine; this bound only catches hangs.
    assert!(replaced < Duration::from_secs(15), "{replaced:?}");
    // A new leader has applied everything that the old one committed.
    assert!(subjects(&masters.raft(second).states().borrow()).contains(&"one".to_owned()));

    masters.propose(&note("two")).await;
    masters.restart(first).await.expect("it starts");
    masters.propose(&note("three")).await;
    let state = masters.agree_on("three").await;
    assert_eq!(subjects(&state), ["one", "two", "three"]);
    assert!(state.config().is_some());

    masters.stop_all().await;
    for id in [1, 2, 3].map(master) {
        masters.restart(id).await.expect("it starts");
    }
    let again = masters.agree_on("three").await;
    assert_eq!(again, state);
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_redirects_to_the_leader() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    masters.propose(&note("one")).await;
    masters.agree_on("one").await;
    let leader = masters.leader().await;
    let followers = masters.running.keys().copied().filter(|id| *id != leader);
    for id in followers.collect::<Vec<_>>() {
        let refused = masters.raft(id).propose(note("two")).await;
        let addr = masters.config(leader, None).addr;
        let leader = Some((leader, addr));
        assert_eq!(refused, Err(ProposeError::NotLeader { leader }));
        assert_eq!(masters.raft(id).metrics().role, "follower");
        assert_eq!(masters.raft(id).members().len(), 3);
    }
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_leader_without_a_majority_steps_down() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    let leader = masters.leader().await;
    let others: Vec<_> = [1, 2, 3]
        .map(master)
        .into_iter()
        .filter(|id| *id != leader)
        .collect();
    for id in &others {
        masters.stop(*id).await;
    }
    let raft = masters.raft(leader);
    let mut leadership = raft.leadership();
    let gone = leadership.wait_for(Option::is_none);
    soon("it steps down", gone).await.expect("it runs");
    let refused = soon("a response", raft.propose(note("one"))).await;
    assert!(
        matches!(
            refused,
            Err(ProposeError::Unavailable { .. } | ProposeError::NotLeader { .. })
        ),
        "{refused:?}"
    );
    assert!(subjects(&raft.states().borrow()).is_empty());

    masters.restart(others[0]).await.expect("it starts");
    masters.propose(&note("two")).await;
    masters.agree_on("two").await;
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_master_that_is_far_behind_gets_a_snapshot() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    let leader = masters.leader().await;
    let late = [1, 2, 3].map(master).into_iter().find(|id| *id != leader);
    let late = late.expect("a follower");
    masters.stop(late).await;
    // More entries than Raft keeps after a snapshot. They are proposed one at a time, since
    // concurrent ones share an entry.
    for i in 0..2_600 {
        let done = masters.raft(leader).propose(note(i)).await;
        done.expect("it commits");
    }
    let snapshot = masters.dir(late).join("state").join("snapshot.json");
    assert!(!snapshot.exists());
    masters.restart(late).await.expect("it starts");
    masters.propose(&note("last")).await;
    let state = masters.agree_on("last").await;
    assert!(state.config().is_some());
    assert!(snapshot.exists(), "it caught up from a snapshot");

    // A restart loads the installed snapshot.
    masters.stop(late).await;
    masters.restart(late).await.expect("it starts");
    assert_eq!(masters.agree_on("last").await, state);
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_commands_share_an_entry() {
    let mut masters = Masters::start(1).await;
    masters.propose(&create()).await;
    let raft = masters.raft(masters.leader().await);
    let before = raft.metrics().applied;
    let names: Vec<String> = (0..300).map(|i| i.to_string()).collect();
    // Propose them all concurrently.
    let proposed = names.iter().map(|name| raft.propose(note(name)));
    for done in join_all(proposed).await {
        done.expect("it commits");
    }
    assert_eq!(subjects(&raft.states().borrow()).len(), names.len());
    let entries = raft.metrics().applied - before;
    assert!(entries < 300, "{entries} entries for 300 commands");
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_master_leads_and_survives_a_restart() {
    let mut masters = Masters::start(1).await;
    masters.propose(&create()).await;
    masters.propose(&note("one")).await;
    let too_large = masters
        .raft(master(1))
        .propose(note("x".repeat(COMMAND_BYTES_MAX)));
    assert!(matches!(
        too_large.await,
        Err(ProposeError::TooLarge { .. })
    ));
    masters.stop(master(1)).await;
    masters.restart(master(1)).await.expect("it starts");
    let state = masters.agree_on("one").await;
    assert_eq!(subjects(&state), ["one"]);
    masters.leader().await;
    assert_eq!(masters.raft(master(1)).metrics().role, "leader");
    let failed = masters.raft(master(1)).failed();
    let quiet = tokio::time::timeout(Duration::from_millis(1), failed).await;
    assert!(quiet.is_err(), "nothing failed");
    masters.stop_all().await;
}
