//! Jumps of the wall clocks. Restores ask for true times.

use std::ops::Range;
use std::time::Duration;

use catena_backup::ship::{Options, Shipper};

use super::splits::ship;
use super::world::{Clock, SHARD};
use super::{Rig, settle};

const HOUR_MS: u64 = 3_600_000;
const EIGHT_HOURS: i64 = 8 * 3_600_000;

/// Returns all `cases` if `CATENA_TEST_SLOW` is set, and otherwise the one whose `turn` it is.
fn sample<T, const N: usize>(cases: [T; N], turn: usize) -> impl Iterator<Item = T> {
    let is_long_run = std::env::var_os("CATENA_TEST_SLOW").is_some();
    let (skipped, taken) = if is_long_run { (0, N) } else { (turn % N, 1) };
    cases.into_iter().skip(skipped).take(taken)
}

/// A backup, and the times at which to restore it.
struct Run {
    rig: Rig,
    node: Shipper,
    options: Options,
    /// Each time with the setting `lease_ms` that it had.
    times: Vec<(u64, u64)>,
}

impl Run {
    /// Starts with 10 hours of history, and a copy every `copy_hours`.
    async fn start(copy_hours: u64) -> Self {
        let (rig, mut options) = (Rig::new(1), Options::default());
        options.full_interval = Duration::from_millis(copy_hours * HOUR_MS);
        rig.wait(10_000 * HOUR_MS);
        rig.world.lock().has_true_log_time = true;
        rig.write(30);
        let node = rig.start_with(1, options.clone());
        settle(&node).await;
        let mut run = Self {
            rig,
            node,
            options,
            times: Vec::new(),
        };
        run.idle(10).await;
        run
    }

    fn set_clocks(&self, head_ms: i64, tail_ms: i64) {
        let mut world = self.rig.world.lock();
        (world.head_error_ms, world.tail_error_ms) = (head_ms, tail_ms);
    }

    fn note_time(&mut self) {
        let world = self.rig.world.lock();
        self.times
            .push((world.now_ms, world.config.settings.lease_ms));
    }

    fn write(&mut self) {
        self.rig.wait(2000);
        self.rig.write(2);
        self.note_time();
    }

    async fn busy(&mut self, rounds: usize) {
        for _ in 0..rounds {
            self.write();
            self.write();
            settle(&self.node).await;
        }
    }

    async fn idle(&mut self, hours: u64) {
        for _ in 0..2 {
            self.rig.wait(hours * HOUR_MS / 2);
            self.note_time();
            settle(&self.node).await;
        }
    }

    async fn restart(&mut self) {
        self.node.check().await;
        self.node = self.rig.start_with(1, self.options.clone());
    }

    /// Sets the clocks right. Returns the times after `since_ms` and before the next round.
    async fn correct(&mut self, since_ms: u64) -> Range<u64> {
        self.set_clocks(0, 0);
        self.rig.wait(100);
        ship(&self.node).await;
        since_ms + 1..self.rig.now_ms()
    }

    /// Checks that no restore is wrong, and that all times but `ambiguous` are listed and restored.
    async fn check(&self, ambiguous: Range<u64>, case: &str) {
        let summary = self.rig.open().await.summarize().await;
        let windows = summary.expect("a summary").windows;
        for (at, lease_ms) in self.times.iter().copied() {
            let (plan, rows) = self.rig.restore(Some(at)).await;
            let case = format!(
                "{case} at {at}, {ambiguous:?}, {windows:?}: {:?}",
                plan.problems
            );
            let is_listed = windows.iter().any(|(from, to)| (*from..=*to).contains(&at));
            assert_eq!(is_listed, plan.problems.is_empty(), "{case}");
            if is_listed {
                assert_eq!(rows, self.rig.world.lock().rows_at(at), "{case}");
                assert_eq!(plan.settings.lease_ms, lease_ms, "{case}");
            } else {
                assert!(ambiguous.contains(&at) && case.contains("jump"), "{case}");
            }
        }
        let (plan, rows) = self.rig.restore(None).await;
        let expected = self.rig.world.lock().rows_at(u64::MAX);
        assert_eq!((plan.problems, rows), (Vec::new(), expected), "{case}");
    }
}

#[tokio::test]
async fn a_clock_that_was_wrong_for_a_while_costs_only_that_while() {
    let errors = [(1, 1), (-1, -1), (1, 0), (-1, 0), (0, 1), (0, -1)];
    for (turn, (head, tail)) in errors.into_iter().enumerate() {
        // The shorter interval makes a copy due while the clock is wrong.
        for (copy_hours, busy_rounds) in sample([(100, 2), (4, 2), (100, 0), (4, 0)], turn) {
            let case = format!("head {head}, tail {tail}, {copy_hours} h, {busy_rounds} rounds");
            let mut run = Run::start(copy_hours).await;
            run.busy(1).await;
            run.idle(2).await;
            run.busy(busy_rounds).await;
            let since_ms = run.rig.now_ms();
            run.set_clocks(head * EIGHT_HOURS, tail * EIGHT_HOURS);
            run.rig.world.lock().set_lease(700);
            ship(&run.node).await;
            run.busy(2).await;
            let ambiguous = run.correct(since_ms).await;
            run.busy(busy_rounds).await;
            run.idle(2).await;
            run.check(ambiguous.clone(), &case).await;
            // The clock reaches the times that it had shown.
            run.idle(10).await;
            run.check(ambiguous, &case).await;
        }
    }
}

