//! A cluster of the real ledgers, collectors and allowances, around a model of shards and engines.
//! Engines lag behind the logs, and a summary arrives one tick after its report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::quota::Policy;
use catena_proto::range::KeyRange;
use catena_proto::record::{Effect, NewValue};
use catena_proto::rng::Rng;
use catena_proto::time::Mono;
use catena_proto::turn::Reserve;

use crate::space::quota::messages::{Part, Report, Summary};
use crate::space::quota::sampling::{Hashing, Reading, Unit, Weights, hash_of};
use crate::space::quota::{
    Allowances, Collector, Finding, Growth, Ledger, Limit, PROBE_BYTES, QuotaInput, Restriction,
    Selector, Survey,
};

pub(super) const NODES: usize = 5;
pub(super) const KEYS: u64 = 1_000_000;
pub(super) const TICKS_PER_S: u64 = 50;
const REPORT_TICKS: u64 = 5;
const APPLY_TICKS: u64 = 8;
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

pub(super) fn key(no: u64) -> Bytes {
    Bytes::copy_from_slice(&(u64::from_be_bytes(*b"p/\0\0\0\0\0\0") + no).to_be_bytes())
}

pub(super) struct Shard {
    id: ShardId,
    range: KeyRange,
    /// The nodes, head first.
    pub(super) members: Vec<usize>,
    /// The coldness of its victims.
    pub(super) coldness: f64,
    allowances: Allowances,
}

type Surveys = Vec<(Limit, Vec<Survey>)>;

struct Node {
    ledger: Ledger,
    selector: Selector,
    collector: Collector,
    /// The response to a report, and the tick of its arrival.
    call: Option<(u64, Surveys, Summary)>,
}

impl Node {
    fn new(no: usize) -> Self {
        let mut selector = Selector::new(NodeId::new(no as u64));
        selector.set_nodes((0..NODES as u64).map(NodeId::new));
        Self {
            ledger: Ledger::default(),
            selector,
            collector: Collector::default(),
            call: None,
        }
    }
}

pub(super) struct Model {
    pub(super) rng: Rng,
    pub(super) shards: Vec<Shard>,
    /// The true size of each row, and of all.
    pub(super) rows: BTreeMap<Bytes, u64>,
    pub(super) bytes: u64,
    pub(super) silent: BTreeSet<usize>,
    pub(super) broken_link: Option<[usize; 2]>,
    pub(super) is_evictable: bool,
    limit: Limit,
    nodes: Vec<Node>,
    tick: u64,
    last: Seq,
    /// The sampled rows at the end of the logs.
    logged: BTreeMap<Bytes, u64>,
    applied: (Seq, Vec<(Bytes, u64)>, Arc<Weights>),
}

impl Model {
    pub(super) fn new(seed: u64, bytes: u64, policy: Policy) -> Self {
        let prefix = Bytes::from("p/");
        let mut model = Self {
            rng: Rng::new(seed),
            shards: Vec::new(),
            rows: BTreeMap::new(),
            bytes: 0,
            silent: BTreeSet::new(),
            broken_link: None,
            is_evictable: true,
            limit: Limit {
                prefix: prefix.clone(),
                bytes,
                policy,
            },
            nodes: (0..NODES).map(Node::new).collect(),
            tick: 0,
            last: Seq::ZERO,
            logged: BTreeMap::new(),
            applied: Default::default(),
        };
        model.add_shard(0, KeyRange::prefix(prefix), vec![0, 1, 2]);
        model
    }

    fn add_shard(&mut self, at: usize, range: KeyRange, members: Vec<usize>) {
        let (id, allowances) = (ShardId::new(self.rng.next_u64()), Allowances::default());
        self.shards.insert(
            at,
            Shard {
                id,
                range,
                members: Vec::new(),
                coldness: 1.0,
                allowances,
            },
        );
        self.move_shard(at, members);
    }

    /// Gives a shard a head that knows only the limit.
    pub(super) fn move_shard(&mut self, at: usize, members: Vec<usize>) {
        let shard = &mut self.shards[at];
        (shard.members, shard.allowances) = (members, Allowances::default());
        shard
            .allowances
            .on_input(QuotaInput::Limits(vec![self.limit.clone()]), self.last);
    }

    fn shard_of(&self, key: &Bytes) -> usize {
        self.shards
            .partition_point(|shard| shard.range.start <= key)
            - 1
    }

