//! Clients that decide as real ones do, and readers at any node; what they saw is the history.
//!
//! A client here is `catena_client::plan` with a simulated runtime around it:
//! routes are learned from refusals and from nodes that may be behind, tries
//! time out, connections break, and [`Tries`](catena_client::plan::retry::Tries)
//! says whether a write was done, failed, or is unknown.
//!
//! | command | what it does |
//! |---|---|
//! | `clients 4 2 300 5000` | four workers share two clients; a try may take 300 ms, an operation 5 s |
//! | `client 1 put k v` | worker 1 begins a write, unless it has one under way: `put del cas incr append` |
//! | `client 1 once put k v` | the same without a session |
//! | `hangup 2` | every client's connection to node 2 breaks; what was sent is there |
//! | `watcher 1 2` | watcher 1 of the shard's keys turns to node 2, and goes on from what it has seen |

mod readers;
mod sdk;
mod watchers;
mod worker;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_chainnode::sim::{ReadResponse, World, parse_request};
use catena_client::plan::Mutant;
use catena_client::plan::retry::Kind;
use catena_proto::ids::Seq;
use catena_proto::op::{self, Command, WriteOp};
use catena_proto::time::Mono;

use self::readers::Readers;
use self::sdk::Sdk;
use self::watchers::Watchers;
use self::worker::Worker;
use crate::check::history::History;
use crate::check::operation::{Expect, Op, Outcome, Process};

/// Processes from this number on ask once and are gone.
const FIRST_STRANGER: u64 = 1_000_000_000;

/// What one try, and one operation, may take.
#[derive(Clone, Copy, Debug)]
pub(super) struct Patience {
    of_try: Duration,
    of_operation: Duration,
}

/// Every client and reader of a cluster.
#[derive(Debug)]
pub(super) struct Clients {
    sdks: Vec<Sdk>,
    workers: Vec<Worker>,
    /// Whose try a request is.
    by_request: BTreeMap<u64, usize>,
    patience: Patience,
    pub(super) readers: Readers,
    pub(super) watchers: Watchers,
    pub(super) history: History,
    /// The newest version of each key that a reader saw, for `cas`.
    pub(super) versions: BTreeMap<Bytes, Seq>,
    /// Writes that were asked of nodes directly.
    strangers: u64,
    mutant: Option<Mutant>,
}

impl Clients {
    pub(super) fn new(mutant: Option<Mutant>) -> Self {
        Self {
            sdks: Vec::new(),
            workers: Vec::new(),
            by_request: BTreeMap::new(),
            patience: Patience {
                of_try: Duration::from_millis(300),
                of_operation: Duration::from_secs(5),
            },
            readers: Readers::default(),
            watchers: Watchers::new(mutant),
            history: History::new(),
            versions: BTreeMap::new(),
            strangers: 0,
            mutant,
        }
    }

    /// Plays a command of clients; `None` if it is none.
    pub(super) fn play(&mut self, world: &mut World, words: &[&str]) -> Option<()> {
        match words {
            ["clients", workers, sdks, of_try, of_operation] => {
                let ms = |word: &str| word.parse().ok().map(Duration::from_millis);
                self.patience = Patience {
                    of_try: ms(of_try)?,
                    of_operation: ms(of_operation)?,
                };
                let sdks: usize = sdks.parse().ok().filter(|n| *n > 0)?;
                let first = self.sdks.len();
                let made = (0..sdks).map(|i| Sdk::new((first + i) as u64, world.now));
                self.sdks.extend(made);
                let workers = 0..workers.parse::<usize>().ok()?;
                self.workers
                    .extend(workers.map(|w| Worker::new(first + w % sdks)));
            }
            ["client", w, "once", what @ ..] => self.begin(world, w, what, Kind::Once)?,
            ["client", w, what @ ..] => self.begin(world, w, what, Kind::Session)?,
            ["hangup", n] => {
                let n = n.parse().ok()?;
                for w in 0..self.workers.len() {
                    self.lose(w, n, world);
                }
                self.watchers.lose(n);
            }
            _ => return None,
        }
        Some(())
    }

