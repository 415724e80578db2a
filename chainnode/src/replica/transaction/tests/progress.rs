//! The property of rule Q8: a request finishes within a bound of the requests that are older,
//! although long turns follow each other without a gap on each of its keys.

use catena_proto::op::Outcome;

use super::{last_reply, play, two_shards};
use crate::sim::World;

/// The simulated time between two actions of a client.
const STEP_MS: u64 = 100;
/// The steps for which a slow client holds its turn.
const HOLD_STEPS: u64 = 20;
/// The steps within which a request must finish: two older turns on a key, and in each of two
/// shards one younger turn until that is stuck.
const BOUND_STEPS: u64 = 2 * HOLD_STEPS + 2 * 10 + 5;
/// The keys of the slow clients, with their heads.
const BUSY: [(u64, &str); 4] = [(1, "a"), (2, "x"), (1, "b"), (2, "y")];

/// A client that runs one slow transaction after the other.
struct SlowClient {
    head: u64,
    key: &'static str,
    /// Its request for a turn.
    request: u64,
    /// The steps for which it has held that turn.
    held_steps: u64,
}

impl SlowClient {
    fn ask(world: &mut World, (head, key): (u64, &'static str)) -> Self {
        Self {
            head,
            key,
            request: submit(world, &format!("at {head} turn write {key} + hold 2500")),
            held_steps: 0,
        }
    }

    fn step(&mut self, world: &mut World) {
        self.held_steps += u64::from(has_finished(world, self.request));
        if self.held_steps == HOLD_STEPS {
            play(world, &format!("at {} use {}", self.head, self.request));
            *self = Self::ask(world, (self.head, self.key));
        }
    }
}

/// Plays a request, and returns its number.
fn submit(world: &mut World, request: &str) -> u64 {
    let number = world.next_request();
    play(world, request);
    number
}

fn has_finished(world: &World, request: u64) -> bool {
    world
        .replies
        .iter()
        .any(|(number, reply)| *number == request && reply.is_ok())
}

/// Returns two shards with two slow clients on each busy key. No two keys change hands together.
fn busy_shards() -> (World, Vec<SlowClient>) {
    let (mut world, mut clients) = (two_shards(), Vec::new());
    for key in BUSY {
        clients.extend([(); 2].map(|()| SlowClient::ask(&mut world, key)));
        (0..HOLD_STEPS / 4).for_each(|_| step(&mut world, &mut clients));
    }
    (world, clients)
}

fn step(world: &mut World, clients: &mut [SlowClient]) {
    play(world, &format!("run {STEP_MS}"));
    clients.iter_mut().for_each(|client| client.step(world));
}

/// Returns true if `request` finishes within the bound. `crowd` is played in each step.
fn finishes_in_time(request: &str, crowd: &[&str]) -> bool {
    let (mut world, mut clients) = busy_shards();
    let number = submit(&mut world, request);
    (0..BOUND_STEPS).any(|_| {
        step(&mut world, &mut clients);
        crowd.iter().for_each(|script| play(&mut world, script));
        has_finished(&world, number)
    })
}

#[test]
fn every_kind_of_request_finishes_between_long_turns() {
    let requests = [
        "at 1 put a 1",
        "at 1 batch del a + del b",
        "at 1 turn write a",
        "at 1 turn write a + write b",
        "at 1 turn write d + range a..c",
        "at 1 transaction del d + range a..c",
        "at 1 transaction del d + del x",
        "at 1 transaction del a + del x",
        "at 2 transaction del x + del y + del a + del b",
        "at 1 transaction read a + read b + read x + read y",
    ];
    let starved = requests
        .into_iter()
        .filter(|request| !finishes_in_time(request, &[]));
    assert_eq!(Vec::from_iter(starved), Vec::<&str>::new());
}

#[test]
fn younger_transactions_at_the_same_obstacles_do_not_keep_an_older_one_waiting() {
    let crowd = [
        "at 1 transaction del d + del x + no-wait",
        "at 1 transaction del a + del z + no-wait",
    ];
    assert!(finishes_in_time("at 1 transaction del a + del x", &crowd));
}

/// A new attempt probes at once if no other has done so for a tick.
#[test]
fn new_attempts_do_not_take_all_probes_from_one_that_waits() {
    let mut world = two_shards();
    let crowd = |world: &mut World, ticks| {
        for _ in 0..ticks {
            play(world, "run 50; at 1 transaction del b + del x + no-wait");
            play(world, "stabilize");
        }
    };
    // The turn on `g` starts the home's timer, so that the crowd arrives between two ticks.
    play(&mut world, "at 2 turn write x + hold 2500; run 1000");
    play(&mut world, "at 1 turn write g + hold 2500; run 20");
    crowd(&mut world, 2);
    let older = submit(&mut world, "at 1 transaction del a + del x");
    crowd(&mut world, 2);
    play(&mut world, "at 2 turn write x + hold 2500");
    crowd(&mut world, 2);
    play(&mut world, "at 2 use 1");
    crowd(&mut world, 25);
    assert!(has_finished(&world, older));
}

#[test]
fn a_reader_does_not_wait_at_the_home_for_a_turn_that_has_refused_a_writer() {
    let mut world = two_shards();
    play(&mut world, "at 2 turn write x + hold 2500; run 1200");
    play(&mut world, "at 1 transaction del a + del x; stabilize");
    play(&mut world, "at 1 transaction read b + read x; stabilize");
    play(&mut world, "completed 3");
}

/// The SDK repeats a write that has waited for 2 s, and `no-wait` causes the same refusal at once.
#[test]
fn a_refused_write_keeps_its_age_for_its_retry() {
    for keys in ["del a", "del d + del x"] {
        let mut world = two_shards();
        play(&mut world, "at 1 open; stabilize");
        let Some(&Ok(Outcome::SessionOpened { session })) = last_reply(&world) else {
            panic!("no session: {:?}", world.replies);
        };
        let write = format!("at 1 transaction {keys} + no-wait @{session}/0/1; stabilize");
        let turns = "at 1 turn write a + hold 2500; at 2 turn write x + hold 2500";
        play(&mut world, &format!("{turns}; run 1200; {write}"));
        assert!(matches!(last_reply(&world), Some(Err(_))), "{keys}");
        play(&mut world, &format!("run 100; {turns}"));
        play(&mut world, "at 1 use 2; at 2 use 3; run 1200");
        let retry = submit(&mut world, &write);
        assert!(has_finished(&world, retry), "{keys}");
    }
}

#[test]
fn the_holder_of_turns_in_two_shards_goes_before_the_younger_holders_that_it_has_passed() {
    let mut world = two_shards();
    let turns = |options: &str| {
        format!("at 1 turn write a + read a + {options}; at 2 turn write x + read x + {options}")
    };
    play(&mut world, "run 2000");
    play(&mut world, &turns("hold 2500"));
    play(&mut world, "run 1200");
    play(&mut world, &turns("hold 2500 + age 1500"));
    play(&mut world, "at 1 use 1; stabilize; at 1 use 3,4; run 100");
    play(&mut world, "written 6");
    let younger = world.replies.iter().find(|(number, _)| *number == 5);
    let has_failed = matches!(younger, Some((_, Ok(Outcome::ConditionFailed { .. }))));
    assert!(has_failed, "{younger:?}");
}
