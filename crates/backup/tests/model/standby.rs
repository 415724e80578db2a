//! A standby's reader, which follows the modeled shards cut by cut.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_backup::read::{Bookmark, LogFollower, Obstacle};
use catena_backup::standby::Cut;
use catena_proto::ids::Seq;
use catena_proto::restore::RestoredRow;

use super::transactions::{ALL, OTHER, created, transaction};
use super::world::{CLUSTER, SHARD};
use super::{Rig, settle};

struct Standby {
    logs: LogFollower,
    bookmark: Bookmark,
    rows: BTreeMap<Bytes, RestoredRow>,
}

/// Returns the rows without the lengths of their TTLs, which stand still in a standby.
fn without_ttls(rows: impl IntoIterator<Item = RestoredRow>) -> Vec<RestoredRow> {
    let plain = |row: RestoredRow| RestoredRow {
        ttl: row.ttl.map(|_| Duration::ZERO),
        ..row
    };
    rows.into_iter().map(plain).collect()
}

impl Standby {
    async fn load(rig: &Rig) -> Self {
        let (backup, now) = (rig.open().await, rig.now_ms());
        let plan = backup.plan(Some(now)).await.expect("a plan");
        assert_eq!(plan.problems, []);
        let (bookmark, shards) = Bookmark::at_end_of(&plan, now).expect("a bookmark");
        let mut rows = BTreeMap::new();
        for shard in shards {
            let mut batches = backup.rows(shard);
            while let Some(batch) = batches.next().await.expect("rows") {
                rows.extend(batch.into_iter().map(|row| (row.key.clone(), row)));
            }
        }
        let logs = LogFollower::new(&rig.store, CLUSTER).with_step_bytes(400);
        Self {
            logs,
            bookmark,
            rows,
        }
    }

    fn apply(&mut self, cut: Cut) {
        let cut = Cut::parse(cut.to_bytes()).expect("a staged cut");
        for change in cut.changes {
            let old = self.rows.remove(&change.key);
            let Some(version) = change.version else {
                continue;
            };
            let mut value = change.value;
            if let Some(base) = change.base {
                let old = old.expect("the value that is appended to");
                assert_eq!(old.version.get(), base);
                value = [old.value, value].concat().into();
            }
            assert!(version <= cut.bookmark.position_max);
            let row = RestoredRow {
                key: change.key.clone(),
                value,
                version: Seq::new(version),
                ttl: change.ttl_ms.map(Duration::from_millis),
            };
            self.rows.insert(change.key, row);
        }
        self.bookmark = cut.bookmark;
    }

    /// Takes all steps, and checks that each leads to a state that the primary has had since the
    /// time that it reports.
    async fn follow(&mut self, rig: &Rig) -> Option<Obstacle> {
        loop {
            let step = self.logs.step(&self.bookmark).await.expect("a step");
            if let Some(cut) = step.cut {
                self.apply(cut);
                let Bookmark {
                    at_ms, target_ms, ..
                } = self.bookmark;
                let state_at = |at_ms| without_ttls(rig.world.lock().rows_at(at_ms));
                let rows = without_ttls(self.rows.values().cloned());
                let found = (at_ms..=target_ms).find(|at_ms| state_at(*at_ms) == rows);
                assert_eq!(
                    rows,
                    state_at(found.unwrap_or(at_ms)),
                    "{at_ms} to {target_ms}"
                );
            }
            if !step.is_behind {
                return step.obstacle;
            }
        }
    }

    fn promote(mut self) -> Vec<RestoredRow> {
        self.apply(self.bookmark.clone().into_final_cut().expect("a cut"));
        self.rows.into_values().collect()
    }
}

