//! The policy on a model disk of 400 MiB.

use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;
const SEGMENT: u64 = 32 * MIB;

/// A disk whose reserve file follows the plans.
struct Model {
    policy: SpacePolicy,
    now: Mono,
    disk: Sample,
}

impl Plan {
    const fn is_reserve_spent(self) -> bool {
        self.reserve_room_bytes == 0
    }
}

impl Model {
    fn new(warn_bytes: Option<u64>) -> Self {
        let disk = Sample {
            free_bytes: 236 * MIB,
            total_bytes: 400 * MIB,
            state_bytes: 100 * MIB,
            live_bytes: 100 * MIB,
            headroom_bytes: 14 * MIB,
            log_bytes: 2 * SEGMENT,
            log_room_bytes: 40 * MIB,
            ..Sample::default()
        };
        let now = Mono::from_millis(1);
        let policy = SpacePolicy::new(now, warn_bytes, SEGMENT);
        let mut model = Self { policy, now, disk };
        model.after_seconds(0);
        model
    }

    fn after_seconds(&mut self, seconds: u64) -> Plan {
        self.now = self.now.plus(Duration::from_secs(seconds));
        let plan = self.policy.step(self.now, &self.disk);
        self.disk.free_bytes = self.disk.free_bytes + self.disk.reserve_bytes - plan.reserve_bytes;
        self.disk.reserve_bytes = plan.reserve_bytes;
        plan
    }

    fn with_free_mib(&mut self, free: u64) -> Plan {
        self.disk.free_bytes = free * MIB;
        self.after_seconds(1)
    }
}

#[test]
fn levels_rise_at_their_thresholds_and_fall_above_them() {
    use SpaceLevel::{Full, Low, Ok};
    let mut model = Model::new(None);
    let levels = [80, 79, 17, 16, 23, 24, 89, 90].map(|free| model.with_free_mib(free).level);
    assert_eq!(levels, [Ok, Low, Low, Full, Full, Low, Low, Ok]);
}

#[test]
fn the_threshold_is_configurable_and_the_default_is_silent_on_a_big_disk() {
    assert_eq!(Model::new(Some(300 * MIB)).policy.level, SpaceLevel::Low);
    assert_eq!(Model::new(Some(0)).with_free_mib(30).level, SpaceLevel::Ok);
    let mut model = Model::new(None);
    model.disk.total_bytes = 4 << 40;
    let plan = model.with_free_mib(10 << 10);
    assert_eq!(plan.level, SpaceLevel::Ok);
    assert!(plan.log_retained_bytes > 1 << 30 && plan.log_may_grow);
}

#[test]
fn the_log_shrinks_before_the_warning_and_never_fills_the_disk() {
    let mut model = Model::new(None);
    model.disk.log_bytes = 4 * SEGMENT;
    let plan = model.with_free_mib(120);
    assert_eq!(plan.level, SpaceLevel::Ok);
    assert!(plan.log_retained_bytes < 3 * SEGMENT && plan.log_may_grow);
    let plan = model.with_free_mib(50);
    assert_eq!((plan.level, plan.log_may_grow), (SpaceLevel::Low, false));
}

#[test]
fn a_log_without_room_delays_deletes_and_then_takes_a_segment_from_the_margin() {
    let mut model = Model::new(None);
    model.disk.log_room_bytes = MIB;
    assert!(!model.with_free_mib(200).log_full, "it can grow");
    let plan = model.with_free_mib(50);
    assert!(plan.log_full && !plan.log_may_grow && plan.level == SpaceLevel::Low);
    assert!(model.after_seconds(3).log_may_grow);
    model.with_free_mib(28);
    let plan = model.after_seconds(3);
    assert!(plan.log_full && !plan.log_may_grow && plan.level == SpaceLevel::Full);
}