    pub(super) fn split(&mut self, start: Bytes) {
        let at = self.shard_of(&start);
        let end = self.shards[at].range.end.replace(start.clone());
        self.add_shard(
            at + 1,
            KeyRange { start, end },
            self.shards[at].members.clone(),
        );
    }

    /// Changes the shards or injects a fault. At most one node or link is down at a time.
    pub(super) fn disturb(&mut self) {
        let (at, node) = (self.rng.index(self.shards.len()), self.rng.index(NODES));
        let split_key = key(self.rng.below(KEYS));
        match self.rng.below(7) {
            0 if self.shards.len() < 5 => self.split(split_key),
            1 if at > 0 => self.shards[at - 1].range.end = self.shards.remove(at).range.end,
            2 => self.move_shard(at, (node..node + 3).map(|no| no % NODES).collect()),
            3 => (self.silent, self.broken_link) = ([node].into(), None),
            4 => {
                (self.silent, self.broken_link) = ([].into(), Some([node, (node + 1 + at) % NODES]))
            }
            5 => (0..NODES).for_each(|node| self.restart(node)),
            _ => self.restart(node),
        }
        for at in 0..self.shards.len() {
            let mut members = self.shards[at].members.clone();
            if self.silent.contains(&members[0]) {
                members.rotate_left(1);
                self.move_shard(at, members);
            }
        }
    }

    pub(super) fn restart(&mut self, node: usize) {
        let stored = self.nodes[node].ledger.full_sizes();
        self.nodes[node] = Node::new(node);
        self.nodes[node].ledger = Ledger::with_full_sizes(stored);
        for at in 0..self.shards.len() {
            if self.shards[at].members[0] == node {
                self.move_shard(at, self.shards[at].members.clone());
            }
        }
    }

    pub(super) fn put(&mut self, key: Bytes, value_bytes: usize) -> Result<(), Restriction> {
        self.put_in(None, key, value_bytes)
    }

    pub(super) fn put_in(
        &mut self,
        reserve: Option<Reserve>,
        key: Bytes,
        value_bytes: usize,
    ) -> Result<(), Restriction> {
        let at = self.shard_of(&key);
        let allowances = &mut self.shards[at].allowances;
        let bytes =
            ((key.len() + value_bytes) as u64).saturating_sub(allowances.known_bytes(0, &key));
        let verdict = allowances.admit(&[(0, Growth { bytes, reserve })]);
        verdict.map_err(|(_, restriction)| restriction)?;
        self.log(key, Some(value_bytes));
        Ok(())
    }

    /// Writes or deletes a row without admission.
    pub(super) fn log(&mut self, key: Bytes, value_bytes: Option<usize>) {
        let row_bytes = value_bytes.map_or(0, |bytes| (key.len() + bytes) as u64);
        let weight = Unit::for_size(self.limit.bytes).weight(hash_of(&key), row_bytes);
        self.bytes = self.bytes + row_bytes - self.rows.get(&key).unwrap_or(&0);
        for (sizes, size) in [(&mut self.rows, row_bytes), (&mut self.logged, weight)] {
            match size {
                0 => sizes.remove(&key),
                _ => sizes.insert(key.clone(), size),
            };
        }
        let value = value_bytes.map_or(NewValue::Gone, |bytes| {
            NewValue::Whole(ZEROS[..bytes].into())
        });
        let at = self.shard_of(&key);
        self.last = self.last.next();
        self.shards[at].allowances.on_logged(
            self.last,
            &Effect {
                key,
                value,
                expires: None,
            },
        );
    }

    pub(super) fn run(&mut self, seconds: u64) {
        (0..seconds * TICKS_PER_S).for_each(|_| self.tick());
    }

    pub(super) fn tick(&mut self) {
        self.tick += 1;
        if self.tick.is_multiple_of(APPLY_TICKS) && self.applied.0 < self.last {
            let weights = self
                .logged
                .iter()
                .map(|(key, weight)| (hash_of(key), *weight));
            self.applied = (
                self.last,
                Vec::from_iter(self.logged.clone()),
                Arc::new(weights.collect()),
            );
        }
        for no in 0..NODES {
            if !self.silent.contains(&no) {
                self.step_node(no);
            }
        }
        (0..self.shards.len()).for_each(|at| self.evict(at));
    }

