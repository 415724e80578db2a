//! Restores of backups that end in the middle of transactions across shards (rule T13).

use std::time::Duration;

use catena_backup::ship::{Options, Shipper};
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, ShardId};
use catena_proto::record::{AppendDelta, Effect, NewValue};
use catena_proto::restore::RestoredRow;

use super::world::{SHARD, Transaction};
use super::{Rig, settle};

/// The shard of the keys from `k06` on.
pub(super) const OTHER: ShardId = ShardId::new(2);
/// The records of a transaction in two shards, up to and including the named one.
const HOME_PREPARE: usize = 1;
const OTHER_PREPARE: usize = 2;
const DECISION: usize = 3;
const HOME_RESOLVE: usize = 4;
pub(super) const ALL: usize = usize::MAX;

const FULL_INTERVAL_MS: u64 = 60_000;
/// The error of a wrong clock.
const SKEW_MS: u64 = 600_000;

const EVERY_COPY_IS_AHEAD: &str = "every usable full copy of shard 1 has part of a transaction \
                                   that the backup of shard 2 does not reach";

fn put(key: String) -> Effect {
    Effect {
        key: key.into(),
        value: NewValue::Whole("new".into()),
        expires: None,
    }
}

/// Returns a transaction that creates a key after each of the model's `keys`.
pub(super) fn transaction(no: u64, keys: &[u64]) -> Transaction {
    let effects = keys.iter().map(|key| put(format!("k{key:02}/{no}")));
    Transaction::new(no, effects.collect())
}

/// Returns the number of keys that transaction `no` has created.
pub(super) fn created(rows: &[RestoredRow], no: u64) -> usize {
    let suffix = format!("/{no}");
    let keys = rows.iter().map(|row| &row.key);
    keys.filter(|key| key.ends_with(suffix.as_bytes())).count()
}

impl Rig {
    /// Returns a rig with a backup of two shards.
    pub(super) async fn with_two_shards(seed: u64) -> (Self, Shipper) {
        let rig = Self::new(seed);
        rig.split(SHARD, "k06");
        rig.world.lock().publish();
        let mut options = Options::default();
        options.full_interval = Duration::from_millis(FULL_INTERVAL_MS);
        let node = rig.start_with(1, options);
        settle(&node).await;
        rig.write(4);
        (rig, node)
    }

    pub(super) fn advance(&self, transaction: &mut Transaction, records: usize) {
        let mut world = self.world.lock();
        for _ in 0..records {
            if !world.advance(transaction) {
                break;
            }
        }
    }

    pub(super) async fn copy_again(&self, node: &Shipper) {
        let copies = self.objects_in("/copies/").len();
        self.wait(2 * FULL_INTERVAL_MS);
        settle(node).await;
        assert!(self.objects_in("/copies/").len() > copies);
    }

    pub(super) async fn latest(&self) -> Vec<RestoredRow> {
        let (plan, rows) = self.restore(None).await;
        assert_eq!(plan.problems, []);
        rows
    }
}

/// Returns the number of restored keys of a finished transaction, if the backup of `stalled` ends
/// after the transaction's first `records`.
async fn restored_keys(stalled: ShardId, records: usize, copies_again: bool) -> usize {
    let (rig, node) = Rig::with_two_shards(1).await;
    let mut transaction = transaction(1, &[1, 7]);
    rig.advance(&mut transaction, records);
    rig.world.lock().stall(stalled);
    rig.advance(&mut transaction, ALL);
    settle(&node).await;
    if copies_again {
        rig.copy_again(&node).await;
    }
    created(&rig.latest().await, 1)
}

#[tokio::test]
async fn a_decision_is_left_out_without_all_its_prepares() {
    assert_eq!(restored_keys(OTHER, HOME_PREPARE, false).await, 0);
}

#[tokio::test]
async fn a_resolve_is_left_out_without_its_decision() {
    assert_eq!(restored_keys(SHARD, OTHER_PREPARE, false).await, 0);
}

#[tokio::test]
async fn a_forget_is_left_out_without_all_its_resolves() {
    assert_eq!(restored_keys(OTHER, HOME_RESOLVE, false).await, 2);
}

