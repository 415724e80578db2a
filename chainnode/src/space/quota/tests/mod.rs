//! Quotas under writers that are faster than the exchange, with seeded faults.

mod large_writes;
mod model;

use catena_proto::ids::NodeId;
use catena_proto::quota::Policy;
use catena_proto::time::Mono;
use catena_proto::turn::Reserve;

use self::model::{KEYS, Model, NODES, TICKS_PER_S, key};
use super::messages::{RateReport, Report, Resource};
use super::{Bucket, Collector, Restriction, report_every};

const MIB: u64 = 1 << 20;

/// Offers 2 MiB per tick, mostly at low keys. Returns true if a put was refused for good.
fn flood(model: &mut Model, keys: u64, value_bytes: usize) -> bool {
    let (mut is_refused, mut failures) = (false, 0);
    for _ in 0..2 * MIB as usize / value_bytes {
        let below = 1 + model.rng.below(keys);
        let key = key(model.rng.below(below));
        if let Err(restriction) = model.put(key, value_bytes) {
            (is_refused, failures) = (is_refused || restriction == Restriction::Full, failures + 1);
        }
        if failures == 8 {
            break;
        }
    }
    model.tick();
    is_refused
}

fn with_three_shards(seed: u64, limit: u64, policy: Policy) -> Model {
    let mut model = Model::new(seed, limit, policy);
    model.split(key(KEYS / 2));
    model.split(key(KEYS / 10 * 9));
    model.move_shard(1, vec![2, 3, 4]);
    model.move_shard(2, vec![4, 0, 1]);
    model
}

#[test]
fn a_prefix_fills_to_within_a_tenth_and_reopens_whatever_fails() {
    for seed in 0..15 {
        let (limit, value_bytes) =
            [(MIB, 100), (4 * MIB, 4000), (32 * MIB, 256 << 10)][seed as usize % 3];
        let mut model = with_three_shards(seed, limit, Policy::Refuse);
        for _ in 0..3 {
            for tick in 0..12 * TICKS_PER_S {
                if tick < 4 * TICKS_PER_S && model.rng.one_in(10 + tick) {
                    model.disturb();
                }
                let is_refused = flood(&mut model, KEYS, value_bytes);
                let percent = model.bytes * 100 / limit;
                assert!(percent < 110, "seed {seed}: holds {percent}%");
                assert!(
                    !is_refused || percent >= 90,
                    "seed {seed}: refuses at {percent}%"
                );
            }
            assert!(
                flood(&mut model, KEYS, value_bytes),
                "seed {seed}: only delays"
            );
            while model.bytes > limit / 4 {
                let first = model.rows.keys().next().cloned();
                model.log(first.expect("a row"), None);
            }
            model.run(1);
            assert_eq!(model.put(key(KEYS - 1), 1), Ok(()), "seed {seed}");
        }
    }
}

/// Lets two shards write all they may for two seconds. Returns the size in percent.
fn burst(model: &mut Model) -> u64 {
    for _ in 0..2 * TICKS_PER_S {
        for first in [0, KEYS / 2] {
            let mut is_admitted = true;
            while is_admitted {
                let key = key(first + model.rng.below(KEYS / 2));
                is_admitted = model.put(key, 16 << 10).is_ok();
            }
        }
        model.tick();
    }
    model.bytes * 100 / (4 * MIB)
}

#[test]
fn a_burst_between_a_report_and_its_summary_counts_after_a_split_or_a_change_of_shares() {
    for (has_settled, node) in [(false, 0), (false, 1), (true, 0), (true, 1)] {
        for ticks in 0..12 {
            let mut model = Model::new(0, 4 * MIB, Policy::Refuse);
            model.run(1);
            model.split(key(KEYS / 2));
            model.move_shard(1, vec![node]);
            if has_settled {
                model.run(1);
                model.put(key(0), 16 << 10).expect("it has room");
            }
            (0..ticks).for_each(|_| model.tick());
            let percent = burst(&mut model);
            assert!(
                (95..=110).contains(&percent),
                "{has_settled} {node} {ticks}: {percent}%"
            );
        }
    }
}

#[test]
fn no_single_broken_link_hides_a_deletion() {
    for link in (0..NODES).flat_map(|to| (0..to).map(move |from| [from, to])) {
        let mut model = Model::new(0, MIB, Policy::Refuse);
        model.split(key(KEYS / 2));
        (0..2).for_each(|at| model.move_shard(at, vec![link[at]]));
        model.broken_link = Some(link);
        for value_bytes in [Some(256 << 10), None] {
            (0..4).for_each(|no| model.log(key(no), value_bytes));
            model.run(5);
            assert_eq!(
                model.put(key(KEYS - 1), 1).is_err(),
                value_bytes.is_some(),
                "{link:?}"
            );
        }
    }
}

#[test]
fn the_grant_of_a_late_node_is_not_given_out_again() {
    for late in 0..NODES {
        let mut model = with_three_shards(0, 4 * MIB, Policy::Refuse);
        model.move_shard(1, vec![late]);
        model.run(1);
        model.silent.insert(late);
        for _ in 0..TICKS_PER_S {
            flood(&mut model, KEYS / 2, 4000);
        }
        assert!((KEYS / 2..KEYS).any(|no| model.put(key(no), 4000).is_err()));
        assert!(model.bytes * 25 / MIB < 105, "{}", model.bytes);
    }
}

