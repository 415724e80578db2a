//! Writes that exceed the share of a head.

use catena_proto::quota::Policy;

use super::MIB;
use super::model::{KEYS, Model, NODES, TICKS_PER_S, key};
use crate::space::quota::Restriction;

const LARGE_BYTES: usize = 300_000;

fn with_shards(count: u64, policy: Policy) -> Model {
    let mut model = Model::new(0, MIB, policy);
    for no in 1..count {
        model.split(key(KEYS / count * no));
        model.move_shard(no as usize, vec![no as usize % NODES]);
    }
    model.run(1);
    model
}

/// Lets 16 writers, spread over the keys, each repeat a large put until it is decided. Returns the
/// number of refusals, and the largest size of the prefix in percent.
fn burst(model: &mut Model, mut each_tick: impl FnMut(&mut Model)) -> (usize, u64) {
    let mut waiting = Vec::from_iter((0..16).map(|no| key(KEYS / 16 * no)));
    let (mut refused, mut bytes_max) = (0, 0);
    for _ in 0..20 * TICKS_PER_S {
        each_tick(model);
        waiting.retain(|key| {
            let verdict = model.put(key.clone(), LARGE_BYTES);
            refused += usize::from(verdict == Err(Restriction::Full));
            verdict == Err(Restriction::Waiting)
        });
        bytes_max = bytes_max.max(model.bytes);
        model.tick();
        if waiting.is_empty() {
            model.run(2);
            return (refused, bytes_max * 100 / MIB);
        }
    }
    panic!("{} writes starve", waiting.len());
}

#[test]
fn a_prefix_takes_the_large_writes_that_fit_and_refuses_the_others() {
    for (shards, policy) in [
        (1, Policy::Refuse),
        (16, Policy::Refuse),
        (1, Policy::Lru),
        (16, Policy::Lru),
    ] {
        let mut model = with_shards(shards, policy);
        model.is_evictable = false;
        assert_eq!(burst(&mut model, |_| ()), (13, 85), "{shards} {policy:?}");
        assert_eq!(model.put(key(1), 100), Ok(()));
    }
}

#[test]
fn a_cache_evicts_one_large_row_for_each_that_it_takes() {
    for shards in [1, 16] {
        let mut model = with_shards(shards, Policy::Lru);
        assert_eq!(burst(&mut model, |_| ()), (0, 85), "{shards}");
        assert_eq!(model.rows.len(), 3, "{shards}");
    }
}

#[test]
fn shards_with_large_rows_together_free_no_more_than_the_excess() {
    let mut model = with_shards(16, Policy::Lru);
    (0..16).for_each(|no| model.log(key(KEYS / 16 * no), Some(LARGE_BYTES)));
    model.run(3);
    assert_eq!(model.rows.len(), 3);
}

#[test]
fn large_and_small_writes_do_not_starve_each_other() {
    for shards in [1, 16] {
        let (mut ticks, mut small_writes) = (0, 0);
        let (refused, percent) = burst(&mut with_shards(shards, Policy::Lru), |model| {
            ticks += 1;
            for _ in 0..200 {
                let key = key(model.rng.below(KEYS));
                small_writes += u64::from(model.put(key, 600).is_ok());
            }
        });
        assert!(
            refused == 0 && percent <= 120,
            "{shards}: {refused}, {percent}%"
        );
        assert!(small_writes > ticks, "{shards}: {small_writes} in {ticks}");
    }
}
