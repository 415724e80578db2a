//! Backups across splits.

use std::time::Duration;

use catena_backup::ship::Shipper;
use catena_proto::ids::ShardId;

use super::world::SHARD;
use super::{RETENTION_MS, Rig, settle};

impl Rig {
    pub(super) fn split(&self, parent: ShardId, at: &str) -> ShardId {
        self.world.lock().split(parent, at.as_bytes())
    }

    pub(super) fn wait(&self, ms: u64) {
        self.world.lock().now_ms += ms;
    }

    /// Checks that the backup is intact, and that it lists and restores every `step`th millisecond
    /// from `from_ms` on, and the latest state.
    pub(super) async fn assert_restores_from(&self, from_ms: u64, step: usize) {
        let (backup, now) = (self.open().await, self.now_ms());
        assert_eq!(backup.verify().await, Ok(Vec::new()));
        let windows = backup.summarize().await.expect("a summary").windows;
        let is_complete = |window: &(u64, u64)| window.0 <= from_ms && window.1 == now;
        assert!(
            windows.iter().any(is_complete),
            "{from_ms} {now} {windows:?}"
        );
        let times = (from_ms..now).step_by(step).chain([now]).map(Some);
        for to_ms in times.chain([None]) {
            let (plan, rows) = self.restore(to_ms).await;
            assert_eq!(plan.problems, [], "{to_ms:?}");
            assert!(
                plan.shards
                    .windows(2)
                    .all(|pair| !pair[0].may_divide_batches(&pair[1])),
                "{to_ms:?}"
            );
            let expected = self.world.lock().rows_at(to_ms.unwrap_or(now));
            assert_eq!(rows, expected, "{to_ms:?}");
        }
    }

    /// Removes and corrupts each object in turn. Checks that it is named, and that a restore to
    /// `before_ms`, to the present or to the latest state has a problem or the right rows.
    pub(super) async fn assert_each_loss_is_noticed(&self, before_ms: u64) {
        let (now, objects) = (self.now_ms(), self.objects());
        for (path, is_missing) in objects
            .iter()
            .flat_map(|path| [(path, true), (path, false)])
        {
            let name = path.strip_prefix(self.dir.path()).expect("inside").to_str();
            let intact = std::fs::read(path).expect("an object");
            if is_missing {
                std::fs::remove_file(path)
            } else {
                std::fs::write(path, &intact[..intact.len() - 1])
            }
            .expect("a fault");
            let backup = self.open().await;
            let problems = backup.verify().await.unwrap_or_else(|why| vec![why]);
            let is_named = problems.iter().any(|problem| problem.object() == name);
            assert!(is_named, "{name:?}: {problems:?}");
            for to_ms in [None, Some(now), Some(before_ms)] {
                if backup
                    .plan(to_ms)
                    .await
                    .is_ok_and(|plan| plan.problems.is_empty())
                {
                    let expected = self.world.lock().rows_at(to_ms.unwrap_or(now));
                    assert_eq!(self.restore(to_ms).await.1, expected, "{name:?} {to_ms:?}");
                }
            }
            std::fs::write(path, intact).expect("the object");
        }
    }
}

/// Returns a backed-up shard with many keys, its node, and the time of its first copy.
pub(super) async fn backed_up(seed: u64) -> (Rig, Shipper, u64) {
    let rig = Rig::new(seed);
    rig.write(60);
    let node = rig.start(1);
    settle(&node).await;
    let since_ms = rig.now_ms();
    (rig, node, since_ms)
}

pub(super) async fn ship(node: &Shipper) {
    while node.ship_logs().await {}
}

