//! The property of rules Q6 and Q7: while one chain is blocked, under any load on its keys,
//! requests that name none of its keys and no key that it has locked keep their throughput, and get
//! no error.

use catena_proto::rng::Rng;

use crate::replica::Mutant;
use crate::sim::{World, execute};

/// The simulated time between two requests of a bystander, and the number of those steps.
const STEP_MS: u64 = 100;
const STEPS: u64 = 150;
const KEPT_PERCENT_MIN: u64 = 80;
const SEEDS: std::ops::Range<u64> = 0..8;

/// The keys of the blocked shard, those that it has locked, and the free ones.
const BLOCKED: [&str; 4] = ["b", "c", "locked", "stuck"];
const FREE: [&str; 4] = ["j", "k", "x", "y"];
/// Requests within one shard and across two. Each is sent again once it has its reply.
const BYSTANDERS: [&str; 3] = [
    "at 2 incr j 1",
    "at 3 batch incr x 1 + incr y 1",
    "at 2 transaction incr k 1 + incr x 1",
];

fn play(world: &mut World, script: &str) {
    for command in script.split("; ") {
        execute(world, command).expect("a valid command");
    }
    assert_eq!(world.oracle.violation(), None);
}

/// Returns the head of a key's shard.
fn head_of(key: &str) -> usize {
    1 + usize::from(key >= "h") + usize::from(key >= "p")
}

/// Returns a request that names a free key, and something that is blocked.
fn blocked_request(rng: &mut Rng) -> String {
    let (free, blocked) = (FREE[rng.index(4)], BLOCKED[rng.index(4)]);
    let at = head_of(free);
    match rng.below(6) {
        0 => format!("at {at} transaction incr {free} 1 + range h..z"),
        1 if at == 2 => format!("at 2 turn write {free} + write locked + read locked"),
        2 => format!(
            "at {} transaction incr {blocked} 1 + incr {free} 1",
            head_of(blocked)
        ),
        _ => format!("at {at} transaction incr {free} 1 + incr {blocked} 1"),
    }
}

/// Returns the share of steps in which the slowest bystander has completed a request, in percent.
fn kept_percent(seed: u64, mutant: Option<Mutant>) -> u64 {
    let (mut world, mut rng) = (World::with_mutant(mutant), Rng::new(seed));
    let start = "shards h,p; nodes 1,2,3,4; chain 1,4; s2 chain 2; s3 chain 3";
    play(&mut world, start);
    // The first shard decides a transaction, and cannot commit that. Its head may stop as well.
    let locking = "pause 3; at 1 transaction put a 1 + put locked 1 + put stuck 1; stabilize";
    play(&mut world, locking);
    play(&mut world, "pause 4; resume 3; stabilize");
    if rng.one_in(2) {
        play(&mut world, "pause 1");
    }
    let (mut pending, mut done) = ([None; BYSTANDERS.len()], [0; BYSTANDERS.len()]);
    let load = 1 + rng.below(4);
    for step in 0..STEPS {
        // A queue that keeps growing makes the simulation slow.
        if done
            .iter()
            .any(|done| 100 * (step - done) > (100 - KEPT_PERCENT_MIN) * STEPS)
        {
            break;
        }
        for _ in 0..rng.below(load + 1) {
            play(&mut world, &blocked_request(&mut rng));
        }
        for (request, pending) in BYSTANDERS.iter().zip(&mut pending) {
            if pending.is_none() {
                *pending = Some(world.next_request());
                play(&mut world, request);
            }
        }
        play(&mut world, &format!("run {STEP_MS}"));
        for (number, reply) in std::mem::take(&mut world.replies) {
            if let Some(bystander) = pending.iter().position(|own| *own == Some(number)) {
                assert!(reply.is_ok() || mutant.is_some(), "seed {seed}: {reply:?}");
                pending[bystander] = None;
                done[bystander] += u64::from(reply.is_ok());
            }
        }
    }
    100 * done.into_iter().min().unwrap_or_default() / STEPS
}

#[test]
fn a_blocked_chain_costs_only_the_requests_that_need_it() {
    for seed in SEEDS {
        let kept = kept_percent(seed, None);
        assert!(kept >= KEPT_PERCENT_MIN, "seed {seed}: {kept} %");
    }
}

#[test]
#[cfg(feature = "mutants")]
fn it_costs_more_without_either_rule() {
    for mutant in [Mutant::StallSpreads, Mutant::ObstaclesForgotten] {
        let is_caught = |seed| kept_percent(seed, Some(mutant)) < KEPT_PERCENT_MIN;
        assert!(SEEDS.into_iter().any(is_caught), "{mutant:?}");
    }
}
