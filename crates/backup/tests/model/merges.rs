//! Backups across merges.

use std::time::Duration;

use catena_backup::ship::{Options, Shipper};
use catena_proto::config::KeyRange;
use catena_proto::ids::ShardId;

use super::splits::{backed_up, check_random_run, ship};
use super::transactions::{ALL, OTHER, created, transaction};
use super::world::{CLUSTER, Clock, SHARD};
use super::{RETENTION_MS, Rig, settle};

const CLOCKS: [Clock; 2] = [Clock::Earlier, Clock::Left];

impl Rig {
    pub(super) fn split_some(&self) {
        let mut world = self.world.lock();
        world.decide_split();
        world.commit_split();
    }

    pub(super) fn merge_some(&self) {
        let mut world = self.world.lock();
        let clock = CLOCKS[world.rng.index(CLOCKS.len())];
        if let Some(right) = world.pick_right() {
            world.merge(right, clock);
        }
    }

    fn merge(&self, right: ShardId, clock: Clock) {
        assert!(self.world.lock().merge(right, clock));
    }

    fn publish(&self) {
        self.world.lock().publish();
    }

    /// Returns a rig with copies of two shards whose clocks are far apart, their node, and the time
    /// of the first copy. The schedule is the default one.
    async fn with_neighbors(seed: u64) -> (Self, Shipper, u64) {
        let (rig, node) = Self::with_default_schedule(seed).await;
        let since_ms = rig.now_ms();
        rig.world.lock().is_spread = false;
        rig.split(SHARD, "k06");
        rig.publish();
        rig.world.lock().drift(OTHER, 4000);
        rig.write(20);
        settle(&node).await;
        rig.write(6);
        (rig, node, since_ms)
    }

    async fn problems(&self, to_ms: Option<u64>) -> Vec<String> {
        let problems = self.restore(to_ms).await.0.problems;
        problems.iter().map(ToString::to_string).collect()
    }

