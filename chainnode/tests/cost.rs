//! What a write costs in things that can be counted, so that a change that makes it dearer fails here, on any machine.
//!
//! Three production replicas and logs, driven without threads or sockets: requests come in batches, as they do under load.
//! Nothing on this path may grow with the number of records but the records themselves (DESIGN §3.2, §6).

use std::collections::VecDeque;

use allocation_counter::measure;
use bytes::Bytes;
use catena_chainnode::engine::{
    self, Batch, EngineKind, EngineOptions, Progress, RowChange, StoredRow,
};
use catena_chainnode::node_log::NodeLog;
use catena_chainnode::replica::{Apply, Input, Outputs, Replica, ReplyTo, Request};
use catena_chainnode::sim::{World, execute};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::message::Message;
use catena_proto::op::{Command, WriteOp};
use catena_proto::time::Mono;
use catena_wal::{LogOptions, SimDisk};

const SHARD: ShardId = ShardId::new(1);
const BATCHES: u64 = 100;
const VALUE_BYTES: usize = 100;

/// What was counted, on all three members together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cost {
    allocations: u64,
    allocated_bytes: u64,
    messages: u64,
    log_writes: u64,
    log_syncs: u64,
    answered: u64,
}

struct Member {
    node: NodeId,
    replica: Replica,
    log: NodeLog<SimDisk>,
    applied: Seq,
}

struct Chain {
    members: Vec<Member>,
    wires: VecDeque<(NodeId, NodeId, Message)>,
    now: Mono,
    cost: Cost,
}

impl Chain {
    /// Takes a chain that serves off the stage; its logs go on as new ones, since nobody reads them.
    fn new() -> Self {
        let mut world = World::default();
        for line in ["nodes 1,2,3", "chain 1,2,3", "run 1000"] {
            execute(&mut world, line).expect("a command");
        }
        let members = (1..=3).map(|n| {
            let node = world.nodes.get_mut(&n).expect("it was started");
            let options = LogOptions::new(n.into());
            let (log, _) = NodeLog::open(SimDisk::default(), options).expect("a new log");
            Member {
                node: NodeId::new(n),
                replica: node.replica.take().expect("it runs"),
                log,
                applied: Seq::ZERO,
            }
        });
        Self {
            members: members.collect(),
            wires: VecDeque::new(),
            now: world.now,
            cost: Cost::default(),
        }
    }

    fn step(&mut self, at: usize, input: Input) {
        let mut out = Outputs::default();
        let (member, now) = (&mut self.members[at], self.now);
        // The runtime keeps the memory of its queues from step to step.
        reserve(&mut out);
        let counted = measure(|| member.replica.step(now, input, &mut out));
        self.cost.allocations += counted.count_total;
        self.cost.allocated_bytes += counted.bytes_total;
        self.cost.messages += out.send.len() as u64;
        self.cost.answered += out.replies.iter().filter(|r| r.result.is_ok()).count() as u64;
        let from = member.node;
        let sent = out
            .send
            .into_iter()
            .map(|send| (from, send.to, send.message));
        self.wires.extend(sent);
        let batch = out.persist.into_iter().map(|persist| (SHARD, persist));
        let batch = member.log.batch(batch);
        let mut told = Vec::new();
        if !batch.is_empty() {
            let before = (member.log.disk().writes, member.log.disk().syncs);
            member.log.append(&batch).expect("a disk without faults");
            told.extend(member.log.sync(batch).expect("the same"));
            self.cost.log_writes += member.log.disk().writes - before.0;
            self.cost.log_syncs += member.log.disk().syncs - before.1;
        }
        for apply in out.apply {
            if let Apply::Groups { groups, .. } = apply
                && let Some(last) = groups.last()
            {
                member.applied = last.last;
            }
        }
        let applied = member.applied;
        for (_, input) in told {
            self.step(at, input);
        }
        if applied > Seq::ZERO {
            let flushed = applied;
            self.members[at].applied = Seq::ZERO;
            self.step(at, Input::Applied { applied, flushed });
        }
    }