#[tokio::test]
async fn a_jump_and_its_correction_between_two_uploads_cost_nothing() {
    for error_ms in [EIGHT_HOURS, -EIGHT_HOURS] {
        let mut run = Run::start(100).await;
        run.busy(1).await;
        run.set_clocks(error_ms, error_ms);
        run.write();
        run.write();
        run.set_clocks(0, 0);
        run.busy(2).await;
        run.check(0..0, &error_ms.to_string()).await;
    }
}

#[tokio::test]
async fn a_jump_is_found_across_restarts() {
    for error_ms in [EIGHT_HOURS, -EIGHT_HOURS] {
        let mut run = Run::start(100).await;
        run.busy(2).await;
        let since_ms = run.rig.now_ms();
        for error_ms in [error_ms, 0] {
            run.set_clocks(error_ms, error_ms);
            run.restart().await;
            run.busy(1).await;
        }
        let ambiguous = since_ms + 1..run.rig.now_ms();
        run.busy(2).await;
        run.check(ambiguous, &error_ms.to_string()).await;
    }
}

#[tokio::test]
async fn shards_may_split_and_merge_while_the_clocks_are_wrong() {
    for error_ms in [EIGHT_HOURS, -EIGHT_HOURS] {
        for (copy_hours, rounds_before, rounds_after) in sample(
            [(100, 0, 0), (100, 1, 0), (100, 0, 1), (4, 1, 1)],
            usize::from(error_ms > 0),
        ) {
            let mut run = Run::start(copy_hours).await;
            let right = run.rig.split(SHARD, "k08");
            run.busy(2).await;
            let since_ms = run.rig.now_ms();
            run.set_clocks(error_ms, error_ms);
            run.busy(rounds_before).await;
            assert!(run.rig.world.lock().merge(right, Clock::Left));
            run.rig.split(SHARD, "k04");
            run.rig.world.lock().publish();
            ship(&run.node).await;
            run.busy(rounds_after).await;
            let ambiguous = run.correct(since_ms).await;
            run.busy(2).await;
            run.idle(10).await;
            let case = format!("{error_ms}, {rounds_before} and {rounds_after} rounds");
            run.check(ambiguous, &case).await;
        }
    }
}

#[tokio::test]
async fn the_times_that_a_clock_has_shown_twice_are_refused() {
    let mut run = Run::start(100).await;
    run.set_clocks(10_000, 10_000);
    run.busy(8).await;
    // Those times are wrong by the skew.
    run.times.truncate(2);
    let ambiguous = run.correct(run.rig.now_ms()).await;
    run.busy(5).await;
    let plan = run.rig.restore(Some(ambiguous.end + 5000)).await.0;
    assert_eq!(plan.problems.len(), 1);
    run.check(ambiguous.start..ambiguous.end + 10_001, "").await;
}

#[tokio::test]
async fn retention_deletes_nothing_early_and_continues_later() {
    // The store's clock is decades ahead of the model's, and so protects nothing.
    for (error_ms, restarts) in sample([(90, false), (90, true), (-90, false), (-90, true)], 1) {
        let (mut run, error_ms) = (Run::start(4).await, error_ms * EIGHT_HOURS);
        run.busy(1).await;
        run.node.check().await;
        let (objects, since_ms) = (run.rig.objects(), run.rig.now_ms());
        for error_ms in [error_ms, 0] {
            run.set_clocks(error_ms, error_ms);
            if restarts {
                run.restart().await;
            }
            run.busy(1).await;
        }
        let ambiguous = since_ms + 1..run.rig.now_ms();
        run.idle(6 * 24).await;
        assert!(objects.iter().all(|path| path.exists()), "{error_ms}");
        run.check(ambiguous, &format!("{error_ms}, {restarts}"))
            .await;
        let copies = run.rig.objects_in("/copies/");
        for _ in 0..3 {
            run.busy(1).await;
            run.idle(5 * 24).await;
        }
        assert!(!copies.iter().any(|path| path.exists()), "{error_ms}");
    }
}

#[tokio::test]
async fn an_idle_run_does_not_hide_that_the_heads_clock_is_behind() {
    let mut run = Run::start(100).await;
    run.busy(1).await;
    // This time lies inside the idle run, where a restore counts TTLs down and the model does not.
    run.times.pop();
    run.set_clocks(-EIGHT_HOURS, 0);
    (0..3).for_each(|_| run.rig.world.lock().tick(100, 100));
    ship(&run.node).await;
    run.busy(2).await;
    run.check(0..0, "").await;
}