    async fn assert_restores(&self, to_ms: Option<u64>) {
        let (plan, rows) = self.restore(to_ms).await;
        let expected = self.world.lock().rows_at(to_ms.unwrap_or(u64::MAX));
        assert_eq!((plan.problems, rows), (Vec::new(), expected), "{to_ms:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn every_listed_time_restores_the_state_of_that_time_under_faults_splits_and_merges() {
    let seeds = std::env::var("CATENA_TEST_SEEDS").map_or(2, |text| text.parse().expect("a count"));
    // In these two, gaps hide splits, and shards are recovered before they are merged.
    for seed in (1..=seeds).chain([19, 71]) {
        assert!(check_random_run(seed, true).await > 2);
    }
}

#[tokio::test]
async fn the_log_of_a_guessed_ancestor_lists_no_time_at_which_a_shard_existed() {
    let (rig, node, _) = backed_up(1).await;
    let middle = rig.split(SHARD, "k02");
    let right = rig.split(middle, "k06");
    rig.world.lock().lose_records(right, 0);
    for _ in 0..2 {
        rig.write(6);
        settle(&node).await;
    }
    let at_ms = rig.now_ms();
    rig.merge(right, Clock::Left);
    rig.merge(middle, Clock::Left);
    // These merges make the config forget the parent of `right`.
    for _ in 0..2 {
        rig.merge(rig.split(SHARD, "k09"), Clock::Left);
    }
    rig.publish();
    ship(&node).await;
    let log = rig.objects_in(&format!("shard-{middle}/log/"));
    let copies = rig.objects_in(&format!("shard-{right}/copies/"));
    for path in copies.iter().chain([&log[0]]) {
        std::fs::remove_file(path).expect("an object");
    }

    assert_ne!(rig.problems(Some(at_ms)).await, [""; 0]);
    let summary = rig.open().await.summarize().await.expect("a summary");
    let is_listed = |(from, to): &(u64, u64)| (from..=to).contains(&&at_ms);
    assert!(!summary.windows.iter().any(is_listed), "{summary:?}");
}

#[tokio::test]
async fn the_present_is_listed_after_a_gap_has_hidden_the_second_merge_of_a_shard() {
    let (rig, node, _) = backed_up(1).await;
    rig.split(SHARD, "k06");
    rig.merge(OTHER, Clock::Left);
    ship(&node).await;
    rig.world.lock().undo_merge(false);
    rig.write(6);
    settle(&node).await;
    rig.merge(OTHER, Clock::Left);
    rig.publish();
    rig.write(20);
    rig.world.lock().trim();
    rig.wait(600);
    settle(&node).await;
    rig.assert_restores_from(rig.now_ms(), 1).await;
}

#[tokio::test]
async fn a_merge_needs_no_new_copy_and_keeps_every_ttl_with_and_without_masters() {
    for (clock, has_masters) in CLOCKS.into_iter().cycle().zip([true, false, false, true]) {
        let (rig, node, since_ms) = Rig::with_neighbors(1).await;
        let before_ms = rig.now_ms();
        rig.merge(OTHER, clock);
        if has_masters {
            rig.publish();
        }
        rig.write(3);
        settle(&node).await;
        assert_eq!(rig.objects_in("/copies/").len(), 2);
        assert_eq!(node.age(), Duration::ZERO);
        rig.assert_restores_from(since_ms, 41).await;
        for at_ms in before_ms..before_ms + 6 {
            rig.assert_restores(Some(at_ms)).await;
        }
        let summary = rig.open().await.summarize().await.expect("a summary");
        assert_eq!(summary.shards.len(), 1);
    }
}

#[tokio::test]
async fn skips_merges_and_splits_without_timestamps_leave_every_time_restorable() {
    for (clock, later_writes, splits) in [
        (Clock::Left, 0, false),
        (Clock::Left, 4, false),
        (Clock::Left, 0, true),
        (Clock::Left, 4, true),
    ] {
        let (rig, node, _) = Rig::with_neighbors(1).await;
        ship(&node).await;
        let since_ms = rig.now_ms();
        // The left log must skip past these.
        (0..12).for_each(|_| rig.world.lock().write_to(OTHER));
        rig.world.lock().outage_after_seal_ms = Some(60);
        rig.merge(OTHER, clock);
        rig.wait(20);
        if splits {
            rig.world.lock().has_timestamps = false;
            rig.split(SHARD, "k08");
            rig.world.lock().has_timestamps = true;
        }
        rig.publish();
        rig.write(later_writes);
        rig.wait(20);
        settle(&node).await;
        rig.wait(20);
        ship(&node).await;
        rig.assert_restores_from(since_ms, 9).await;
    }
}

#[tokio::test]
async fn older_releases_refuse_what_a_merge_writes_and_nothing_before() {
    let (rig, node, _) = Rig::with_neighbors(1).await;
    let newer = || {
        let is_newer = |path: &&_| std::fs::read(path).expect("an object")[7] > 4;
        rig.objects().iter().filter(is_newer).count()
    };
    rig.world.lock().set_sealed(OTHER, true);
    settle(&node).await;
    assert_eq!(newer(), 0);
    rig.merge(OTHER, Clock::Earlier);
    rig.publish();
    settle(&node).await;
    assert_eq!(newer(), 3, "the seal, the merge record and the config");
}

#[tokio::test]
async fn every_range_has_its_rows_across_merges_of_the_same_keys() {
    let (rig, node, _) = Rig::with_neighbors(2).await;
    let mut times = Vec::new();
    let mut pass = || {
        rig.write(5);
        times.push(rig.now_ms());
    };
    // A right shard with a lower ID than the left one, and later splits at the old key and beside
    // it.
    let middle = rig.split(SHARD, "k03");
    pass();
    rig.merge(OTHER, Clock::Left);
    pass();
    let again = rig.split(middle, "k06");
    rig.world.lock().drift(again, 2000);
    pass();
    rig.merge(middle, Clock::Left);
    rig.merge(again, Clock::Left);
    pass();
    rig.split(SHARD, "k08");
    rig.publish();
    pass();
    ship(&node).await;
    let backup = rig.open().await;
    for (start, end) in [(0, 12), (1, 2), (2, 7), (4, 5), (6, 7), (7, 10), (9, 12)] {
        let range = KeyRange {
            start: format!("k{start:02}").into(),
            end: Some(format!("k{end:02}").into()),
        };
        for to_ms in &times {
            let plan = backup.plan_range(Some(*to_ms), &range).await;
            let (plan, mut rows) = (plan.expect("a plan"), Vec::new());
            for shard in plan.shards {
                let mut batches = backup.rows(shard);
                while let Some(batch) = batches.next().await.expect("rows") {
                    rows.extend(batch);
                }
            }
            let mut expected = rig.world.lock().rows_at(*to_ms);
            expected.retain(|row| range.contains(&row.key));
            let case = format!("{range:?} {to_ms}");
            assert_eq!((plan.problems, rows), (Vec::new(), expected), "{case}");
        }
    }
}

#[tokio::test]
async fn the_node_with_the_merge_record_uploads_a_right_shard_that_had_no_copy_and_no_tail() {
    let (rig, node, since_ms) = backed_up(3).await;
    rig.world.lock().is_spread = true;
    let right = rig.split(SHARD, "k04");
    rig.write(12);
    rig.merge(right, Clock::Left);
    rig.write(2);
    ship(&node).await;
    assert_eq!(node.age(), Duration::ZERO);
    rig.assert_restores_from(since_ms, 17).await;
}

#[tokio::test]
async fn the_other_replicas_upload_a_merged_shard_and_raise_no_alarm_for_it() {
    let (rig, node, since_ms) = Rig::with_neighbors(4).await;
    node.check().await;
    // Node 2 becomes the tail with the left log alone.
    rig.merge(OTHER, Clock::Earlier);
    rig.world.lock().hidden = Some(OTHER);
    rig.world.lock().is_spread = true;
    rig.world.lock().append_tail(2);
    let tail = rig.start_with(2, Options::default());
    ship(&tail).await;
    assert_ne!(rig.problems(None).await, [""; 0]);
    assert!(tail.gap_alarm().is_some());
    rig.world.lock().hidden = None;
    let member = rig.start_with(1, Options::default());
    for _ in 0..16 {
        rig.interval(&[&member, &tail]).await;
    }
    assert!(member.alarm().is_none() && tail.alarm().is_none());
    assert!(!member.needs_replica(OTHER));
    rig.assert_restores_from(since_ms, 4999).await;
    for at_ms in (since_ms..since_ms + 400).step_by(31) {
        rig.assert_restores(Some(at_ms)).await;
    }
}

#[tokio::test]
async fn the_latest_state_has_both_shards_while_only_the_config_knows_of_their_merge() {
    let (rig, node, _) = Rig::with_neighbors(5).await;
    rig.world.lock().stall(SHARD);
    let expected = rig.world.lock().rows_at(u64::MAX);
    rig.merge(OTHER, Clock::Left);
    rig.publish();
    rig.write(5);
    settle(&node).await;
    assert_eq!(rig.latest().await, expected);
    assert_ne!(rig.problems(Some(rig.now_ms())).await, [""; 0]);
}

#[tokio::test]
async fn a_merge_that_a_gap_hides_never_brings_the_right_shard_back() {
    for has_masters in [false, true] {
        let (rig, node, _) = Rig::with_neighbors(6).await;
        ship(&node).await;
        let before_ms = rig.now_ms();
        rig.merge(OTHER, Clock::Left);
        if has_masters {
            rig.publish();
        }
        rig.write(12);
        rig.world.lock().trim();
        for _ in 0..6 {
            rig.interval(&[&node]).await;
        }
        assert_ne!(rig.problems(Some(before_ms + 30)).await, [""; 0]);
        rig.assert_restores(Some(before_ms)).await;
        rig.assert_restores_from(rig.now_ms(), 1).await;
    }
}

#[tokio::test]
async fn a_copy_that_a_merge_overtakes_moves_no_deadline_twice() {
    for clock in CLOCKS {
        let (rig, node, _) = Rig::with_neighbors(7).await;
        // The first part must have a deadline.
        while rig.world.lock().rows_at(u64::MAX)[0].ttl.is_none() {
            rig.write(1);
        }
        let since_ms = rig.now_ms();
        rig.wait(86_400_000);
        ship(&node).await;
        rig.world.lock().merge_during_read = Some((OTHER, clock));
        settle(&node).await;
        assert_eq!(rig.objects_in("shard-1/copies/").len(), 2);
        rig.assert_restores_from(since_ms, 40_000_000).await;
    }
}

#[tokio::test]
async fn each_lost_object_around_a_merge_is_named_and_never_changes_a_restore_silently() {
    for has_masters in [false, true] {
        let (rig, node, _) = Rig::with_neighbors(8).await;
        let before_ms = rig.now_ms();
        rig.merge(OTHER, Clock::Left);
        if has_masters {
            rig.publish();
        }
        rig.write(4);
        ship(&node).await;
        rig.assert_each_loss_is_noticed(before_ms).await;
    }
}

#[tokio::test]
async fn a_loss_in_a_merged_shard_spares_the_other_keys_and_gets_a_new_copy() {
    let (rig, node, _) = Rig::with_neighbors(9).await;
    ship(&node).await;
    let before = rig.world.lock().rows_at(u64::MAX);
    rig.merge(OTHER, Clock::Left);
    rig.write(4);
    ship(&node).await;
    std::fs::remove_file(rig.objects_in("shard-2/log/").pop().expect("the seal")).expect("a file");
    let (plan, rows) = rig.restore(None).await;
    assert!(plan.problems[0].object().is_some());
    assert_eq!(rows, before, "the closest intact state");
    let left_keys = KeyRange::prefix("k02".into());
    let plan = rig.open().await.plan_range(None, &left_keys).await;
    assert_eq!(plan.expect("a plan").problems, []);
    for _ in 0..3 {
        rig.interval(&[&node]).await;
    }
    assert!(node.gap_alarm().is_some());
    assert_eq!(node.age(), Duration::ZERO);
    rig.assert_restores(None).await;
}

#[tokio::test]
async fn a_merge_that_was_undone_applies_only_to_its_own_times() {
    for (by_thaw, is_published) in [(false, false), (false, true), (true, false), (true, true)] {
        let (rig, node, _) = Rig::with_neighbors(10).await;
        let mut times = vec![Some(rig.now_ms()), None];
        rig.merge(OTHER, Clock::Left);
        if is_published {
            rig.publish();
        }
        for merges_again in [None, Some(false), Some(true)] {
            match merges_again {
                None => {}
                Some(false) => rig.world.lock().undo_merge(by_thaw),
                Some(true) => rig.merge(OTHER, Clock::Left),
            }
            settle(&node).await;
            rig.write(9);
            times.push(Some(rig.now_ms()));
            settle(&node).await;
            rig.wait(1000);
            for to_ms in &times {
                rig.assert_restores(*to_ms).await;
            }
            assert_eq!(rig.open().await.verify().await, Ok(Vec::new()));
        }
    }
}

#[tokio::test]
async fn ended_shards_leave_the_store_once_no_retained_time_needs_them() {
    let (rig, node, _) = backed_up(11).await;
    let mut right = rig.split(SHARD, "k01");
    // Like time-ordered keys: the newest shard splits, and the first one takes over the oldest.
    for no in 0..24 {
        let next = rig.split(right, &format!("k01/{no:02}"));
        rig.write(2);
        if no % 3 > 0 {
            settle(&node).await;
        }
        rig.merge(
            std::mem::replace(&mut right, next),
            CLOCKS[no % CLOCKS.len()],
        );
        rig.publish();
        rig.wait(300);
        settle(&node).await;
        if no % 4 == 3 && no > 4 {
            let from_ms = rig.now_ms() - RETENTION_MS;
            rig.assert_restores_from(from_ms, 499).await;
        }
    }
    let cluster = rig.dir.path().join(CLUSTER.to_string());
    let directories = || {
        let names = std::fs::read_dir(&cluster).expect("a directory").flatten();
        names
            .filter(|entry| entry.file_name().to_string_lossy().starts_with("shard-"))
            .count()
    };
    assert!(directories() <= 16, "{}", directories());
    for _ in 0..8 {
        rig.wait(600);
        settle(&node).await;
    }
    assert_eq!(directories(), 2);
    assert!(rig.objects_in("shard-1/copies/").len() <= 4);
    rig.assert_restores_from(rig.now_ms() - RETENTION_MS, 499)
        .await;
}

#[tokio::test]
async fn a_merge_is_left_out_if_its_right_shard_has_part_of_an_excluded_transaction() {
    for (records, keys) in [(1, 0), (4, 2)] {
        let (rig, node) = Rig::with_two_shards(1).await;
        let last = rig.split(OTHER, "k09");
        settle(&node).await;
        let mut transaction = transaction(1, &[7, 10]);
        rig.advance(&mut transaction, records);
        rig.world.lock().stall(last);
        rig.advance(&mut transaction, ALL);
        rig.merge(OTHER, Clock::Earlier);
        rig.publish();
        settle(&node).await;
        assert_eq!(created(&rig.latest().await, 1), keys);
        rig.copy_again(&node).await;
        assert_eq!(created(&rig.latest().await, 1), keys);
    }
}

#[tokio::test]
async fn a_position_in_a_shard_that_has_left_the_store_holds_nothing_back() {
    let (rig, node, _) = backed_up(12).await;
    let right = rig.split(SHARD, "k04");
    rig.split(right, "k08");
    rig.advance(&mut transaction(1, &[5, 9]), ALL);
    rig.merge(right, Clock::Earlier);
    rig.publish();
    for _ in 0..8 {
        rig.wait(600);
        rig.write(2);
        settle(&node).await;
        rig.assert_restores(None).await;
    }
    assert_eq!(rig.objects_in("shard-2/").len(), 0);
}

#[tokio::test]
async fn a_restore_does_not_end_before_a_merge_that_the_config_has_forgotten() {
    let (rig, node) = Rig::with_two_shards(1).await;
    rig.world.lock().stall(SHARD);
    for no in 0..3 {
        assert_eq!(rig.problems(None).await, [""; 0], "{no}");
        let right = rig.split(SHARD, "k03");
        rig.world.lock().write_to(right);
        settle(&node).await;
        rig.merge(right, Clock::Earlier);
        rig.publish();
        settle(&node).await;
    }
    let problems = rig.problems(None).await;
    assert!(
        problems[0].contains("shard 3 may be incomplete"),
        "{problems:?}"
    );
}
