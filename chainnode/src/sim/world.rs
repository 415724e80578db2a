//! Replicas, disks, wires, clocks and clients of one shard, stepped by hand.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

use catena_proto::config::{ChainConfig, KeyRange, Member};
use catena_proto::ids::{DiskId, Epoch, NodeId, ShardId};
use catena_proto::message::{Body, Message};
use catena_proto::op::{Command, Outcome};
use catena_proto::time::Mono;

use super::disk::Disk;
use super::disk_restore::Backup;
use super::log_device::LogDevice;
use super::oracle::Oracle;
use super::reads::{Admitted, ReadResponse};
use super::shards::InactiveShard;
use super::{state, transcript};
use crate::control::restore_fence::RestoreFence;
use crate::replica::{
    Apply, Event, Input, Mutant, Outputs, Refusal, Replica, ReplicaSettings, SessionLimits, Timer,
};

pub(super) const SETTINGS: ReplicaSettings = ReplicaSettings {
    lease_ms: 500,
    round_ms: 100,
    // Values of a run are short: most are longer than this after an append.
    whole_bytes: 3,
};
/// A stage that takes more rounds than this to come to rest has a livelock.
const STABILIZE_ROUNDS_MAX: usize = 10_000;

/// One node of the stage.
#[derive(Debug)]
pub struct Node {
    /// `None` while it is down.
    pub replica: Option<Replica>,
    /// What its disk holds of the replica.
    pub disk: Disk,
    /// The disk itself, with the log on it.
    pub(super) device: LogDevice,
    pub(super) disk_id: DiskId,
    pub(super) incarnation: u64,
    pub(super) timers: BTreeMap<Timer, Mono>,
    /// Parts per million by which its clock runs fast.
    pub(super) clock_ppm: i64,
    pub(super) admitted: Option<Admitted>,
    /// What a sync that is over on the disk has to tell, and the replica does not know yet.
    pub(super) held: Vec<(ShardId, Input)>,
    /// The process is stopped (SIGSTOP): what happens to it waits here.
    pub(super) paused: Option<VecDeque<(ShardId, Input)>>,
}

/// The stage.
#[derive(Debug, Default)]
pub struct World {
    /// The one true time; each node's clock is derived from it.
    pub now: Mono,
    /// The nodes by number.
    pub nodes: BTreeMap<u64, Node>,
    /// What must never happen.
    pub oracle: Oracle,
    /// Answers to requests, by the number that [`World::submit`] gave.
    pub replies: Vec<(u64, Result<Outcome, Refusal>)>,
    /// Answers of reads that left, in order.
    pub answers: Vec<ReadResponse>,
    /// Messages are left out of the transcript.
    pub quiet: bool,
    /// Forks are played on purpose: a stop is no false alarm.
    pub forks_expected: bool,
    pub(super) mutant: Option<Mutant>,
    /// The capacity of every replica's session table.
    pub(super) session_limits: SessionLimits,
    transcript: String,
    pub(super) links: BTreeMap<(u64, u64), VecDeque<Message>>,
    pub(super) partitioned: BTreeSet<(u64, u64)>,
    /// Nodes that take no newer config.
    ignores_configs: BTreeSet<u64>,
    /// What nodes owe to restored masters.
    pub testimonies: BTreeMap<u64, RestoreFence>,
    pub(super) chain: Option<ChainConfig>,
    /// Every config that was made, by epoch.
    pub(super) configs: Vec<ChainConfig>,
    /// Stints for which a disk was once synced.
    pub(super) synced_members: BTreeSet<Member>,
    /// The last copy of each node's disk.
    pub(super) backups: BTreeMap<u64, Backup>,
    /// When each node's disk lost what it held.
    pub(super) lost: BTreeMap<u64, Mono>,
    /// The first thing that was done against rules M: then a broken rule proves nothing.
    pub(super) invalid_step: Option<&'static str>,
    pub(super) requests: BTreeMap<u64, Command>,
    pub(super) requests_made: u64,
    /// The keys of the shard that the stage looks at; all of them if `None`.
    pub(super) range: Option<KeyRange>,
    /// The shard that the stage looks at; the first one if `None`.
    pub(super) selected: Option<ShardId>,
    /// What belongs to the other shards.
    pub(super) inactive: BTreeMap<ShardId, InactiveShard>,
}