#[tokio::test]
async fn a_copy_that_is_ahead_of_another_shard_gives_way_to_an_older_one() {
    assert_eq!(restored_keys(OTHER, HOME_PREPARE, true).await, 0);
    assert_eq!(restored_keys(SHARD, OTHER_PREPARE, true).await, 0);
    assert_eq!(restored_keys(OTHER, HOME_RESOLVE, true).await, 2);
}

#[tokio::test]
async fn a_restore_fails_if_every_copy_is_ahead_of_another_shard() {
    let (rig, node) = Rig::with_two_shards(1).await;
    let first = rig.objects_in("shard-1/copies/");
    rig.world.lock().stall(OTHER);
    rig.advance(&mut transaction(1, &[1, 7]), ALL);
    rig.copy_again(&node).await;
    for manifest in first {
        std::fs::remove_file(manifest).expect("a manifest");
    }
    let problems = rig.restore(None).await.0.problems;
    let problems: Vec<_> = problems.iter().map(ToString::to_string).collect();
    assert_eq!(problems, [EVERY_COPY_IS_AHEAD]);
}

#[tokio::test]
async fn a_copy_is_checked_against_a_shard_whose_clock_was_ahead() {
    for (stalled, records, keys) in [
        (OTHER, HOME_PREPARE, 0),
        (SHARD, OTHER_PREPARE, 0),
        (OTHER, HOME_RESOLVE, 2),
    ] {
        let (rig, node) = Rig::with_two_shards(1).await;
        let mut transaction = transaction(1, &[1, 7]);
        rig.advance(&mut transaction, records);
        rig.wait(SKEW_MS);
        rig.world.lock().write_to(stalled);
        while node.ship_logs().await {}
        rig.world.lock().stall(stalled);
        rig.world.lock().now_ms -= SKEW_MS;
        rig.advance(&mut transaction, ALL);
        rig.copy_again(&node).await;
        assert_eq!(created(&rig.latest().await, 1), keys, "after {records}");
    }
}

#[tokio::test]
async fn a_copy_is_checked_without_the_log_before_it() {
    let (rig, node) = Rig::with_two_shards(1).await;
    rig.world.lock().stall(OTHER);
    rig.advance(&mut transaction(1, &[1, 7]), ALL);
    settle(&node).await;
    let expired = rig.objects_in("shard-1/");
    rig.world.lock().write_to(SHARD);
    rig.world.lock().now_ms -= SKEW_MS;
    rig.copy_again(&node).await;
    for object in expired {
        std::fs::remove_file(object).expect("an object");
    }
    let problems = rig.restore(None).await.0.problems;
    let problems: Vec<_> = problems.iter().map(ToString::to_string).collect();
    assert_eq!(problems, [EVERY_COPY_IS_AHEAD]);
}

#[tokio::test]
async fn a_position_that_a_recovery_has_lost_holds_nothing_back() {
    // The prepare and the resolve; the prepare, the decision, the resolve and the forget.
    for (recovered, lost, healthy) in [(OTHER, 2, SHARD), (SHARD, 4, OTHER)] {
        let (rig, node) = Rig::with_two_shards(1).await;
        rig.advance(&mut transaction(1, &[1, 7]), ALL);
        settle(&node).await;
        rig.world.lock().lose_records(recovered, lost);
        (0..5).for_each(|_| rig.world.lock().write_to(healthy));
        settle(&node).await;
        let live = rig.world.lock().rows_at(u64::MAX);
        assert_eq!(created(&live, 1), 1);
        assert_eq!(rig.latest().await, live);
        rig.copy_again(&node).await;
        assert_eq!(rig.latest().await, live);
    }
}