#[tokio::test]
async fn every_cut_is_a_state_of_the_primary_through_splits_merges_and_late_objects() {
    let seeds = std::env::var("CATENA_TEST_SEEDS").map_or(6, |text| text.parse().expect("a count"));
    for seed in 0..seeds {
        let (rig, node) = Rig::with_two_shards(seed).await;
        settle(&node).await;
        let mut standby = Standby::load(&rig).await;
        let (mut late, mut seen) = (Vec::new(), rig.objects_in("/log/"));
        for no in 0..120 {
            let step = rig.world.lock().rng.below(16);
            match step {
                0..=4 => rig.write(3),
                5 => rig.split_some(),
                6 => rig.merge_some(),
                7 => rig.advance(&mut transaction(no, &[1, 7]), ALL),
                8..=11 => {
                    rig.world.lock().publish();
                    while node.ship_logs().await {}
                }
                // A copied store gets some new segments later than the others.
                12 => {
                    for path in rig.objects_in("/log/") {
                        if !seen.contains(&path) && rig.world.lock().rng.one_in(2) {
                            late.push((std::fs::read(&path).expect("an object"), path.clone()));
                            std::fs::remove_file(&path).expect("an object");
                        }
                    }
                    let obstacle = standby.follow(&rig).await;
                    assert!(!matches!(obstacle, Some(Obstacle::Lost(_))), "seed {seed}");
                    for (bytes, path) in late.drain(..) {
                        std::fs::write(path, bytes).expect("an object");
                    }
                    seen = rig.objects_in("/log/");
                }
                _ => drop(standby.follow(&rig).await),
            }
        }
        rig.world.lock().publish();
        settle(&node).await;
        node.check().await;
        assert_eq!(standby.follow(&rig).await, None, "seed {seed}");
        assert_eq!(standby.bookmark.at_ms, rig.now_ms(), "seed {seed}");
    }
}

#[tokio::test]
async fn a_promotion_has_all_of_a_transaction_or_nothing() {
    // The records: two prepares, the decision, the resolves, and the forgets.
    for (records, keys) in [(1, 0), (2, 0), (3, 2), (4, 2), (ALL, 2)] {
        for is_open_at_load in [false, true] {
            let (rig, node) = Rig::with_two_shards(1).await;
            let mut open = transaction(1, &[1, 7]);
            rig.advance(&mut open, if is_open_at_load { records } else { 0 });
            settle(&node).await;
            let mut standby = Standby::load(&rig).await;
            rig.advance(&mut open, if is_open_at_load { 0 } else { records });
            rig.write(4);
            settle(&node).await;
            standby.follow(&rig).await;
            assert_eq!(created(&standby.promote(), 1), keys, "{records} records");
        }
    }
}

#[tokio::test]
async fn a_decision_waits_for_a_prepare_although_its_clock_puts_it_earlier() {
    let (rig, node) = Rig::with_two_shards(1).await;
    settle(&node).await;
    let (mut standby, mut open) = (Standby::load(&rig).await, transaction(1, &[1, 7]));
    rig.advance(&mut open, 1);
    rig.wait(300);
    rig.world.lock().write_to(OTHER);
    settle(&node).await;
    rig.world.lock().stall(OTHER);
    rig.world.lock().head_error_ms = -200;
    rig.advance(&mut open, ALL);
    settle(&node).await;
    let step = standby.logs.step(&standby.bookmark).await.expect("a step");
    standby.apply(step.cut.expect("a cut"));
    assert!(standby.bookmark.at_ms < standby.bookmark.target_ms);
    assert_eq!(created(&standby.promote(), 1), 0);
}

#[tokio::test]
async fn a_gap_may_close_and_a_recovery_needs_a_full_copy() {
    for is_recovery in [false, true] {
        let (rig, node) = Rig::with_two_shards(1).await;
        settle(&node).await;
        let mut standby = Standby::load(&rig).await;
        let loaded_ms = standby.bookmark.at_ms;
        (0..6).for_each(|_| rig.world.lock().write_to(SHARD));
        if is_recovery {
            rig.world.lock().lose_records(SHARD, 2);
        } else {
            rig.world.lock().trim();
        }
        rig.write(6);
        for _ in 0..3 {
            rig.interval(&[&node]).await;
        }
        let obstacle = standby.follow(&rig).await.expect("an obstacle");
        assert_eq!(
            matches!(obstacle, Obstacle::Lost(_)),
            is_recovery,
            "{obstacle}"
        );
        assert!(standby.bookmark.at_ms < loaded_ms + 1000);
        rig.copy_again(&node).await;
        assert_eq!(Standby::load(&rig).await.follow(&rig).await, None);
    }
}