/// Runs random steps in which the config is ahead of the splits, behind them, or never changes.
async fn run_with_splits(rig: &Rig, loses_log: bool, has_masters: bool, merges: bool) {
    let mut nodes = [rig.start(1), rig.start(2)];
    settle(&nodes[0]).await;
    rig.world.lock().has_faults = true;
    for _ in 0..220 {
        let (step, at) = {
            let rng = &mut rig.world.lock().rng;
            (rng.below(if merges { 58 } else { 48 }), rng.index(2))
        };
        match step {
            0..=11 => rig.write(2),
            12..=21 => drop(nodes[at].ship_logs().await),
            22..=24 => drop(nodes[at].check().await),
            25..=30 => nodes[at].maintain_copies().await,
            31..=33 => nodes[at] = rig.start(at as u64 + 1),
            34..=35 => rig.world.lock().tail = at as u64 + 1,
            36..=37 => rig.world.lock().decide_split(),
            38..=40 => rig.world.lock().commit_split(),
            41..=43 if has_masters => rig.world.lock().publish(),
            44..=45 if loses_log => rig.world.lock().trim(),
            46 if loses_log => rig.world.lock().recover(),
            48..=51 => rig.split_some(),
            52..=56 => rig.merge_some(),
            57 if loses_log && has_masters => rig.world.lock().undo_merge(false),
            _ => rig.wait(100),
        }
    }
    rig.world.lock().has_faults = false;
    for node in nodes.iter().cycle().take(4) {
        settle(node).await;
    }
}

/// Checks the listed times and the restores after random steps. Returns the number of shards.
pub(super) async fn check_random_run(seed: u64, merges: bool) -> usize {
    let (rig, loses_log) = (Rig::new(seed), seed % 2 == 1);
    rig.world.lock().is_spread = seed % 4 >= 2;
    let began_ms = rig.now_ms();
    run_with_splits(&rig, loses_log, !seed.is_multiple_of(3), merges).await;
    let (backup, now) = (rig.open().await, rig.now_ms());
    assert_eq!(backup.verify().await, Ok(Vec::new()), "seed {seed}");
    let windows = backup.summarize().await.expect("a summary").windows;
    let from_max = if loses_log {
        now
    } else {
        began_ms.max(now - RETENTION_MS)
    };
    let is_complete = |window: &(u64, u64)| window.0 <= from_max && window.1 == now;
    assert!(
        windows.iter().any(is_complete),
        "seed {seed} at {now}: {windows:?}"
    );
    let edges = windows
        .iter()
        .flat_map(|(from, to)| [from - 1, *from, *to, to + 1]);
    for at in (now - 2 * RETENTION_MS..now).step_by(131).chain(edges) {
        let (plan, rows) = rig.restore(Some(at)).await;
        if windows.iter().any(|(from, to)| (*from..=*to).contains(&at)) {
            assert_eq!(plan.problems, [], "seed {seed} at {at}");
        }
        if plan.problems.is_empty() {
            assert_eq!(rows, rig.world.lock().rows_at(at), "seed {seed} at {at}");
        }
    }
    let (plan, rows) = rig.restore(None).await;
    assert_eq!(plan.problems, [], "seed {seed}");
    let world = rig.world.lock();
    assert_eq!(rows, world.rows_at(now), "seed {seed}");
    world.shard_count()
}

#[tokio::test]
async fn every_listed_time_restores_the_state_of_that_time_under_faults_and_splits() {
    let seeds = std::env::var("CATENA_TEST_SEEDS").map_or(2, |text| text.parse().expect("a count"));
    let mut shards_max = 0;
    for seed in 1..=seeds {
        shards_max = shards_max.max(check_random_run(seed, false).await);
    }
    assert!(shards_max > 2);
}

#[tokio::test]
async fn children_without_a_copy_or_a_config_are_restorable_and_raise_no_alarm() {
    let (rig, node, since_ms) = backed_up(1).await;
    rig.write(4);
    let before_ms = rig.now_ms();
    let child = rig.split(SHARD, "k04");
    rig.write(8);
    rig.split(child, "k08");
    rig.split(SHARD, "k02");
    rig.write(12);
    ship(&node).await;
    rig.assert_restores_from(since_ms, 7).await;

    // Before the splits there is one shard, whose objects are read once.
    let backup = rig.open().await;
    let plan = backup.plan(Some(before_ms)).await.expect("a plan");
    let shards: Vec<_> = plan.shards.iter().map(|shard| shard.shard).collect();
    assert_eq!(shards, [SHARD]);
    assert!(backup.downloaded().objects() < rig.objects().len() as u64);

    // Another node takes over, and learns of the splits from the first one's checkpoint.
    rig.world.lock().tail = 2;
    let node = rig.start(2);
    ship(&node).await;
    rig.wait(61_000);
    ship(&node).await;
    assert_eq!(node.age(), Duration::ZERO);
    assert!(node.alarm().is_none());
}

