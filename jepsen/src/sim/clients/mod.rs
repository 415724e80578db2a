//! Simulated clients: writers, readers and watchers. Their operations form the history that is
//! checked for linearizability.
//!
//! A client is the SDK's pure core, `catena_client::plan`, in a simulated runtime. It learns routes
//! from refusals and from nodes that may be stale, its attempts time out, and its connections
//! break. The SDK's retry logic decides whether a write succeeded, failed or has an unknown
//! outcome; this module must not decide that itself.
//!
//! | script command | effect |
//! |---|---|
//! | `clients 4 2 300 5000` | 4 workers share 2 clients; timeouts: 300 ms per attempt, 5 s per operation |
//! | `users` | from now on, each client calls as a user of its own, and owns its sessions |
//! | `client 1 put k v` | worker 1 starts a write (`put del cas incr append`), unless it is busy |
//! | `client 1 once put k v` | the same without a session |
//! | `hangup 2` | all client connections to node 2 break; requests already sent still arrive |
//! | `delay`, `arrive` | the network holds the next attempt of any worker; delivers all that it holds |
//! | `watcher 1 2` | watcher 1 of the shard connects to node 2 and resumes from its position |

mod readers;
mod sdk;
mod watchers;
mod worker;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use catena_chainnode::sim::{ReadResponse, World, parse_request, split_caller};
use catena_client::plan::Mutant;
use catena_client::plan::retry::Kind;
use catena_proto::ids::Seq;
use catena_proto::op::{self, Command, WriteOp};
use catena_proto::time::Mono;

use self::readers::Readers;
use self::sdk::Sdk;
use self::watchers::Watchers;
use self::worker::{Sending, Worker};
use crate::check::history::History;
use crate::check::operation::{Expect, Op, Outcome, Process};

/// The first process id for writes that bypass the clients. Each such process writes once.
const FIRST_DIRECT_WRITER: u64 = 1_000_000_000;

/// Client timeouts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    per_attempt: Duration,
    per_operation: Duration,
}

/// All clients, readers and watchers of a cluster, and the history that they record.
#[derive(Debug)]
pub(super) struct Clients {
    sdks: Vec<Sdk>,
    workers: Vec<Worker>,
    /// The worker that waits for each request in flight, by request number.
    by_request: BTreeMap<u64, usize>,
    timeouts: Timeouts,
    /// True if the network holds the next attempt.
    delays_next: bool,
    delayed: Vec<Sending>,
    pub(super) readers: Readers,
    pub(super) watchers: Watchers,
    pub(super) history: History,
    /// The last version that a reader saw of each key; the workload uses it for `cas`.
    pub(super) versions: BTreeMap<Bytes, Seq>,
    /// The number of writes that were submitted directly to nodes.
    direct_writes: u64,
    /// True if the clients are authenticated, each as another user.
    are_users: bool,
    mutant: Option<Mutant>,
}

impl Clients {
    pub(super) fn new(mutant: Option<Mutant>) -> Self {
        Self {
            sdks: Vec::new(),
            workers: Vec::new(),
            by_request: BTreeMap::new(),
            timeouts: Timeouts {
                per_attempt: Duration::from_millis(300),
                per_operation: Duration::from_secs(5),
            },
            delays_next: false,
            delayed: Vec::new(),
            readers: Readers::default(),
            watchers: Watchers::new(mutant),
            history: History::new(),
            versions: BTreeMap::new(),
            direct_writes: 0,
            are_users: false,
            mutant,
        }
    }