#[tokio::test]
async fn a_lost_record_does_not_stand_in_for_one_that_reuses_its_position() {
    for (recovered, lost) in [(OTHER, 2), (SHARD, 4)] {
        let (rig, node) = Rig::with_two_shards(1).await;
        rig.advance(&mut transaction(1, &[1, 7]), ALL);
        settle(&node).await;
        rig.world.lock().hidden = Some(recovered);
        rig.world.lock().lose_records(recovered, lost);
        rig.advance(&mut transaction(2, &[1, 7]), ALL);
        settle(&node).await;
        let keys = async || {
            let rows = rig.latest().await;
            [1, 2].map(|no| created(&rows, no))
        };
        assert_eq!(keys().await, [2, 0], "shard {recovered}");
        rig.copy_again(&node).await;
        assert_eq!(keys().await, [2, 0], "shard {recovered}");
        rig.world.lock().hidden = None;
        settle(&node).await;
        assert_eq!(keys().await, [1, 2], "shard {recovered}");
    }
}

#[tokio::test]
async fn a_position_after_a_recovery_is_not_lost_whatever_its_time() {
    let (rig, node) = Rig::with_two_shards(1).await;
    rig.world.lock().lose_records(OTHER, 1);
    settle(&node).await;
    rig.world.lock().stall(OTHER);
    rig.world.lock().now_ms -= SKEW_MS;
    rig.advance(&mut transaction(1, &[1, 7]), ALL);
    while node.ship_logs().await {}
    assert_eq!(created(&rig.latest().await, 1), 0);
}

#[tokio::test]
async fn an_abort_is_left_out_with_the_lost_decision_that_it_contradicts() {
    let (rig, node) = Rig::with_two_shards(1).await;
    let mut transaction = transaction(1, &[1, 7]);
    rig.advance(&mut transaction, HOME_RESOLVE);
    settle(&node).await;
    rig.world.lock().hidden = Some(SHARD);
    rig.world.lock().lose_records(SHARD, 3);
    rig.world.lock().abort(OTHER, &transaction);
    settle(&node).await;
    assert_eq!(created(&rig.latest().await, 1), 2);
    rig.copy_again(&node).await;
    assert_eq!(created(&rig.latest().await, 1), 2);
    rig.world.lock().hidden = None;
    settle(&node).await;
    assert_eq!(created(&rig.latest().await, 1), 0);
}

#[tokio::test]
async fn decided_locks_are_applied_from_the_log_and_from_a_copy() {
    let (rig, node) = Rig::with_two_shards(1).await;
    rig.advance(&mut transaction(1, &[1, 7]), ALL);
    let before = rig.world.lock().rows_at(u64::MAX);
    let find = |rows: &[RestoredRow], key: &str| rows.iter().find(|row| row.key == key).cloned();
    let base = find(&before, "k07/1").expect("a row").version;
    let remove = Effect {
        value: NewValue::Gone,
        ..put("k01/1".into())
    };
    let append = Effect {
        key: "k07/1".into(),
        value: NewValue::Longer(AppendDelta {
            base,
            base_bytes: 3,
            suffix: "er".into(),
        }),
        expires: Some(LogTime::new(9000)),
    };
    let mut transaction = Transaction::new(2, vec![remove, append]);
    rig.advance(&mut transaction, OTHER_PREPARE);
    settle(&node).await;
    let unchanged = rig.world.lock().rows_at(u64::MAX);
    assert_eq!(rig.latest().await, unchanged);

    rig.advance(&mut transaction, DECISION - OTHER_PREPARE);
    settle(&node).await;
    let rows = rig.latest().await;
    let appended = find(&rows, "k07/1").expect("a row");
    assert_eq!(find(&rows, "k01/1"), None);
    assert_eq!(appended.value, "newer");
    assert_eq!(appended.version, base.next());
    assert!(appended.ttl.is_some());

    rig.copy_again(&node).await;
    assert_eq!(rig.latest().await, rows);
    // The format after the magic bytes makes an older release refuse open transactions.
    let format = |path| std::fs::read(path).expect("a manifest")[7];
    let manifests = rig.objects_in("shard-2/copies/").into_iter();
    assert_eq!(manifests.map(format).collect::<Vec<_>>(), [3, 4]);
}