    fn evict(&mut self, at: usize) {
        while let Some(excess) = self.shards[at].allowances.excess().pop() {
            let Shard {
                id,
                range,
                members,
                coldness,
                ..
            } = &self.shards[at];
            let first = self.rows.range(range.start.clone()..).next();
            let victim = first.filter(|(key, _)| self.is_evictable && range.contains(key));
            let finding = Finding {
                coldness: victim.map_or(0.0, |_| *coldness),
                kept_bytes: 0,
            };
            self.nodes[members[0]]
                .ledger
                .set_finding(*id, b"p/", finding);
            let Some(key) = victim.map(|(key, _)| key.clone()) else {
                return;
            };
            if excess.bytes == PROBE_BYTES {
                return;
            }
            self.log(key, None);
        }
    }

    fn step_node(&mut self, no: usize) {
        let node = &mut self.nodes[no];
        if let Some((_, surveys, summary)) = node.call.take_if(|(at, ..)| *at <= self.tick) {
            for (id, input) in node.ledger.on_summary(surveys, &summary.prefixes) {
                let is_headed = |shard: &&mut Shard| shard.id == id && shard.members[0] == no;
                if let Some(shard) = self.shards.iter_mut().find(is_headed) {
                    shard.allowances.on_input(input, self.last);
                }
            }
        }
        if self.tick.is_multiple_of(TICKS_PER_S / 5)
            && let Some(probed) = node.selector.next_probe()
            && self.reaches(no, probed)
        {
            self.nodes[no].selector.on_response(probed);
        }
        let is_due = self.tick % REPORT_TICKS == no as u64 || self.nodes[no].ledger.is_hurried();
        if self.nodes[no].call.is_none() && is_due {
            let held = self
                .shards
                .iter()
                .filter(|shard| shard.members.contains(&no));
            let surveys = vec![(
                self.limit.clone(),
                held.map(|shard| self.survey(no, shard)).collect(),
            )];
            let prefixes = self.nodes[no].ledger.report(&surveys);
            let summary = self.deliver(
                no,
                Report {
                    prefixes,
                    rates: Vec::new(),
                },
            );
            let ticks = if summary.is_some() { 1 } else { TICKS_PER_S };
            self.nodes[no].call = Some((self.tick + ticks, surveys, summary.unwrap_or_default()));
        }
    }

    fn survey(&self, node: usize, shard: &Shard) -> Survey {
        let (applied, sampled, weights) = &self.applied;
        let from = &sampled[sampled.partition_point(|(key, _)| *key < shard.range.start)..];
        let within = &from[..from.partition_point(|(key, _)| shard.range.contains(key))];
        let unit = Unit::for_size(self.limit.bytes);
        let reading = Reading {
            bytes: within.iter().map(|(_, weight)| weight).sum(),
            is_rough: false,
            has_unread_rows: false,
            unit,
            hashing: Hashing::Public,
            squares: within.iter().map(|(_, weight)| unit.square(*weight)).sum(),
            weights: Arc::clone(weights),
        };
        let (is_head, of_follower) = (shard.members[0] == node, Allowances::default());
        let allowances = if is_head {
            &shard.allowances
        } else {
            &of_follower
        };
        let part = Part {
            is_head,
            has_lease: true,
            ..allowances.part(
                &self.limit,
                shard.range.clone(),
                *applied..self.last,
                &reading,
            )
        };
        Survey {
            shard: shard.id,
            applied: *applied,
            reading,
            part,
        }
    }

    fn reaches(&self, from: usize, to: NodeId) -> bool {
        let to = to.get() as usize;
        self.nodes[to].selector.serves(NodeId::new(from as u64))
            && !self.silent.contains(&to)
            && ![Some([from, to]), Some([to, from])].contains(&self.broken_link)
    }

    fn deliver(&mut self, from: usize, report: Report) -> Option<Summary> {
        let mut at = from;
        while let Some(target) = self.nodes[at].selector.target() {
            if !self.reaches(at, target) {
                self.nodes[at].selector.on_failure(target);
                return None;
            }
            at = target.get() as usize;
        }
        let now = Mono::from_millis(self.tick * 1000 / TICKS_PER_S);
        Some(
            self.nodes[at]
                .collector
                .on_report(now, NODES, NodeId::new(from as u64), report),
        )
    }
}