#[tokio::test]
async fn a_child_whose_split_the_backup_missed_is_stale_until_it_has_a_copy() {
    let (rig, node, since_ms) = backed_up(2).await;
    rig.write(2);
    ship(&node).await;
    let child = rig.split(SHARD, "k06");
    for shard in [SHARD, child].repeat(8) {
        rig.world.lock().write_to(shard);
    }
    rig.world.lock().trim();
    for _ in 0..3 {
        ship(&node).await;
    }
    rig.wait(61_000);
    ship(&node).await;
    let alarm = node.alarm().expect("an alarm").detail;
    assert!(alarm.contains("full copy is not finished"), "{alarm}");
    assert_ne!(rig.restore(None).await.0.problems, []);
    let (plan, rows) = rig.restore(Some(since_ms)).await;
    assert_eq!(plan.problems, []);
    assert_eq!(rows, rig.world.lock().rows_at(since_ms));
    settle(&node).await;
    assert!(node.alarm().is_none());
    rig.assert_restores_from(rig.now_ms(), 1).await;
}

#[tokio::test]
async fn a_parent_that_is_idle_since_its_split_does_not_vouch_for_its_child() {
    let (rig, node, _) = backed_up(3).await;
    rig.world.lock().is_spread = true;
    let child = rig.split(SHARD, "k01");
    (0..5).for_each(|_| rig.world.lock().write_to(child));
    ship(&node).await;
    ship(&node).await;
    let (plan, _) = rig.restore(Some(rig.now_ms())).await;
    let problems: Vec<_> = plan.problems.iter().map(ToString::to_string).collect();
    assert_eq!(problems, ["the backup of shard 2 ends before that time"]);
}

#[tokio::test]
async fn the_latest_state_is_the_parents_while_only_the_child_has_uploaded_since_the_split() {
    let (rig, _, since_ms) = backed_up(4).await;
    rig.world.lock().is_spread = true;
    rig.write(3);
    rig.split(SHARD, "k06");
    rig.write(6);
    ship(&rig.start(2)).await;
    let (plan, rows) = rig.restore(None).await;
    assert_eq!(plan.problems, []);
    assert_eq!(rows, rig.world.lock().rows_at(since_ms));
}

#[tokio::test]
async fn a_copy_that_a_split_interrupts_serves_only_the_parent() {
    // The first key is within the copy's first part, and the second one beyond it.
    for at in ["k01", "k07"] {
        let (rig, node, since_ms) = backed_up(5).await;
        rig.wait(600);
        rig.write(5);
        ship(&node).await;
        rig.world.lock().split_after_read = Some(at.into());
        node.maintain_copies().await;
        rig.write(10);
        ship(&node).await;
        let summary = rig.open().await.summarize().await.expect("a summary");
        let copies: Vec<_> = summary
            .shards
            .iter()
            .map(|shard| shard.copies.len())
            .collect();
        assert_eq!(copies, [2, 0]);
        rig.assert_restores_from(since_ms, 23).await;
    }
}

#[tokio::test]
async fn a_parent_keeps_what_its_descendants_need_and_no_longer() {
    let (rig, node, _) = backed_up(6).await;
    rig.world.lock().is_spread = true;
    // Node 1 has shards 1 and 3. Node 2 has shard 2, and takes no copy at first.
    let other = rig.start(2);
    let child = rig.split(SHARD, "k04");
    rig.write(6);
    rig.split(child, "k08");
    let pass = async |other_copies: bool| {
        rig.wait(600);
        rig.write(3);
        settle(&node).await;
        if other_copies {
            settle(&other).await
        } else {
            ship(&other).await
        }
    };
    for _ in 0..5 {
        pass(false).await;
    }
    rig.assert_restores_from(rig.now_ms() - RETENTION_MS, 401)
        .await;
    for _ in 0..5 {
        pass(true).await;
        let from_ms = rig.now_ms() - RETENTION_MS;
        rig.assert_restores_from(from_ms, 701).await;
    }
    let summary = rig.open().await.summarize().await.expect("a summary");
    assert!(summary.shards.iter().all(|shard| shard.copies.len() <= 4));
}