#[tokio::test]
async fn a_range_gets_its_decision_from_a_shard_outside_it() {
    let (rig, node) = Rig::with_two_shards(1).await;
    rig.advance(&mut transaction(1, &[1, 7, 9]), HOME_RESOLVE);
    settle(&node).await;
    for part in rig.objects_in("shard-1/rows/") {
        std::fs::remove_file(part).expect("a part");
    }
    let (backup, range) = (rig.open().await, KeyRange::prefix("k07/".into()));
    let mut plan = backup.plan_range(None, &range).await.expect("a plan");
    assert_eq!((plan.problems, plan.shards.len()), (Vec::new(), 1));
    let rows = backup.rows(plan.shards.remove(0)).next().await;
    let rows = rows.expect("rows").expect("a batch");
    assert_eq!((rows.len(), created(&rows, 1)), (1, 1));
}

#[tokio::test]
async fn both_halves_of_a_split_apply_the_prepare_that_they_inherit() {
    let (rig, node) = Rig::with_two_shards(1).await;
    let mut transaction = transaction(1, &[1, 4, 7, 10]);
    rig.advance(&mut transaction, DECISION);
    let decided_ms = rig.now_ms();
    rig.split(SHARD, "k03");
    rig.split(OTHER, "k09");
    loop {
        settle(&node).await;
        assert_eq!(created(&rig.latest().await, 1), 4);
        if !rig.world.lock().advance(&mut transaction) {
            break;
        }
    }
    for at_ms in decided_ms..=rig.now_ms() {
        let (plan, rows) = rig.restore(Some(at_ms)).await;
        assert_eq!((plan.problems, created(&rows, 1)), (Vec::new(), 4));
    }
}

#[tokio::test]
async fn no_restore_has_half_a_transaction_wherever_the_shards_end() {
    let seeds =
        std::env::var("CATENA_TEST_SEEDS").map_or(20, |text| text.parse().expect("a count"));
    for seed in 0..seeds {
        let merges = seed % 2 == 1;
        let (rig, node) = Rig::with_two_shards(seed).await;
        let below = |bound: u64| rig.world.lock().rng.below(bound);
        let new = |no| transaction(no, &[below(4), 4 + below(4), 8 + below(4)]);
        let mut transactions: Vec<_> = (0..6).map(new).collect();
        // Each time, with the transactions that were decided by then.
        let mut times = Vec::new();
        for step in 0..70 {
            match below(if merges { 40 } else { 30 }) {
                0 | 30..=32 => rig.split_some(),
                33..=38 => rig.merge_some(),
                39 => rig.world.lock().publish(),
                1 => rig.copy_again(&node).await,
                2 | 3 if step > 20 => {
                    let shards = rig.world.lock().shard_count() as u64;
                    let shard = 1 + below(shards);
                    settle(&node).await;
                    rig.world.lock().stall(ShardId::new(shard));
                }
                4 | 5 => rig.write(1),
                _ => rig.advance(&mut transactions[below(6) as usize], 1),
            }
            let decided: Vec<_> = transactions.iter().map(Transaction::is_decided).collect();
            times.push((rig.now_ms(), decided));
            rig.wait(1);
        }
        settle(&node).await;
        let summary = rig.open().await.summarize().await.expect("a summary");
        for (at_ms, decided) in times.iter().step_by(9) {
            let mut windows = summary.windows.iter();
            if windows.any(|(from, to)| (from..=to).contains(&at_ms)) {
                let (plan, rows) = rig.restore(Some(*at_ms)).await;
                assert_eq!(plan.problems, [], "seed {seed} at {at_ms}");
                for (no, is_decided) in (0..).zip(decided) {
                    let expected = 3 * usize::from(*is_decided);
                    assert_eq!(created(&rows, no), expected, "seed {seed} at {at_ms}");
                }
            }
        }
        let (plan, rows) = rig.restore(None).await;
        // Only a split or a merge that the backup lacks leaves no older copy to fall back on.
        let has_split = rig.world.lock().shard_count() > 2 || merges;
        assert!(
            plan.problems.is_empty() || has_split,
            "seed {seed}: {plan:?}"
        );
        for no in (0..6).filter(|_| plan.problems.is_empty()) {
            assert!(matches!(created(&rows, no), 0 | 3), "seed {seed}: {no}");
        }
    }
}