    /// Executes a client command. Returns `None` if `words` is not one.
    pub(super) fn play(&mut self, world: &mut World, words: &[&str]) -> Option<()> {
        match words {
            ["clients", workers, sdks, per_attempt, per_operation] => {
                let ms = |word: &str| word.parse().ok().map(Duration::from_millis);
                self.timeouts = Timeouts {
                    per_attempt: ms(per_attempt)?,
                    per_operation: ms(per_operation)?,
                };
                let sdks: usize = sdks.parse().ok().filter(|n| *n > 0)?;
                let first = self.sdks.len();
                let made = (0..sdks).map(|i| Sdk::new((first + i) as u64, world.now));
                self.sdks.extend(made);
                let workers = 0..workers.parse::<usize>().ok()?;
                self.workers
                    .extend(workers.map(|w| Worker::new(first + w % sdks)));
            }
            ["users"] => self.are_users = true,
            ["client", w, "once", what @ ..] => self.begin(world, w, what, Kind::Once)?,
            ["client", w, what @ ..] => self.begin(world, w, what, Kind::Session)?,
            ["delay"] => self.delays_next = true,
            ["arrive"] => self.delayed.drain(..).for_each(|late| late.arrive(world)),
            ["hangup", n] => {
                let n = n.parse().ok()?;
                for w in 0..self.workers.len() {
                    self.disconnect(w, n, world);
                }
                self.watchers.disconnect(n);
            }
            _ => return None,
        }
        Some(())
    }

    /// Adds a client without routes or sessions, and returns the script number of its only worker.
    pub(super) fn add_client(&mut self, now: Mono) -> usize {
        self.sdks.push(Sdk::new(self.sdks.len() as u64, now));
        self.workers.push(Worker::new(self.sdks.len() - 1));
        self.workers.len()
    }

    /// Returns the script numbers (from 1) of the workers that have no write in flight.
    pub(super) fn idle(&self) -> Vec<usize> {
        let workers = self.workers.iter().enumerate();
        let idle = workers.filter(|(_, worker)| worker.pending.is_none());
        idle.map(|(at, _)| at + 1).collect()
    }

    /// Returns the outcome of a worker's last operation.
    pub(super) fn last_outcome(&self, worker: usize) -> Option<&Outcome> {
        self.workers.get(worker.checked_sub(1)?)?.last.as_ref()
    }

    fn begin(&mut self, world: &World, w: &str, what: &[&str], kind: Kind) -> Option<()> {
        let w = w.parse::<usize>().ok()?.checked_sub(1)?;
        let (_, Command::Write { key, op }) = parse_request(what)? else {
            return None;
        };
        let worker = self.workers.get_mut(w)?;
        if worker.pending.is_some() {
            return Some(());
        }
        // The invocation is recorded before the request is sent.
        let request = history_op(&op)?;
        let invoked = self
            .history
            .invoke(Process::new(w as u64), key.clone(), request, None);
        debug_assert!(invoked.is_ok(), "{invoked:?}");
        let request = (world.shard_of(&key), Command::Write { key, op });
        worker.begin(request, kind, self.mutant, world.now);
        Some(())
    }

    /// Runs all clients until each one waits for a response or a timer.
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

    /// Records a write that is submitted directly to a node. No client waits for the response, so
    /// its outcome stays unknown.
    pub(super) fn record_direct_write(&mut self, what: &[&str]) {
        if let Some((_, Command::Write { key, op })) = parse_request(split_caller(what).0)
            && let Some(request) = history_op(&op)
        {
            self.direct_writes += 1;
            let process = Process::new(FIRST_DIRECT_WRITER + self.direct_writes);
            let invoked = self.history.invoke(process, key, request, None);
            debug_assert!(invoked.is_ok(), "{invoked:?}");
        }
    }

    /// Returns true if any worker has a write in flight.
    pub(super) fn is_busy(&self) -> bool {
        self.workers.iter().any(|worker| worker.pending.is_some())
    }

    /// Remembers the versions in a read response, so that later `cas` requests can match.
    pub(super) fn record_versions(&mut self, response: Option<&ReadResponse>) {
        match response {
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

    /// Returns the time of the next client timer.
    pub(super) fn next_due(&self) -> Option<Mono> {
        let due = self.workers.iter().filter_map(|w| w.due(&self.timeouts));
        due.min()
    }
}

/// Converts a write to a history operation. Returns `None` if histories cannot express it.
fn history_op(op: &WriteOp) -> Option<Op> {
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