#[test]
fn overwrites_near_the_limit_are_neither_refused_nor_delayed() {
    for value_bytes in [100, 256 << 10] {
        let mut model = with_three_shards(0, 4 * MIB, Policy::Refuse);
        let rows = 4 * MIB * 9 / 10 / (value_bytes as u64 + 8);
        let keys = || (0..rows).map(|no| key(no * (KEYS / rows)));
        keys().for_each(|key| model.log(key, Some(value_bytes)));
        model.run(1);
        for _ in 0..10 {
            keys().for_each(|key| assert_eq!(model.put(key, value_bytes), Ok(())));
            model.tick();
        }
    }
}

#[test]
fn the_rows_of_a_dead_chain_still_count() {
    for dead in 0..NODES {
        let mut model = Model::new(0, 4 * MIB, Policy::Refuse);
        model.split(key(KEYS / 2));
        model.move_shard(0, vec![(dead + 1) % NODES]);
        model.move_shard(1, vec![dead]);
        (1..=12).for_each(|no| model.log(key(KEYS - no), Some(256 << 10)));
        model.run(1);
        model.silent.insert(dead);
        model.run(10);
        assert!((0..100).any(|_| flood(&mut model, KEYS / 2, 4000)));
        assert_eq!(model.bytes * 10 / MIB, 40);
    }
}

#[test]
fn a_busy_shard_takes_space_from_an_idle_one_until_nothing_can_be_evicted() {
    let mut model = with_three_shards(0, 4 * MIB, Policy::Lru);
    (1..=1000).for_each(|no| model.log(key(KEYS - no), Some(4000)));
    for _ in 0..8 * TICKS_PER_S {
        assert!(!flood(&mut model, KEYS / 2, 4000));
        assert!(
            (90..115).contains(&(model.bytes * 25 / MIB)),
            "{}",
            model.bytes
        );
    }
    assert!(model.rows.range(key(KEYS / 2)..).count() < 200);
    model.is_evictable = false;
    assert!((0..100).any(|_| flood(&mut model, KEYS, 4000)));
}

#[test]
fn each_reserve_has_a_bounded_margin_even_far_above_the_limit_and_through_restarts() {
    let mut model = with_three_shards(0, MIB, Policy::Refuse);
    (0..80).for_each(|no| model.log(key(no), Some(256 << 10)));
    model.run(1);
    for (reserve, full_mib) in [
        (None, 20),
        (Some(Reserve::Growing), 24),
        (Some(Reserve::Freeing), 28),
        (Some(Reserve::Freeing), 28),
    ] {
        (0..NODES).for_each(|node| model.restart(node));
        let mut verdict = Ok(());
        for _ in 0..3 * TICKS_PER_S {
            for _ in 0..100 {
                let key = key(model.rng.below(KEYS));
                verdict = model.put_in(reserve, key, 100_000);
            }
            model.tick();
        }
        assert_eq!(verdict, Err(Restriction::Full));
        assert!(
            model.bytes.abs_diff(full_mib * MIB) < MIB,
            "{}",
            model.bytes
        );
    }
}

/// Returns the requests per second that a user with a limit of 1,000 gets, after the first burst.
fn admitted_per_s(nodes: usize, offered_per_s: impl Fn(usize) -> u64) -> u64 {
    let (mut collector, mut admitted) = (Collector::default(), 0);
    let mut buckets =
        Vec::from_iter((0..nodes).map(|_| Bucket::new(Mono::from_millis(0), 1000, nodes)));
    let report_ticks = report_every(nodes).as_millis() as u64 / 10;
    for tick in 0..2500 {
        let now = Mono::from_millis(10 * tick);
        for (no, bucket) in buckets.iter_mut().enumerate() {
            for _ in 0..offered_per_s(no) / 100 {
                if bucket.delay(now).is_none() {
                    bucket.spend(now, 1);
                    admitted += u64::from(tick >= 500);
                }
            }
            if (tick + no as u64).is_multiple_of(report_ticks) {
                let rates = vec![RateReport {
                    user: "batch".parse().expect("a name"),
                    resource: Resource::Requests,
                    limit_per_s: 1000,
                    spent: bucket.take_spent(now),
                }];
                let report = Report {
                    rates,
                    ..Report::default()
                };
                let summary = collector.on_report(now, nodes, NodeId::new(no as u64), report);
                bucket.on_share(now, summary.rates[0]);
            }
        }
    }
    admitted / 20
}

#[test]
fn a_rate_limit_holds_for_the_sum_of_all_nodes() {
    for nodes in [1, 3, 100] {
        for busy in [1, nodes] {
            let admitted = admitted_per_s(nodes, |no| if no < busy { 3000 } else { 0 });
            assert!(
                admitted.abs_diff(1000) < 30,
                "{admitted} at {busy} of {nodes}"
            );
        }
        assert_eq!(
            admitted_per_s(nodes, |no| if no == 0 { 900 } else { 0 }),
            900
        );
    }
}

#[test]
fn a_burst_in_a_hot_shard_displaces_the_keys_of_a_cold_one() {
    let mut model = Model::new(0, 4 * MIB, Policy::Lru);
    model.split(key(KEYS / 2));
    model.shards[1].coldness = 1e-4;
    (0..1050).for_each(|no| model.log(key(no), Some(4000)));
    (0..10).for_each(|no| model.log(key(KEYS / 2 + no), Some(4000)));
    model.run(1);
    let mut hot = Vec::from_iter(KEYS - 400..KEYS);
    for _ in 0..5 * TICKS_PER_S {
        hot.retain(|no| model.put(key(*no), 4000).is_err());
        model.tick();
    }
    let kept = model.rows.range(key(KEYS - 400)..).count();
    assert!(hot.is_empty() && kept >= 390, "{kept} of 400 are kept");
}