    /// Another client, which knows nothing yet; its only worker.
    pub(super) fn newcomer(&mut self, now: Mono) -> usize {
        self.sdks.push(Sdk::new(self.sdks.len() as u64, now));
        self.workers.push(Worker::new(self.sdks.len() - 1));
        self.workers.len()
    }

    /// Workers that have nothing under way, as scripts number them.
    pub(super) fn idle(&self) -> Vec<usize> {
        let workers = self.workers.iter().enumerate();
        let idle = workers.filter(|(_, worker)| worker.doing.is_none());
        idle.map(|(at, _)| at + 1).collect()
    }

    /// How the last operation of a worker ended.
    pub(super) fn last_outcome(&self, worker: usize) -> Option<&Outcome> {
        self.workers.get(worker.checked_sub(1)?)?.last.as_ref()
    }

    fn begin(&mut self, world: &World, w: &str, what: &[&str], kind: Kind) -> Option<()> {
        let w = w.parse::<usize>().ok()?.checked_sub(1)?;
        let (_, Command::Write { key, op }) = parse_request(what)? else {
            return None;
        };
        let worker = self.workers.get_mut(w)?;
        if worker.doing.is_some() {
            return Some(());
        }
        // The recorder is told before the request leaves.
        let asked = asked(&op)?;
        let invoked = self
            .history
            .invoke(Process::new(w as u64), key.clone(), asked, None);
        debug_assert!(invoked.is_ok(), "{invoked:?}");
        let asked = (world.shard_of(&key), Command::Write { key, op });
        worker.begin(asked, kind, self.mutant, world.now);
        Some(())
    }

    /// Clients go on until they wait for something.
    pub(super) fn settle(&mut self, world: &mut World) {
        self.readers.settle(world, &mut self.history);
        self.watchers.settle(world);
        loop {
            let mut any = self.take_replies(world);
            for w in 0..self.workers.len() {
                any |= self.proceed(w, world);
            }
            if !any {
                return;
            }
        }
    }

    /// Something is asked of a node directly: nobody waits for the answer, so it may be done, or not.
    pub(super) fn note_write(&mut self, what: &[&str]) {
        if let Some((_, Command::Write { key, op })) = parse_request(what)
            && let Some(asked) = asked(&op)
        {
            self.strangers += 1;
            let process = Process::new(FIRST_STRANGER + self.strangers);
            let invoked = self.history.invoke(process, key, asked, None);
            debug_assert!(invoked.is_ok(), "{invoked:?}");
        }
    }

    /// Whether somebody has something under way.
    pub(super) fn is_busy(&self) -> bool {
        self.workers.iter().any(|worker| worker.doing.is_some())
    }

    /// What a reader saw is what the next `cas` may ask for.
    pub(super) fn note_versions(&mut self, answer: Option<&ReadResponse>) {
        match answer {
            Some(ReadResponse::Row {
                key,
                row: Some((_, version)),
            }) => drop(self.versions.insert(key.clone(), *version)),
            Some(ReadResponse::Page { rows, .. }) => {
                let rows = rows.iter().map(|(key, row)| (key.clone(), row.version));
                self.versions.extend(rows);
            }
            _ => {}
        }
    }

    /// When a client has something to do next, whatever happens.
    pub(super) fn next_due(&self) -> Option<Mono> {
        let due = self.workers.iter().filter_map(|w| w.due(&self.patience));
        due.min()
    }
}

/// The words of the history; `None` for what it has no word for.
fn asked(op: &WriteOp) -> Option<Op> {
    Some(match op.clone() {
        WriteOp::Put { value } => Op::Put { value },
        WriteOp::Delete => Op::Delete,
        WriteOp::Cas { expect, value } => {
            let expect = match expect {
                op::Expect::Absent => Expect::Absent,
                op::Expect::Version(version) => Expect::Version(version),
                op::Expect::Value(value) => Expect::Value(value),
                op::Expect::Present => return None,
            };
            Op::Cas { expect, value }
        }
        WriteOp::Incr { by } => Op::Incr { by },
        WriteOp::Append { suffix } => Op::Append { value: suffix },
    })
}