#[test]
fn the_reserve_is_lent_only_while_the_engine_has_garbage_to_compact() {
    let mut model = Model::new(None);
    assert_eq!(model.disk.reserve_bytes, 28 * MIB);
    let plan = model.with_free_mib(0);
    assert_eq!(
        (plan.level, plan.reserve_bytes),
        (SpaceLevel::Full, 28 * MIB)
    );
    assert!(!plan.log_full && !plan.may_transfer);
    // New rows, and an estimate that is a little low.
    (model.disk.state_bytes, model.disk.live_bytes) = (105 * MIB, 101 * MIB);
    assert_eq!(model.after_seconds(1).reserve_bytes, 28 * MIB);
    model.disk.live_bytes = 95 * MIB;
    let plan = model.after_seconds(1);
    assert!(model.disk.free_bytes >= model.disk.headroom_bytes);
    assert_eq!(plan.reserve_bytes, 13 * MIB);
    assert_eq!(model.after_seconds(1), plan, "lent space is not free space");
    // An engine that makes no progress loses the loan.
    assert_eq!(model.after_seconds(10).reserve_bytes, 27 * MIB);
    model.disk.state_bytes = 95 * MIB;
    let plan = model.with_free_mib(91);
    assert_eq!((plan.level, plan.reserve_bytes), (SpaceLevel::Ok, 28 * MIB));
}

#[test]
fn a_slow_compaction_step_keeps_its_loan() {
    let mut model = Model::new(None);
    model.disk.live_bytes = 50 * MIB;
    let lent = model.with_free_mib(0);
    assert!(lent.is_compacting);
    model.disk.is_in_compaction_step = true;
    assert_eq!(model.after_seconds(60), lent);
    model.disk.is_in_compaction_step = false;
    assert!(!model.after_seconds(0).is_compacting, "the step has failed");
}

#[test]
fn a_program_that_takes_a_loan_leaves_enough_for_the_next_delete() {
    let mut model = Model::new(None);
    model.disk.live_bytes = 50 * MIB;
    for _ in 0..20 {
        model.with_free_mib(0);
    }
    assert_eq!(model.disk.reserve_bytes, 7 * MIB);
    model.disk.live_bytes = 0;
    model.with_free_mib(0);
    assert!(model.disk.free_bytes >= 3 * MIB);
}

#[test]
fn a_quota_is_a_full_disk_whatever_the_free_space() {
    let mut model = Model::new(None);
    model.disk.allocation_failed = true;
    let plan = model.after_seconds(1);
    assert_eq!((plan.level, plan.log_retained_bytes), (SpaceLevel::Full, 0));
    model.disk.live_bytes = 0;
    assert_eq!(model.after_seconds(1).reserve_bytes, 7 * MIB);
    model.disk.allocation_failed = false;
    assert_eq!(model.after_seconds(1).level, SpaceLevel::Ok);
}

#[test]
fn markers_may_use_the_margin_and_the_reserve_but_not_the_headroom() {
    for has_quota in [false, true] {
        let mut model = Model::new(None);
        model.disk.allocation_failed = has_quota;
        let plan = model.with_free_mib(if has_quota { 200 } else { 0 });
        assert!(plan.level == SpaceLevel::Full && !plan.is_reserve_spent());
        // Markers in the memtable need space for their flush.
        model.disk.headroom_bytes += 6 * MIB;
        let mut restarted = SpacePolicy::new(model.now, None, SEGMENT);
        assert!(restarted.step(model.now, &model.disk).is_reserve_spent());
        model.disk.headroom_bytes -= 6 * MIB;
        // Lent space stays available, until the engine's files take it.
        model.disk.live_bytes = 50 * MIB;
        assert!(model.after_seconds(1).reserve_bytes < 14 * MIB);
        assert!(!model.after_seconds(1).is_reserve_spent());
        model.disk.state_bytes += 6 * MIB;
        model.disk.free_bytes -= 6 * MIB;
        assert!(model.after_seconds(1).is_reserve_spent());
    }
    let mut model = Model::new(None);
    model.disk.headroom_bytes += 15 * MIB;
    assert!(!model.with_free_mib(20).is_reserve_spent());
}

