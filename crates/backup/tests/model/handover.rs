//! A new tail that came by a state transfer, and so lacks the records since the last upload.

use std::time::Duration;

use catena_backup::ship::{Options, Shipper};

use super::Rig;
use super::world::SHARD;

/// Returns a rig in which node 2 has just become the tail, both nodes, and a time before that.
async fn handed_over(removes_old_tail: bool) -> (Rig, Shipper, Shipper, u64) {
    let (rig, old) = Rig::with_default_schedule(1).await;
    let since_ms = rig.now_ms();
    rig.write(20);
    rig.world.lock().removed = removes_old_tail.then_some(1);
    rig.world.lock().transfer_to(2);
    let new = rig.start_with(2, Options::default());
    (rig, old, new, since_ms)
}

async fn assert_no_gap(rig: &Rig, new: &Shipper, since_ms: u64) {
    rig.assert_restores_from(since_ms, 4999).await;
    for at_ms in (since_ms..since_ms + 300).step_by(37) {
        assert_eq!(
            rig.restore(Some(at_ms)).await.1,
            rig.world.lock().rows_at(at_ms)
        );
    }
    assert_eq!(
        rig.objects_in("/copies/").len(),
        1,
        "a handover needs no new copy"
    );
    assert_eq!(new.age(), Duration::ZERO);
    assert!(new.alarm().is_none() && new.gap_alarm().is_none());
}

#[tokio::test]
async fn the_previous_tail_uploads_the_rest_also_from_outside_the_chain() {
    let (rig, old, new, since_ms) = handed_over(true).await;
    new.ship_logs().await;
    while old.ship_logs().await {}
    rig.interval(&[&new]).await;
    assert_no_gap(&rig, &new, since_ms).await;
}

#[tokio::test]
async fn a_replica_that_restarted_before_its_last_upload_fills_the_gap_and_is_kept_until_then() {
    for is_removed in [false, true] {
        let (rig, _, new, since_ms) = handed_over(is_removed).await;
        let old = rig.start_with(1, Options::default());
        rig.interval(&[&old]).await;
        assert!(old.needs_replica(SHARD));
        rig.interval(&[&new]).await;
        assert!(new.age() >= Duration::from_secs(10), "{:?}", new.age());
        rig.interval(&[&old, &new]).await;
        assert!(!old.needs_replica(SHARD));
        assert_no_gap(&rig, &new, since_ms).await;
    }
}

#[tokio::test]
async fn a_member_fills_the_gap_of_a_tail_that_was_repaired_in_place() {
    let (rig, member, tail, since_ms) = handed_over(false).await;
    for _ in 0..3 {
        rig.interval(&[&tail, &member]).await;
    }
    assert!(!member.needs_replica(SHARD));
    rig.write(20);
    rig.world.lock().repair(2);
    for _ in 0..3 {
        rig.interval(&[&tail, &member]).await;
    }
    assert_no_gap(&rig, &tail, since_ms).await;
}

#[tokio::test]
async fn a_handover_during_an_outage_of_the_store_leaves_no_gap() {
    let (rig, old, new, since_ms) = handed_over(true).await;
    let aside = rig.dir.path().with_extension("aside");
    new.ship_logs().await;
    std::fs::rename(rig.dir.path(), &aside).expect("a move");
    for _ in 0..20 {
        rig.interval(&[&old, &new]).await;
    }
    assert!(old.needs_replica(SHARD));
    std::fs::rename(&aside, rig.dir.path()).expect("a move");
    for _ in 0..3 {
        rig.interval(&[&new, &old]).await;
    }
    assert_no_gap(&rig, &new, since_ms).await;
}

#[tokio::test]
async fn a_gap_that_nobody_fills_gets_a_new_copy_and_an_alarm_and_holds_no_replica_forever() {
    let (rig, old, new, _) = handed_over(true).await;
    assert!(old.needs_replica(SHARD));
    for _ in 0..14 {
        rig.interval(&[&new]).await;
    }
    assert!(
        new.gap_alarm()
            .expect("an alarm")
            .detail
            .contains("no node has the log")
    );
    assert_eq!(new.age(), Duration::ZERO);
    let windows = rig
        .open()
        .await
        .summarize()
        .await
        .expect("a summary")
        .windows;
    assert_eq!(windows.len(), 2);
    rig.wait(600_000);
    assert!(!old.needs_replica(SHARD));
}

#[tokio::test]
async fn a_tail_that_does_not_back_up_makes_the_other_members_raise_the_alarm() {
    let (rig, node) = Rig::with_default_schedule(2).await;
    rig.world.lock().append_tail(2);
    for _ in 0..14 {
        rig.interval(&[&node]).await;
    }
    assert!(
        node.alarm()
            .expect("an alarm")
            .detail
            .contains("its tail, node 2")
    );
    assert_eq!(node.age(), Duration::from_secs(70));
    let tail = rig.start_with(2, Options::default());
    rig.interval(&[&tail, &node]).await;
    assert!(node.alarm().is_none());
}
