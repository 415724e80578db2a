//! Masters on a slow network, and with connections that go silent.

use std::time::Duration;

use catena_master::raft::Timing;
use catena_testkit::eventually;

use crate::raft::harness::{Masters, create, master, note};

/// Elects a leader, commits, loses the leader, commits again, and takes the old leader back.
async fn fails_over(rtt: Duration, timing: Timing) {
    let mut masters = Masters::start_behind_relays(3, rtt, timing).await;
    masters.propose(&create()).await;
    masters.propose(&note("before")).await;
    let old = masters.leader().await;
    masters.stop(old).await;
    masters.propose(&note("after")).await;
    masters.restart(old).await.expect("it starts");
    masters.agree_on("after").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_default_timing_works_at_a_round_trip_of_200_ms() {
    fails_over(Duration::from_millis(200), Timing::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_longer_election_timeout_works_at_a_round_trip_above_the_default_one() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let timing = Timing::new(Some(Duration::from_millis(1400)), None).expect("valid");
    fails_over(Duration::from_millis(550), timing).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn leadership_transfers_among_five_masters_at_a_round_trip_of_200_ms() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let rtt = Duration::from_millis(200);
    let masters = Masters::start_behind_relays(5, rtt, Timing::default()).await;
    masters.propose(&create()).await;
    masters.propose(&note("before")).await;
    masters.transfer_to(master(3)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_reports_a_silent_master_and_redials_it() {
    let masters = Masters::start_behind_relays(3, Duration::ZERO, Timing::default()).await;
    masters.propose(&create()).await;
    masters.propose(&note("before")).await;
    masters.agree_on("before").await;
    let leader = masters.leader().await;
    let victim = master(leader.get() % 3 + 1);
    let reported = || {
        let all = masters.running.values();
        let reports = all.flat_map(|running| running.raft.unreachable());
        reports.map(|(id, _)| id).collect::<Vec<_>>()
    };

    masters.relays[&victim].block();
    masters.propose(&note("during")).await;
    eventually("the leader reports it", async || reported() == [victim]).await;
    masters.relays[&victim].unblock();
    masters.agree_on("during").await;
    eventually("the report ends", async || reported().is_empty()).await;
}