impl World {
    /// An empty stage on which every replica has this bug planted (in builds with the `mutants` feature).
    #[must_use]
    pub fn with_mutant(mutant: Option<Mutant>) -> Self {
        Self {
            mutant,
            ..Self::default()
        }
    }

    /// Adds a line to the transcript.
    pub fn log(&mut self, line: &str) {
        let _ = writeln!(self.transcript, "{line}");
    }

    /// Takes what was written since the last time.
    pub fn take_transcript(&mut self) -> String {
        std::mem::take(&mut self.transcript)
    }

    pub(super) fn node(&mut self, n: u64) -> &mut Node {
        self.nodes.entry(n).or_insert_with(|| Node {
            replica: None,
            disk: Disk::default(),
            device: LogDevice::default(),
            disk_id: DiskId::new(u128::from(n) * 100),
            incarnation: n * 10,
            timers: BTreeMap::new(),
            clock_ppm: 0,
            admitted: None,
            held: Vec::new(),
            paused: None,
        })
    }

    /// The reading of a node's own clock.
    #[must_use]
    pub fn clock(&self, n: u64) -> Mono {
        let ppm = self.nodes.get(&n).map_or(0, |node| node.clock_ppm);
        let nanos = i128::from(self.now.as_nanos()) * i128::from(1_000_000 + ppm) / 1_000_000;
        Mono::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Sets how fast a node's clock runs; call it before the node starts.
    pub fn set_clock(&mut self, n: u64, ppm: i64) {
        self.node(n).clock_ppm = ppm;
    }

    /// The node takes no newer config from now on, from whatever source; or it does again.
    pub fn set_ignores_configs(&mut self, n: u64, ignores_configs: bool) {
        match ignores_configs {
            true => self.ignores_configs.insert(n),
            false => self.ignores_configs.remove(&n),
        };
    }

    fn is_ignored(&self, n: u64, input: &Input) -> bool {
        let ignores_configs = self.ignores_configs.contains(&n);
        match input {
            Input::Config(_) => ignores_configs,
            Input::Message { from, message } if matches!(message.body, Body::Refuse(_)) => {
                let replica = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
                let held = replica.and_then(|replica| replica.newest_config());
                let fence = self.testimonies.get(&n);
                ignores_configs
                    || fence.is_some_and(|it| !it.admits_peer_config(self.clock(n), *from, held))
            }
            _ => false,
        }
    }

    /// One input to one replica, if it is up.
    pub fn step(&mut self, n: u64, input: Input) {
        if self.is_ignored(n, &input) {
            return;
        }
        let (now, shard) = (self.clock(n), self.shard());
        let Some(node) = self.nodes.get_mut(&n) else {
            return;
        };
        let Some(replica) = node.replica.as_mut() else {
            return;
        };
        if let Some(waiting) = &mut node.paused {
            waiting.push_back((shard, input));
            return;
        }
        let mut out = Outputs::default();
        replica.step(now, input, &mut out);
        self.handle_outputs(n, out);
    }

    pub(super) fn handle_outputs(&mut self, n: u64, out: Outputs) {
        self.check_outputs(n, &out);
        for send in out.send {
            let to = send.to.get();
            if !self.quiet {
                self.log(&format!(
                    "  {n}->{to} {}",
                    transcript::message(&send.message)
                ));
            }
            let up = self
                .nodes
                .get(&to)
                .is_some_and(|other| other.replica.is_some());
            if up && !self.partitioned.contains(&(n, to)) {
                self.links
                    .entry((n, to))
                    .or_default()
                    .push_back(send.message);
            }
        }
        for event in out.events {
            if matches!(event, Event::InSync { .. }) {
                self.node(n).disk.is_restored = false;
            }
            let minor = matches!(
                event,
                Event::PeerRefused { .. } | Event::LinkUp { .. } | Event::ConfigRefused(_)
            );
            if !(minor && self.quiet) {
                self.log(&format!("  {n} {}", transcript::event(&event)));
            }
        }
        for reply in out.replies {
            let result = match &reply.result {
                Ok(outcome) => format!("{outcome:?}"),
                Err(refusal) => format!("refused: {refusal}"),
            };
            self.log(&format!("  reply to #{}: {result}", reply.to.request));
            self.replies.push((reply.to.request, reply.result));
        }
        let shard = self.shard();
        let node = self.node(n);
        node.timers.extend(out.timers);
        node.disk.take(&out.persist, out.apply);
        node.device.enqueue(shard, out.persist);
        self.record_synced_member(n);
        let node = self.node(n);
        let logs: Vec<_> = out
            .log_reads
            .iter()
            .filter_map(|r| Some((r.link, node.device.read(shard, r)?)))
            .collect();
        let pages: Vec<_> = out
            .page_reads
            .iter()
            .map(|r| (r.to, state::page(&node.disk.state, r)))
            .collect();
        let found: Vec<_> = out
            .due_reads
            .iter()
            .map(|read| node.disk.state.due(read))
            .collect();
        for (link, groups) in logs {
            self.step(n, Input::LogRead { link, groups });
        }
        for due in found {
            self.step(n, Input::Due(due));
        }
        for (to, page) in pages {
            self.step(
                n,
                Input::PageRead {
                    to,
                    page: Box::new(page),
                },
            );
        }
    }

    /// Shows the oracle what a step did.
    fn check_outputs(&mut self, n: u64, out: &Outputs) {
        let id = NodeId::new(n);
        let Some(node) = self.nodes.get(&n) else {
            return;
        };
        let epoch = node
            .replica
            .as_ref()
            .and_then(|r| r.chain())
            .map_or(Epoch::ZERO, |c| c.epoch);
        // What is kept outside the log is persisted too (C1).
        let kept = node
            .device
            .epoch_copy(self.shard())
            .map_or(Epoch::ZERO, |m| m.chain.epoch);
        self.oracle.on_epoch(id, epoch, node.disk.epoch().max(kept));
        self.oracle.on_epoch_active(id, epoch, self.now);
        for apply in &out.apply {
            if let Apply::Groups { groups, .. } = apply {
                self.oracle.on_apply(id, epoch, groups);
            }
        }
        for reply in &out.replies {
            let command = self.requests.get(&reply.to.request);
            if let (Some(Command::Batch(batch)), Ok(outcome)) = (command, &reply.result) {
                self.oracle.on_batch(batch, *outcome, &reply.found);
            }
            let key = command.and_then(|command| match command {
                Command::Write { key, .. } => Some(key.clone()),
                _ => None,
            });
            if let Ok(outcome) = reply.result {
                // Who is synced for its stint holds all that is committed; a joiner and a replaced disk do not (S1, C4).
                let members: Vec<NodeId> = node
                    .replica
                    .as_ref()
                    .and_then(|r| r.chain())
                    .map(|c| {
                        // A disk that was damaged since held it once: that is all that was promised of it.
                        let same = |m: &&Member| self.has_all_committed(m);
                        c.members.iter().filter(same).map(|m| m.node).collect()
                    })
                    .unwrap_or_default();
                let nodes = &self.nodes;
                let durable = |seq| {
                    let of = |n: &NodeId| Some((*n, nodes.get(&n.get())?.disk.durable_at(seq)));
                    members.iter().filter_map(of).collect()
                };
                self.oracle.on_acknowledged(key.as_ref(), outcome, durable);
            }
        }
        if let Some(replica) = node.replica.as_ref()
            && out
                .persist
                .iter()
                .any(|p| matches!(p, crate::replica::Persist::Append(_)))
            && replica.status(self.now).standing == catena_proto::report::ReplicaRole::Learner
        {
            self.oracle.on_learner(id, replica.last());
        }
        let chain = node.replica.as_ref().and_then(Replica::chain);
        for event in &out.events {
            if let Event::InSync { epoch, .. } = event {
                self.oracle.in_sync.insert((*epoch, id));
            }
            match event {
                Event::Deleting if let Some(chain) = chain => self.oracle.on_deleting(id, chain),
                Event::Fenced { evidence } if !self.forks_expected => {
                    self.oracle.on_false_alarm(id, evidence);
                }
                Event::InSync { epoch, .. } if *epoch > Epoch::new(1) && !self.forks_expected => {
                    let last = node.disk.durable();
                    let start = node.disk.start();
                    let disk = &node.disk;
                    self.oracle.on_in_sync(id, *epoch, last, |seq, record| {
                        seq <= start || disk.record(seq).is_none_or(|found| found == *record)
                    });
                }
                _ => {}
            }
        }
    }

    /// The process stops where it is, with whatever it has in hand; time goes on.
    pub fn pause(&mut self, n: u64) {
        if self.is_up(n) {
            self.node(n).paused.get_or_insert_default();
        }
    }

    /// A stopped process goes on: it finds all that came meanwhile.
    pub fn resume(&mut self, n: u64) {
        for (shard, input) in self.node(n).paused.take().unwrap_or_default() {
            self.step_in(shard, n, input);
        }
    }

    /// Whether a process runs and is not stopped.
    #[must_use]
    pub fn is_running(&self, n: u64) -> bool {
        self.nodes
            .get(&n)
            .is_some_and(|node| node.replica.is_some() && node.paused.is_none())
    }

    /// Lets a node's engine work off its queue; false if there was nothing.
    pub fn apply(&mut self, n: u64, flush: bool) -> bool {
        let mut any = false;
        if self.is_running(n) && !self.disks(n).all(Disk::is_idle) {
            self.each(|world| {
                let inputs = world.node(n).disk.apply(flush);
                any |= !inputs.is_empty();
                inputs.into_iter().for_each(|input| world.step(n, input));
            });
        }
        any
    }

    /// Delivers the oldest message of a wire; false if there is none.
    pub fn deliver(&mut self, from: u64, to: u64) -> bool {
        if self
            .nodes
            .get(&to)
            .is_some_and(|node| node.paused.is_some())
        {
            return false;
        }
        let Some(message) = self
            .links
            .get_mut(&(from, to))
            .and_then(VecDeque::pop_front)
        else {
            return false;
        };
        let from = NodeId::new(from);
        self.step_in(message.shard, to, Input::Message { from, message });
        true
    }

    /// The stream of a wire breaks: what is on it is lost, and its sender learns of that.
    pub fn break_link(&mut self, from: u64, to: u64) {
        self.links.remove(&(from, to));
        let to = NodeId::new(to);
        self.each(|world| world.step(from, Input::LinkLost { to }));
    }

    /// Wires that carry something.
    #[must_use]
    pub fn busy_links(&self) -> Vec<(u64, u64)> {
        self.links
            .iter()
            .filter(|(_, w)| !w.is_empty())
            .map(|(pair, _)| *pair)
            .collect()
    }

    /// Cuts or heals the wires between two nodes; `both` ways or only from `a` to `b`.
    pub fn partition(&mut self, a: u64, b: u64, on: bool, both: bool) {
        let pairs = if both {
            vec![(a, b), (b, a)]
        } else {
            vec![(a, b)]
        };
        for (from, to) in &pairs {
            if on {
                self.partitioned.insert((*from, *to));
            } else {
                self.partitioned.remove(&(*from, *to));
            }
        }
        for (from, to) in pairs {
            self.break_link(from, to);
        }
    }

    /// Whether messages from `a` to `b` are cut off.
    #[must_use]
    pub fn is_partitioned(&self, a: u64, b: u64) -> bool {
        self.partitioned.contains(&(a, b))
    }

    /// Delivers, syncs and applies until nothing is under way; false if it does not come to rest.
    pub fn stabilize(&mut self) -> bool {
        let quiet = std::mem::replace(&mut self.quiet, true);
        let mut is_stable = false;
        for _ in 0..STABILIZE_ROUNDS_MAX {
            let nodes: Vec<u64> = self.nodes.keys().copied().collect();
            let mut any = false;
            for (from, to) in self.busy_links() {
                any |= self.deliver(from, to);
            }
            for n in nodes {
                any |= self.persist(n);
                any |= self.apply(n, true);
            }
            if !any {
                is_stable = true;
                break;
            }
        }
        self.quiet = quiet;
        is_stable
    }

    /// Lets time pass; timers fire when they are due, in order.
    pub fn tick(&mut self, ms: u64) {
        let end = Mono::from_nanos(self.now.as_nanos() + ms * 1_000_000);
        loop {
            let due = self.next_timer().filter(|(at, ..)| *at <= end);
            let Some((at, n, shard, timer)) = due else {
                break;
            };
            self.now = self.now.max(at);
            self.within(shard, |world| {
                world.node(n).timers.remove(&timer);
                world.step(n, Input::Timer(timer));
            });
        }
        self.now = end;
        self.collect_violations();
    }

    /// Time passes in small steps, and everything is delivered in between.
    pub fn run(&mut self, ms: u64) {
        let quiet = std::mem::replace(&mut self.quiet, true);
        for _ in 0..ms.div_ceil(10) {
            self.tick(10);
            self.stabilize();
        }
        self.quiet = quiet;
    }

    /// Whether a node's process runs.
    #[must_use]
    pub fn is_up(&self, n: u64) -> bool {
        self.nodes
            .get(&n)
            .is_some_and(|node| node.replica.is_some())
    }
}