    /// One batch of clients' writes, until everybody has everything.
    fn write(&mut self, batch: u64, requests: u64) {
        let value = Bytes::from(vec![b'x'; VALUE_BYTES]);
        let request = |at: u64| Request {
            reply_to: ReplyTo {
                connection: 1,
                request: batch * requests + at,
            },
            id: None,
            command: Command::Write {
                key: Bytes::from(format!("key-{at:08}")),
                op: WriteOp::Put {
                    value: value.clone(),
                },
            },
            prior: None,
            deadline: Mono::from_nanos(u64::MAX),
        };
        let requests = (0..requests).map(request).collect();
        self.step(0, Input::Requests(requests));
        while let Some((from, to, message)) = self.wires.pop_front() {
            let at = self.members.iter().position(|m| m.node == to);
            self.step(at.expect("a member"), Input::Message { from, message });
        }
    }
}

fn reserve(out: &mut Outputs) {
    out.persist.reserve(64);
    out.send.reserve(64);
    out.apply.reserve(64);
    out.replies.reserve(1_024);
    out.timers.reserve(8);
}

/// What `BATCHES` batches of so many writes cost.
fn cost(requests: u64) -> Cost {
    let mut chain = Chain::new();
    // Tables grow to their usual size first.
    chain.write(0, requests);
    chain.cost = Cost::default();
    for batch in 1..=BATCHES {
        chain.write(batch, requests);
    }
    assert_eq!(
        chain.cost.answered,
        BATCHES * requests,
        "every write is answered"
    );
    chain.cost
}

#[test]
fn messages_writes_and_syncs_are_counted_by_the_batch_and_not_by_the_record() {
    let (small, large) = (cost(16), cost(256));
    let of = |cost: Cost| (cost.messages, cost.log_writes, cost.log_syncs);
    assert_eq!(of(small), of(large));
    // Down two links the records, and then how far everybody is durable; up two links the commit point.
    assert!(large.messages <= 6 * BATCHES, "{large:?}");
    assert!(large.log_syncs <= 3 * BATCHES, "{large:?}");
    assert!(large.log_writes <= 3 * BATCHES, "{large:?}");
}

#[test]
fn a_record_costs_few_allocations() {
    let (small, large) = (cost(16), cost(256));
    let records = BATCHES * (256 - 16);
    let each = (large.allocations - small.allocations) as f64 / records as f64;
    assert!(
        each <= 0.1,
        "{each:.2} allocations a record on three members"
    );
    // The record itself, once, and the head's decision while it makes the group.
    let bytes = (large.allocated_bytes - small.allocated_bytes) / records;
    assert!(
        bytes <= 450,
        "{bytes} bytes allocated for a record on three members"
    );
}

#[test]
fn the_engine_allocates_by_the_batch_and_once_for_a_read() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let engine = engine::open::open(EngineKind::Fjall, folder.path(), EngineOptions::default())
        .expect("it opens");
    let keys: Vec<Bytes> = (0..1_000).map(|at| format!("key-{at:08}").into()).collect();
    for seq in (1..=4).map(Seq::new) {
        let row = Some(StoredRow {
            value: Bytes::from_static(&[b'x'; VALUE_BYTES]),
            version: seq,
            expires: None,
        });
        let change = |key: &Bytes| RowChange {
            key: key.clone(),
            row: row.clone(),
            seq,
        };
        let batch = Batch {
            rows: keys.iter().map(change).collect(),
            unknown: Vec::new(),
            sessions: Vec::new(),
            progress: Progress::default(),
            merge: false,
        };
        let counted = measure(|| engine.apply(SHARD, batch).expect("it writes"));
        assert!(counted.count_total <= 40, "a thousand rows: {counted:?}");
    }
    let counted = measure(|| {
        for key in &keys {
            assert!(engine.get(key).expect("it reads").is_some());
        }
    });
    assert!(
        counted.count_total <= 1_010,
        "a thousand reads: {counted:?}"
    );
}