#[tokio::test]
async fn a_parent_keeps_what_a_grandchild_needs_after_the_child_has_its_own_copies() {
    let (rig, node, _) = backed_up(7).await;
    // Shard 2 only takes an ID, so that the child is on node 1 and the grandchild on node 2.
    rig.world.lock().is_spread = true;
    let other = rig.start(2);
    rig.split(SHARD, "k11");
    settle(&other).await;
    let child = rig.split(SHARD, "k04");
    rig.write(6);
    let grandchild = rig.split(child, "k08");
    for _ in 0..5 {
        rig.wait(600);
        rig.write(4);
        settle(&node).await;
        ship(&other).await;
    }
    let summary = rig.open().await.summarize().await.expect("a summary");
    let last = summary.shards.last().expect("shards");
    assert_eq!((last.shard, last.copies.len()), (grandchild, 0));
    rig.assert_restores_from(rig.now_ms() - RETENTION_MS, 401)
        .await;
}

#[tokio::test]
async fn each_lost_object_around_a_split_is_named_and_never_changes_a_restore_silently() {
    for has_masters in [false, true] {
        let (rig, node, _) = backed_up(8).await;
        rig.write(3);
        let before_ms = rig.now_ms();
        rig.split(SHARD, "k06");
        if has_masters {
            rig.world.lock().publish();
        }
        for _ in 0..2 {
            rig.write(6);
            ship(&node).await;
        }
        rig.assert_each_loss_is_noticed(before_ms).await;
    }
}

#[tokio::test]
async fn a_split_that_a_forced_thaw_has_lost_applies_only_to_earlier_times() {
    for is_published in [false, true] {
        let (rig, node, _) = backed_up(5).await;
        rig.split(SHARD, "k06");
        if is_published {
            rig.world.lock().publish();
        }
        rig.write(30);
        settle(&node).await;
        rig.write(9);
        let before_ms = rig.now_ms();
        ship(&node).await;

        // The node that was absent leaves its checkpoint behind.
        rig.wait(1000);
        rig.world.lock().lose_split();
        rig.world.lock().tail = 2;
        rig.write(30);
        let node = rig.start(2);
        ship(&node).await;
        let problems = rig.restore(None).await.0.problems;
        assert!(problems[0].to_string().contains("thaw"), "{problems:?}");

        settle(&node).await;
        rig.write(30);
        let after_ms = rig.now_ms();
        ship(&node).await;
        for to_ms in [Some(before_ms), Some(after_ms), None] {
            let (plan, rows) = rig.restore(to_ms).await;
            let expected = rig.world.lock().rows_at(to_ms.unwrap_or(u64::MAX));
            assert_eq!((plan.problems, rows), (Vec::new(), expected), "{to_ms:?}");
        }
        assert_eq!(rig.open().await.verify().await, Ok(Vec::new()));
    }
}

#[tokio::test]
async fn a_shard_without_a_copy_gets_one_before_others_get_their_next() {
    let (rig, node, _) = backed_up(6).await;
    rig.split(SHARD, "k06");
    rig.write(9);
    rig.wait(86_400_000);
    ship(&node).await;
    node.maintain_copies().await;
    assert_eq!(rig.objects_in("shard-2/copies/").len(), 1);
    assert_eq!(rig.world.lock().read_last, Some(SHARD));
}

#[tokio::test]
async fn halves_that_end_on_both_sides_of_a_write_before_their_split_are_recognized() {
    let (rig, node, early_ms) = backed_up(1).await;
    rig.wait(10);
    rig.write(5);
    rig.split(SHARD, "k06");
    rig.write(20);
    ship(&node).await;
    let (early, late) = (
        rig.restore(Some(early_ms)).await.0.shards,
        rig.restore(None).await.0.shards,
    );
    assert!(early[0].may_divide_batches(&late[1]) && late[0].may_divide_batches(&early[0]));
    assert!(!late[0].may_divide_batches(&late[1]));
}