#[tokio::test]
async fn a_copy_does_not_hide_that_the_heads_clock_is_behind() {
    let mut run = Run::start(4).await;
    run.set_clocks(-EIGHT_HOURS, 0);
    run.busy(1).await;
    run.idle(10).await;
    let at_ms = run.rig.now_ms();
    run.busy(2).await;
    let (plan, rows) = run.rig.restore(Some(at_ms)).await;
    let expected = run.rig.world.lock().rows_at(at_ms);
    assert_eq!((plan.problems, rows), (Vec::new(), expected));
}

#[tokio::test]
async fn a_checkpoint_from_before_the_last_config_object_is_no_jump() {
    let mut run = Run::start(100).await;
    run.rig.world.lock().set_lease(800);
    run.busy(1).await;
    let path = run.rig.objects_in("/nodes/").remove(0);
    let stale = std::fs::read(&path).expect("a checkpoint");
    run.busy(1).await;
    run.rig.wait(HOUR_MS);
    let (at_ms, lease_ms) = *run.times.last().expect("a time");
    run.rig.world.lock().set_lease(700);
    ship(&run.node).await;
    std::fs::write(path, stale).expect("a checkpoint");
    let plan = run.rig.restore(Some(at_ms)).await.0;
    assert_eq!(plan.settings.lease_ms, lease_ms);
}

#[tokio::test]
async fn a_write_of_unknown_time_is_never_restored_too_early() {
    // The third error hides in the stop of log time, and the fourth between two rounds.
    let cases = [
        (-EIGHT_HOURS, true),
        (EIGHT_HOURS, true),
        (-600_000, true),
        (-2500, false),
    ];
    for (error_ms, stops) in cases {
        let mut run = Run::start(100).await;
        run.busy(1).await;
        run.idle(1).await;
        let before_ms = run.rig.now_ms();
        run.set_clocks(error_ms, 0);
        run.rig.world.lock().log_stopped_ms = if stops { HOUR_MS + 4000 } else { 0 };
        run.rig.wait(4000);
        run.rig.write(4);
        ship(&run.node).await;
        run.set_clocks(0, 0);
        run.busy(1).await;

        let (plan, rows) = run.rig.restore(Some(before_ms + 2000)).await;
        assert_eq!(rows, run.rig.world.lock().rows_at(before_ms), "{error_ms}");
        assert!(plan.problems[0].to_string().contains("ambiguous"));
        run.check(0..0, &error_ms.to_string()).await;
    }
}

#[tokio::test]
async fn steady_skew_of_the_head_makes_no_time_ambiguous() {
    for error_ms in [-8000, 8000] {
        let rig = Rig::new(1);
        rig.world.lock().has_true_log_time = true;
        rig.world.lock().head_error_ms = error_ms;
        let node = rig.start_with(1, Options::default());
        settle(&node).await;
        for _ in 0..3 {
            rig.write(4);
            rig.interval(&[&node]).await;
            assert_eq!(rig.restore(Some(rig.now_ms() - 2500)).await.0.problems, []);
        }
    }
}

#[tokio::test]
async fn a_jump_during_a_restart_is_found_in_a_nearly_idle_shard() {
    for error_ms in [EIGHT_HOURS, -EIGHT_HOURS] {
        let mut run = Run::start(100).await;
        run.busy(1).await;
        run.idle(2).await;
        let since_ms = run.rig.now_ms();
        run.set_clocks(error_ms, error_ms);
        for _ in 0..2 {
            run.restart().await;
            run.busy(1).await;
        }
        run.rig.world.lock().set_lease(700);
        run.idle(1).await;
        run.restart().await;
        let ambiguous = run.correct(since_ms).await;
        run.idle(10).await;
        run.check(ambiguous, &error_ms.to_string()).await;
    }
}

#[tokio::test]
async fn a_node_deletes_nothing_early_that_another_has_dated_with_a_slow_clock() {
    for has_gap in [false, true] {
        let mut run = Run::start(24).await;
        let right = run.rig.split(SHARD, "k08");
        run.busy(1).await;
        run.rig.wait(6 * 24 * HOUR_MS);
        run.note_time();
        ship(&run.node).await;
        // Only the last time is still retained at the end.
        run.times.drain(..run.times.len() - 1);
        let since_ms = run.rig.now_ms();
        run.set_clocks(-6 * EIGHT_HOURS, -6 * EIGHT_HOURS);
        ship(&run.node).await;
        assert!(run.rig.world.lock().merge(right, Clock::Left));
        run.rig.world.lock().publish();
        run.rig.write(4);
        if has_gap {
            run.rig.world.lock().trim();
        }
        for _ in 0..6 {
            run.rig.interval(&[&run.node]).await;
        }
        run.correct(since_ms).await;
        run.rig.world.lock().tail = 2;
        run.node = run.rig.start_with(2, run.options.clone());
        run.busy(1).await;
        run.idle(6 * 24).await;
        run.check(0..0, &has_gap.to_string()).await;
        run.idle(6 * 24).await;
        assert!(run.rig.objects_in("shard-2/").is_empty());
    }
}
