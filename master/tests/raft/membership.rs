//! Membership changes: masters that are added, removed, moved, wiped or restored.

use std::collections::BTreeSet;

use catena_master::raft::{Fatal, InitMode, MembershipChange, MembershipError, ProposeError};
use catena_proto::ids::MasterId;
use catena_testkit::{eventually, ports, soon};
use tokio::net::TcpListener;

use crate::raft::harness::{Masters, create, master, note, subjects};

/// Submits a change to the current leader until it succeeds.
async fn change(masters: &Masters, change: MembershipChange) {
    let until_done = async {
        loop {
            let leader = masters.raft(masters.leader().await);
            match leader.change_membership(&change, false).await {
                Ok(_) => return,
                Err(MembershipError::Propose(_)) => tokio::task::yield_now().await,
                Err(error) => panic!("{change:?}: {error}"),
            }
        }
    };
    soon("the masters are changed", until_done).await;
}

async fn wait_voters(masters: &Masters, ids: &[u64]) {
    let wanted: BTreeSet<MasterId> = ids.iter().copied().map(master).collect();
    eventually(&format!("{ids:?} vote"), async || {
        let voters = masters.raft(masters.leader().await).voters();
        let voters: BTreeSet<_> = voters.iter().map(|info| info.master).collect();
        voters == wanted
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_replaced_master_exits_when_it_comes_back() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    masters.propose(&note("one")).await;
    let dead = master(2);
    masters.stop(dead).await;
    let addr = masters.join(master(4)).await;
    change(&masters, MembershipChange::Add(master(4), addr)).await;
    wait_voters(&masters, &[1, 2, 3, 4]).await;
    change(&masters, MembershipChange::Remove(dead)).await;
    wait_voters(&masters, &[1, 3, 4]).await;
    masters.propose(&note("two")).await;
    let state = masters.agree_on("two").await;
    assert_eq!(subjects(&state), ["one", "two"]);

    masters.restart(dead).await.expect("it starts");
    let fatal = soon(
        "it detects that it is no member",
        masters.raft(dead).failed(),
    )
    .await;
    assert!(
        matches!(&fatal, Fatal::Outside(reason) if reason.contains("removed")),
        "{fatal}"
    );
    assert_eq!(fatal.exit_status(), 3);
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_new_master_gets_an_address_only_after_its_holder_is_removed() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    let (dead, new) = (master(2), master(4));
    masters.stop(dead).await;
    let addr = masters.config(dead, None).addr;
    drop(masters.prepare(new).await);
    masters.moved(new, addr.parse().expect("an address"));
    let listener = TcpListener::bind(&addr).await.expect("free");
    let mut config = masters.config(new, Some(InitMode::Join));
    config.listed.remove(&dead);
    masters.run(config, listener).await.expect("it starts");

    let add = MembershipChange::Add(new, addr);
    eventually("the leader refuses the address", async || {
        let leader = masters.raft(masters.leader().await);
        match leader.change_membership(&add, false).await {
            Err(MembershipError::Propose(_)) => false,
            Err(error) if error.to_string().contains("catena master remove 2") => true,
            other => panic!("{other:?}"),
        }
    })
    .await;
    change(&masters, MembershipChange::Remove(dead)).await;
    change(&masters, add).await;
    wait_voters(&masters, &[1, 3, 4]).await;
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_wiped_master_does_not_count_toward_a_majority() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    let leader = masters.leader().await;
    let mut others = [1, 2, 3].map(master).into_iter().filter(|id| *id != leader);
    let (emptied, stopped) = (others.next().expect("one"), others.next().expect("two"));
    masters.stop(emptied).await;
    for beginning in [InitMode::New, InitMode::Join] {
        let listener = masters.prepare(emptied).await;
        let config = masters.config(emptied, Some(beginning));
        masters.run(config, listener).await.expect("it starts");
        let fatal = soon(
            "it detects that it is no member",
            masters.raft(emptied).failed(),
        )
        .await;
        assert!(
            matches!(&fatal, Fatal::Outside(reason) if reason.contains("another data directory")),
            "{fatal}"
        );
        // Its server keeps running in this test, and must not count toward the majority.
        if masters.running.contains_key(&stopped) {
            masters.stop(stopped).await;
        }
        let refused = masters.raft(leader).propose(note("lost")).await;
        assert!(
            matches!(
                refused,
                Err(ProposeError::Unavailable { .. } | ProposeError::NotLeader { .. })
            ),
            "{refused:?}"
        );
        masters.stop(emptied).await;
    }
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_leader_transfers_leadership_and_can_be_removed() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    for _ in 0..2 {
        let leader = masters.leader().await;
        let next = [1, 2, 3].map(master).into_iter().find(|id| *id != leader);
        let next = next.expect("another one");
        change(&masters, MembershipChange::Transfer(Some(next))).await;
        assert_eq!(masters.leader().await, next);
    }
    let leader = masters.leader().await;
    change(&masters, MembershipChange::Remove(leader)).await;
    let left: Vec<u64> = (1..=3).filter(|id| master(*id) != leader).collect();
    masters.stop(leader).await;
    wait_voters(&masters, &left).await;
    masters.propose(&note("one")).await;
    masters.agree_on("one").await;
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn masters_that_have_all_moved_reconnect_through_their_configs() {
    let mut masters = Masters::start(3).await;
    masters.propose(&create()).await;
    masters.propose(&note("one")).await;
    masters.agree_on("one").await;
    masters.stop_all().await;
    let mut listeners = Vec::new();
    for id in [1, 2, 3].map(master) {
        let listener = TcpListener::bind(ports::free()).await.expect("a port");
        masters.moved(id, listener.local_addr().expect("an address"));
        listeners.push((id, listener));
    }
    for (id, listener) in listeners {
        let config = masters.config(id, None);
        masters.run(config, listener).await.expect("it starts");
    }
    masters.propose(&note("two")).await;
    masters.agree_on("two").await;
    eventually("the membership has the new addresses", async || {
        let voters = masters.raft(masters.leader().await).voters();
        voters
            .iter()
            .all(|info| info.addr == masters.config(info.master, None).addr)
    })
    .await;
    masters.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_state_reaches_masters_that_never_had_it() {
    let mut lost = Masters::start(1).await;
    lost.propose(&create()).await;
    lost.propose(&note("one")).await;
    let state = lost.agree_on("one").await;
    lost.stop_all().await;

    let mut masters = Masters::start_from(3, &InitMode::Restored(state)).await;
    let restored = masters.agree_on("one").await;
    assert_eq!(subjects(&restored), ["one"]);
    masters.propose(&note("two")).await;
    masters.agree_on("two").await;
    masters.stop_all().await;
    for id in [1, 2, 3].map(master) {
        masters.restart(id).await.expect("it starts");
    }
    let again = masters.agree_on("two").await;
    assert_eq!(subjects(&again), ["one", "two"]);
    masters.stop_all().await;
}