#[tokio::test]
async fn a_pause_beyond_the_retention_needs_a_full_copy() {
    let rig = Rig::new(1);
    let node = rig.start(1);
    settle(&node).await;
    let mut standby = Standby::load(&rig).await;
    let loaded = standby.bookmark.clone();
    rig.write(6);
    settle(&node).await;
    let needed = rig.objects_in("/log/");
    for _ in 0..6 {
        rig.write(2);
        rig.interval(&[&node]).await;
    }
    assert!(!needed.iter().any(|path| path.exists()));
    assert!(standby.follow(&rig).await.is_some());
    assert!(standby.bookmark.is_at(&loaded));
    assert_eq!(Standby::load(&rig).await.follow(&rig).await, None);
}

#[tokio::test]
async fn ttls_run_down_with_the_primarys_log_time_and_not_during_its_outages() {
    // Each step has the passed wall time, the passed log time, and the writes after that.
    for (is_logged, steps) in [
        (true, [(20, 20, 0), (500, 0, 3), (30, 30, 3)]),
        (true, [(500, 0, 3), (20, 20, 0), (30, 30, 3)]),
        (false, [(500, 0, 3), (20, 20, 0), (30, 30, 3)]),
    ] {
        let rig = Rig::new(1);
        rig.world.lock().tick(5_000, 5_000);
        rig.write(30);
        let node = rig.start(1);
        settle(&node).await;
        // Without a record after the copy, the log time of the load is unknown.
        if is_logged {
            rig.write(3);
            while node.ship_logs().await {}
        }
        let mut standby = Standby::load(&rig).await;
        for (ms, log_ms, writes) in steps {
            rig.world.lock().tick(ms, log_ms);
            rig.write(writes);
            while node.ship_logs().await {}
            standby.follow(&rig).await;
        }
        let elapsed = Duration::from_millis(standby.bookmark.elapsed_ms);
        let (now, rows) = (rig.now_ms(), standby.promote());
        let wanted = rig.world.lock().rows_at(now);
        let left = |row: &RestoredRow| Some(row.ttl?.saturating_sub(elapsed));
        let left = Vec::from_iter(rows.iter().map(left));
        assert!(left.iter().any(Option::is_some));
        for (left, wanted) in left.iter().zip(&wanted) {
            let longest = wanted.ttl.map(|ttl| ttl + Duration::from_millis(10));
            assert!(
                (wanted.ttl..=longest).contains(left),
                "{left:?} for {wanted:?} in {steps:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_shard_that_was_idle_for_long_shortens_no_ttl_that_another_has_set_meanwhile() {
    let rig = Rig::new(1);
    rig.world.lock().has_true_log_time = true;
    rig.split(SHARD, "k06");
    rig.world.lock().publish();
    let node = rig.start(1);
    settle(&node).await;
    let write = async |shard| {
        rig.world.lock().write_to(shard);
        while node.ship_logs().await {}
    };
    write(OTHER).await;
    let mut standby = Standby::load(&rig).await;
    rig.wait(5_000);
    let has_ttl = |row: &RestoredRow| row.key < "k06" && row.ttl.is_some();
    while !standby.rows.values().any(has_ttl) {
        write(SHARD).await;
        standby.follow(&rig).await;
    }
    write(OTHER).await;
    standby.follow(&rig).await;
    let elapsed = Duration::from_millis(standby.bookmark.elapsed_ms);
    let wanted = rig.world.lock().rows_at(u64::MAX);
    for (row, wanted) in standby.promote().iter().zip(&wanted) {
        // The primary's TTL is that at its shard's last record.
        let left = row
            .ttl
            .map(|ttl| ttl.saturating_sub(elapsed) + Duration::from_millis(50));
        assert!(left >= wanted.ttl, "{left:?} for {wanted:?}");
    }
}