#[test]
fn the_markers_of_a_small_state_leave_the_space_to_delete_them_flushed_or_not() {
    for is_flushed in [false, true] {
        let mut model = Model::new(None);
        (model.disk.state_bytes, model.disk.headroom_bytes) = (0, 0);
        model.after_seconds(11);
        model.disk.free_bytes = 0;
        let mut markers = 0;
        while let room @ 1024.. = model.after_seconds(0).reserve_room_bytes {
            markers += room;
            model.disk.headroom_bytes = markers;
            if is_flushed {
                (model.disk.state_bytes, model.disk.live_bytes) = (markers, markers);
                model.disk.reserve_bytes -= room;
            } else {
                model.disk.memtable_bytes = markers;
            }
        }
        // The markers and their tombstones must fit into the part of 12 MiB that can be lent.
        assert!((2 * MIB..=4 * MIB).contains(&markers), "{markers}");
    }
}

#[test]
fn the_heads_together_are_offered_no_more_than_the_reserve_holds() {
    for (heads, total_mib) in [(1, 400), (3, 400), (7, 400), (50, 10_000)] {
        let mut model = Model::new(None);
        (model.disk.state_bytes, model.disk.headroom_bytes) = (0, 0);
        (model.disk.further_heads, model.disk.total_bytes) = (heads - 1, total_mib * MIB);
        model.with_free_mib(total_mib);
        model.after_seconds(11);
        let plan = model.with_free_mib(0);
        assert!(plan.reserve_room_bytes.min(plan.head_bytes_max) >= 800 << 10);
        // The others have used their offers, and their records arrive after one has spent the room.
        let together = plan.reserve_room_bytes + (heads - 1).saturating_mul(plan.head_bytes_max);
        model.disk.further_heads = 0;
        assert!(together <= model.after_seconds(0).reserve_room_bytes);
    }
}

#[test]
fn there_is_room_for_markers_however_the_disk_has_become_full() {
    // Another program takes all of a large disk between two measurements.
    let mut model = Model::new(None);
    (model.disk.state_bytes, model.disk.live_bytes) = (400 * MIB, 400 * MIB);
    (model.disk.total_bytes, model.disk.headroom_bytes) = (100 << 30, 400 * MIB);
    model.with_free_mib(50 << 10);
    assert!(!model.with_free_mib(0).is_reserve_spent());

    // The state grows to a quota during one long loan.
    let mut model = Model::new(None);
    for state_mib in [100, 200] {
        (model.disk.state_bytes, model.disk.live_bytes) = (state_mib * MIB, 60 * MIB);
        assert!(model.after_seconds(1).is_compacting);
    }
    model.disk.allocation_failed = true;
    assert!(!model.after_seconds(1).is_reserve_spent());
}

#[test]
fn the_reserve_of_a_small_state_is_small() {
    let mut model = Model::new(None);
    model.disk.headroom_bytes = 0;
    assert_eq!(model.after_seconds(1).reserve_bytes, 28 * MIB);
    assert_eq!(model.after_seconds(10).reserve_bytes, 12 * MIB);
    // The engine's headroom equals the whole state. With ample free space the reserve is smaller.
    (model.disk.state_bytes, model.disk.live_bytes) = (400 * MIB, 400 * MIB);
    (model.disk.total_bytes, model.disk.headroom_bytes) = (100 << 30, 400 * MIB);
    assert_eq!(model.with_free_mib(50 << 10).reserve_bytes, 164 * MIB);
    assert_eq!(model.with_free_mib(3 << 10).reserve_bytes, 544 * MIB);
}

proptest! {
    #[test]
    fn no_plan_spends_the_reserve_on_the_log_or_on_new_data(
        steps in prop::collection::vec((0..300_u64, 0..200_u64, 0..100_u64, 0..64_u64, 0..6_u64), 1..30),
    ) {
        let mut model = Model::new(None);
        for (free, headroom, live, log_room, seconds) in steps {
            model.disk.free_bytes = free * MIB;
            model.disk.headroom_bytes = headroom * MIB;
            model.disk.live_bytes = live * MIB;
            model.disk.log_room_bytes = log_room * MIB;
            let plan = model.after_seconds(seconds);
            let available = model.disk.free_bytes + plan.reserve_bytes;
            let needed = headroom.min(100) * MIB + RESERVE_FLOOR_BYTES;
            prop_assert!(plan.reserve_bytes >= RESERVE_FLOOR_BYTES);
            prop_assert!(!plan.log_may_grow || available >= needed + SEGMENT);
            prop_assert!(plan.level == SpaceLevel::Full || available >= needed + 25 * MIB);
        }
    }
}
