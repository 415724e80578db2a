//! Breaks each invariant of transactions, turns and merges, and expects the panic with its rule.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use catena_proto::ids::{Incarnation, Seq, ShardId};
use catena_proto::time::Mono;
use catena_proto::transaction::{LockSet, TransactionPayload, TransactionRecord};

use super::{OTHER, play, two_shards};
use crate::replica::transaction::io::TransactionOutput;
use crate::replica::transaction::lock_index::exclusive_locks;
use crate::replica::transaction::queue::{Blocker, Held, Rank, Waiter, Work};
use crate::replica::{Outputs, Replica};
use crate::sim::World;

/// A replica that keeps all invariants, a change that breaks one, and the expected panic.
type Case = (fn() -> Replica, fn(&mut Replica), &'static str);

const CASES: [Case; 12] = [
    (
        idle,
        |head| head.transactions.epoch = head.epoch().next(),
        "T2: a tenure ends in the step that ends its epoch",
    ),
    (
        coordinating,
        close_beyond_the_log,
        "T10: a resolve or forget is truncated with the log",
    ),
    (
        coordinating,
        open_twice_at_one_position,
        "T10: each indexed prepare or decision is an open record",
    ),
    (
        idle,
        |head| head.transactions.table.locks.insert(Seq::ZERO, &locks()),
        "T7: no lock outlasts its prepare",
    ),
    (
        coordinating,
        |head| head.id.incarnation = Incarnation::new(u64::MAX),
        "T2: an attempt is active only in the epoch in which it began",
    ),
    (
        coordinating,
        |head| head.transactions.coordinator.attempts_mut().by_no.clear(),
        "T2: a request has at most one active attempt",
    ),
    (
        idle,
        wake_without_a_waiter,
        "Q1: each waiter is in each index at most once",
    ),
    (
        idle,
        claim_without_a_waiter,
        "Q1: a waiter that has left claims nothing",
    ),
    (
        idle,
        send_after_a_missing_record,
        "T3, T7, T8: a message waits for a record that is in the log",
    ),
    (
        idle,
        keep_a_turn_while_fenced,
        "T2: attempts, waiters and their messages end with the head's tenure",
    ),
    (sealed, append_a_record, "J2: no record follows a seal"),
    (
        sealed,
        hold_a_turn,
        "J2: a sealed head has no attempts or waiters",
    ),
];

#[test]
fn each_broken_invariant_panics_with_its_rule() {
    for (start, violate, rule) in CASES {
        let mut head = start();
        head.check_invariants();
        violate(&mut head);
        let panic = catch_unwind(AssertUnwindSafe(|| head.check_invariants())).expect_err(rule);
        assert_eq!(panic.downcast_ref::<&str>(), Some(&rule));
    }
}

fn head_after(mut world: World, script: &str, shard: ShardId) -> Replica {
    play(&mut world, script);
    Replica::clone(world.replicas(1)[&shard])
}

fn idle() -> Replica {
    head_after(two_shards(), "run 100", ShardId::new(1))
}

/// Returns a home that has prepared its own part, and waits for the other vote.
fn coordinating() -> Replica {
    let script = "run 100; pause 2; at 1 transaction put a 1 + put x 1; stabilize";
    head_after(two_shards(), script, ShardId::new(1))
}

/// Returns a right head whose seal is not committed.
fn sealed() -> Replica {
    let script = "shards m; nodes 1,2; chain 1,2; s2 chain 1,2; run 100; s2 merge";
    head_after(World::default(), script, OTHER)
}

fn locks() -> LockSet {
    exclusive_locks([&Bytes::from("k")])
}

fn close_beyond_the_log(head: &mut Replica) {
    let (next, table) = (head.last().next(), &mut head.transactions.table);
    let (closes, bytes) = (table.prepares().next(), &[][..]);
    table.add(next, TransactionPayload { closes, bytes });
}

fn open_twice_at_one_position(head: &mut Replica) {
    let table = &mut head.transactions.table;
    let seq = table.prepares().next().expect("the home has prepared");
    let mut other = table.prepare_at(seq).expect("a prepare").clone();
    other.attempt.no += 1;
    let (closes, bytes) = (None, &TransactionRecord::Prepare(other).encode()[..]);
    table.add(seq, TransactionPayload { closes, bytes });
}

fn claim_without_a_waiter(head: &mut Replica) {
    let queue = &mut head.transactions.head.queue;
    queue.claims.insert(Rank::LAST, &locks());
}

fn wake_without_a_waiter(head: &mut Replica) {
    claim_without_a_waiter(head);
    let queue = &mut head.transactions.head.queue;
    queue.mark_stuck(Blocker::Prepare(Seq::ZERO), &locks());
}

fn send_after_a_missing_record(head: &mut Replica) {
    let (next, message) = (head.last().next(), TransactionOutput::Locate("k".into()));
    head.transactions.head.outbox.push(next, message);
}

fn hold_a_turn(head: &mut Replica) {
    let turn = Work::Held(Held {
        id: 1,
        holder: (0, None),
        granted_at: Mono::ZERO,
    });
    let waiter = Waiter::new(turn, locks(), Mono::ZERO, Mono::ZERO, 0);
    head.transactions.head.queue.insert(Rank::first(1), waiter);
}

fn keep_a_turn_while_fenced(head: &mut Replica) {
    hold_a_turn(head);
    head.fence("a conflict".into(), &mut Outputs::default());
}

fn append_a_record(head: &mut Replica) {
    let mut batch = head.begin_batch(head.log_time());
    batch.skip_to(batch.next);
    head.append_batch(batch, &mut Outputs::default());
}
