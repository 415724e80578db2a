//! The fault `transactions`: clients send transactions across shards, repeat them in their sessions,
//! take turns, use stamps, and read their keys, while nodes use outdated routes.
//!
//! The oracle across shards checks the changed keys. They are not in the history.

use catena_proto::ids::Seq;
use catena_proto::rng::Rng;

use super::cluster::Cluster;
use super::faults::intruder::presumed_head;
use super::faults::kinds::{Fault, Faults};

/// The keys that transactions change, on both sides of the split keys. The workload's batches and
/// the loader change the last two as well.
const KEYS: [&str; 8] = ["ax", "bx", "cx", "ex", "mx", "ox", "t", "u"];
/// Keys of the history, which transactions only read and check.
const CLIENT_KEYS: [&str; 3] = ["a", "b", "n"];
const RANGES: [&str; 5] = ["ax..b", "bx..d", "ex..f", "m..p", "o.."];
/// The first of the session slots for transactions, above those that the workers use.
const FIRST_SLOT: u64 = 8;
const SLOTS: u64 = 4;

/// The source of transactions. It has its own generator, so a run without it is not affected.
#[derive(Debug)]
pub(super) struct Transactor {
    rng: Rng,
    /// The transactor acts once in this many steps.
    steps_one_in: u64,
    /// The last number of a value or a request.
    last_no: u64,
    /// The last request with an ID, and its home key.
    repeatable: Option<(&'static str, String)>,
    /// The last unused request for a turn on each key, with its number.
    turns: Vec<(u64, &'static str)>,
    /// The requests for a stamp, each with its number and key.
    stamps: Vec<(u64, &'static str)>,
}

impl Transactor {
    /// Draws the transactor of a run, if the run has one.
    pub(super) fn draw(seed: u64, faults: &Faults) -> Option<Self> {
        let mut rng = Rng::new(!seed.rotate_left(40) ^ 7);
        let steps_one_in = [5, 15, 40][rng.index(3)];
        faults.has(Fault::Transactions).then_some(Self {
            rng,
            steps_one_in,
            last_no: 0,
            repeatable: None,
            turns: Vec::new(),
            stamps: Vec::new(),
        })
    }

    /// Occasionally draws a command.
    pub(super) fn command(&mut self, world: &mut Cluster) -> Option<String> {
        if !self.rng.one_in(self.steps_one_in) {
            return None;
        }
        let n = self
            .rng
            .pick(&Vec::from_iter(world.nodes.keys().copied()))?;
        match self.rng.below(30) {
            0..=4 => self.transaction(world),
            5 | 6 => {
                let (home, request) = self.repeatable.clone()?;
                self.at_head(world, home, &request)
            }
            7 => {
                let key = self.key();
                let change = self.change(key);
                self.at_head(world, key, &format!("batch {change} + read {key}"))
            }
            8 => {
                let how = ["keep", "keep", "pin", "follow"][self.rng.index(4)];
                Some(format!("routes {n} {how}"))
            }
            9 => Some(format!(
                "rows {n} {}",
                ["late", "prompt"][self.rng.index(2)]
            )),
            // A transaction needs more deliveries and syncs than many runs have between timeouts.
            10 => Some("stabilize".to_owned()),
            11..=13 => self.take_turn(world),
            14 | 15 => self.use_turns(world),
            16 => {
                let (number, key) = *self.turns.last()?;
                self.at_head(world, key, &format!("renew {number}"))
            }
            17 | 18 => self.take_stamp(world),
            19..=21 => {
                let (number, key) = self.recent_stamp()?;
                let request = format!("use {number} put {}", self.key());
                self.at_head(world, key, &request)
            }
            22..=24 => self.toggle_stamped_key(world),
            _ if !world.shards_with_pending_read(n).is_empty() => None,
            _ if world.has_waiting_read(n) => Some(format!("continue {n}")),
            _ => Some(format!("await {n} {}", self.key())),
        }
    }

    fn key(&mut self) -> &'static str {
        KEYS[self.rng.index(KEYS.len())]
    }

    fn key_to_read(&mut self) -> &'static str {
        if self.rng.one_in(5) {
            CLIENT_KEYS[self.rng.index(CLIENT_KEYS.len())]
        } else {
            self.key()
        }
    }

    /// Asks for a turn on one key, with an age and a hold of any length.
    fn take_turn(&mut self, world: &mut Cluster) -> Option<String> {
        let key = self.key();
        let [age, hold] = [[0, 30, 5000], [100, 400, 2500]].map(|ms| ms[self.rng.index(3)]);
        self.turns.retain(|(_, other)| *other != key);
        self.turns.push((world.next_request(), key));
        let request = format!("turn write {key} + read {key} + age {age} + hold {hold}");
        self.at_head(world, key, &request)
    }

    /// Sends the batch of one or two turns, which may have ended or never begun.
    fn use_turns(&mut self, world: &mut Cluster) -> Option<String> {
        let count = self.turns.len().min(1 + self.rng.index(2));
        let used = self.turns.split_off(self.turns.len() - count);
        let numbers = Vec::from_iter(used.iter().map(|(number, _)| number.to_string()));
        self.at_head(
            world,
            used.first()?.1,
            &format!("use {}", numbers.join(",")),
        )
    }

    /// Asks for the stamp of a key, which may be present.
    fn take_stamp(&mut self, world: &mut Cluster) -> Option<String> {
        let key = self.key();
        let command = self.at_head(world, key, &format!("stamp {key}"))?;
        self.stamps.push((world.next_request(), key));
        Some(command)
    }

    /// Draws one of the last two requests for a stamp.
    fn recent_stamp(&mut self) -> Option<(u64, &'static str)> {
        self.rng.pick(self.stamps.rchunks(2).next()?)
    }

    /// Deletes a stamped key if it is present, and creates it otherwise, often with a short TTL.
    fn toggle_stamped_key(&mut self, world: &mut Cluster) -> Option<String> {
        let (_, key) = self.recent_stamp()?;
        let request = match committed_version(world, key) {
            Some(_) => format!("batch del {key}"),
            None if self.rng.one_in(2) => format!("batch live {key} 0 1"),
            None => format!("batch put {key} 0"),
        };
        self.at_head(world, key, &request)
    }

    /// Addresses a request to a node that considers itself the head of the shard of `key`.
    fn at_head(&mut self, world: &mut Cluster, key: &str, request: &str) -> Option<String> {
        let shard = world.shard_of(key.as_bytes());
        let n = world.at(shard, |world| presumed_head(world, &mut self.rng))?;
        Some(format!("at {n} {request}"))
    }

    fn change(&mut self, key: &str) -> String {
        self.last_no += 1;
        let (value, ms) = (self.last_no, [1, 50, 400, 3_000][self.rng.index(4)]);
        match self.rng.below(10) {
            0..=2 => format!("put {key} {value}"),
            3 | 4 => format!("del {key}"),
            5 => format!("append {key} {value},"),
            6 => format!("live {key} {value} {ms}"),
            7 => format!("ttl {key} {ms}"),
            _ => format!("incr {key} 1"),
        }
    }

    /// Draws changes of up to `count` different keys.
    fn changes(&mut self, count: u64) -> Vec<(&'static str, String)> {
        let mut keys = KEYS.to_vec();
        let change = |_| {
            let key = keys.swap_remove(self.rng.index(keys.len()));
            (key, self.change(key))
        };
        (0..count).map(change).collect()
    }

    fn condition(&mut self, world: &mut Cluster) -> (&'static str, String) {
        let key = self.key_to_read();
        // Most conditions hold when they are drawn.
        let expect = match (committed_version(world, key), self.rng.below(5)) {
            (Some(version), 0 | 1) => version.to_string(),
            (Some(_), 2 | 3) | (None, 4) => "present".to_owned(),
            _ => "absent".to_owned(),
        };
        (key, format!("if {key} {expect}"))
    }

    fn transaction(&mut self, world: &mut Cluster) -> Option<String> {
        // In the order of a batch's keys, so that the first one is the home key.
        let count = self.rng.below(3);
        let mut operations: Vec<_> = (0..count).map(|_| self.condition(world)).collect();
        let count = self.rng.below(4);
        operations.extend(self.changes(count));
        if self.rng.one_in(3) {
            let count = 1 + self.rng.below(2);
            let mut otherwise = self.changes(count);
            otherwise[0].1.insert_str(0, "else + ");
            operations.extend(otherwise);
        }
        for _ in 0..[0, 0, 1, 3][self.rng.index(4)] {
            let key = self.key_to_read();
            operations.push((key, format!("read {key}")));
        }
        let home = operations.first()?.0;
        if self.rng.one_in(3) {
            operations.push((home, format!("range {}", self.rng.pick(&RANGES)?)));
        }
        let operations = Vec::from_iter(operations.into_iter().map(|(_, text)| text));
        let request = format!("transaction {}", operations.join(" + "));
        if self.rng.one_in(3) {
            return self.at_head(world, home, &request);
        }
        let shard = world.shard_of(home.as_bytes());
        world.at(shard, |world| self.in_session(world, home, &request))
    }

    /// Sends a request in an anonymous session of the current shard, or opens one.
    fn in_session(&mut self, world: &Cluster, home: &'static str, request: &str) -> Option<String> {
        let n = presumed_head(world, &mut self.rng)?;
        let mut sessions = world.nodes.get(&n)?.disk.state.sessions.values();
        let Some(state) = sessions.find(|state| state.owner.is_none()) else {
            return Some(world.for_current_shard(&format!("at {n} open")));
        };
        self.last_no += 1;
        let (session, no) = (state.session.get(), self.last_no);
        let slot = FIRST_SLOT + self.rng.below(SLOTS);
        let request = format!("{request} @{session}/{slot}/{no}");
        let command = format!("at {n} {request}");
        self.repeatable = Some((home, request));
        Some(command)
    }
}

fn committed_version(world: &mut Cluster, key: &'static str) -> Option<Seq> {
    let (shard, newest) = (world.shard_of(key.as_bytes()), Seq::new(u64::MAX));
    let row = world.at(shard, |world| world.oracle.value(&key.into(), newest));
    row.map(|(_, version)| version)
}
