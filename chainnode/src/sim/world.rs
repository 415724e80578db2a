//! The simulated cluster: nodes, network, clocks and the stepping of replicas.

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
use super::owners::Claim;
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
    // Simulated values are short. With this limit, most appends are logged as deltas.
    whole_bytes: 3,
};
/// A cluster that needs more rounds than this to stabilize has a livelock.
const STABILIZE_ROUNDS_MAX: usize = 10_000;

/// A simulated node.
#[derive(Debug)]
pub struct Node {
    /// The replica of the selected shard; `None` while the node is down.
    pub replica: Option<Replica>,
    /// The replica's data on disk.
    pub disk: Disk,
    /// The log disk, which all shards share.
    pub(super) device: LogDevice,
    pub(super) disk_id: DiskId,
    pub(super) incarnation: u64,
    pub(super) timers: BTreeMap<Timer, Mono>,
    /// Drift of the node's clock, in parts per million.
    pub(super) clock_ppm: i64,
    pub(super) admitted: Option<Admitted>,
    /// Completions of finished syncs that have not been delivered yet.
    pub(super) held: Vec<(ShardId, Input)>,
    /// Set while the process is paused (SIGSTOP); holds the inputs that arrive meanwhile.
    pub(super) paused: Option<VecDeque<(ShardId, Input)>>,
}

/// A simulated cluster, advanced step by step by its caller.
#[derive(Debug, Default)]
pub struct World {
    /// The true time, from which each node's clock is derived.
    pub now: Mono,
    /// The nodes by number.
    pub nodes: BTreeMap<u64, Node>,
    /// The safety checker of the selected shard.
    pub oracle: Oracle,
    /// Replies to requests, with the numbers that [`World::submit`] returned.
    pub replies: Vec<(u64, Result<Outcome, Refusal>)>,
    /// Responses of completed reads, in order.
    pub answers: Vec<ReadResponse>,
    /// If true, messages are omitted from the transcript.
    pub quiet: bool,
    /// True if the script injects forks, so that fencing is not a false alarm.
    pub forks_expected: bool,
    pub(super) mutant: Option<Mutant>,
    /// The capacity of every replica's session table.
    pub(super) session_limits: SessionLimits,
    transcript: String,
    pub(super) links: BTreeMap<(u64, u64), VecDeque<Message>>,
    pub(super) partitioned: BTreeSet<(u64, u64)>,
    /// Nodes that ignore newer configs.
    ignores_configs: BTreeSet<u64>,
    /// The restore fence of each node.
    pub testimonies: BTreeMap<u64, RestoreFence>,
    pub(super) chain: Option<ChainConfig>,
    /// All configs that were created, in order.
    pub(super) configs: Vec<ChainConfig>,
    /// The member entries for which a disk was ever synced.
    pub(super) synced_members: BTreeSet<Member>,
    /// The last backup of each node's disk.
    pub(super) backups: BTreeMap<u64, Backup>,
    /// The time at which each node's disk last lost data.
    pub(super) lost: BTreeMap<u64, Mono>,
    /// See [`World::invalid_step`].
    pub(super) invalid_step: Option<&'static str>,
    pub(super) requests: BTreeMap<u64, Command>,
    /// The callers of the requests that have one and wait for their reply.
    pub(super) claims: BTreeMap<u64, Claim>,
    pub(super) requests_made: u64,
    /// The key range of the selected shard; `None` means all keys.
    pub(super) range: Option<KeyRange>,
    /// The selected shard; `None` means the first.
    pub(super) selected: Option<ShardId>,
    /// The state of the other shards.
    pub(super) inactive: BTreeMap<ShardId, InactiveShard>,
}

impl World {
    /// Creates an empty cluster whose replicas all run this mutant, if the build has the `mutants`
    /// feature.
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

    /// Returns the transcript since the previous call.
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

    /// Returns the time on a node's own clock.
    #[must_use]
    pub fn clock(&self, n: u64) -> Mono {
        let ppm = self.nodes.get(&n).map_or(0, |node| node.clock_ppm);
        let nanos = i128::from(self.now.as_nanos()) * i128::from(1_000_000 + ppm) / 1_000_000;
        Mono::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Sets the drift of a node's clock, in parts per million. Call it before the node starts.
    pub fn set_clock(&mut self, n: u64, ppm: i64) {
        self.node(n).clock_ppm = ppm;
    }

    /// Makes a node ignore newer configs from any source, or accept them again.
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

    /// Delivers one input to a node's replica, if the node is up.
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
        self.check_owners(n, &out.replies);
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

    /// Passes a step's outputs to the oracle.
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
        // The epoch copy outside the log also counts as persisted (C1).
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
            if let (Some(Command::LoadRows(rows)), Ok(outcome)) = (command, &reply.result) {
                let seq = outcome.version().unwrap_or_default();
                self.oracle.on_load(rows, seq);
            }
            let key = command.and_then(|command| match command {
                Command::Write { key, .. } => Some(key.clone()),
                _ => None,
            });
            if let Ok(outcome) = reply.result {
                // A synced member has all committed records; a joiner or a replaced disk does not
                // (S1, C4).
                let members: Vec<NodeId> = node
                    .replica
                    .as_ref()
                    .and_then(|r| r.chain())
                    .map(|c| {
                        // A disk that was corrupted later is exempt: it only had to hold the record
                        // once.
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

    /// Pauses a process, as SIGSTOP does. Time continues.
    pub fn pause(&mut self, n: u64) {
        if self.is_up(n) {
            self.node(n).paused.get_or_insert_default();
        }
    }

    /// Resumes a paused process, and delivers the inputs that arrived meanwhile.
    pub fn resume(&mut self, n: u64) {
        for (shard, input) in self.node(n).paused.take().unwrap_or_default() {
            self.step_in(shard, n, input);
        }
    }

    /// Returns true if a node's process is up and not paused.
    #[must_use]
    pub fn is_running(&self, n: u64) -> bool {
        self.nodes
            .get(&n)
            .is_some_and(|node| node.replica.is_some() && node.paused.is_none())
    }

    /// Lets a node's engine apply its queue. Returns false if there was nothing to do.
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

    /// Delivers the oldest message of a link. Returns false if there is none or the receiver is
    /// paused.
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

    /// Breaks the stream of a link: drops its messages and notifies the sender.
    pub fn break_link(&mut self, from: u64, to: u64) {
        self.links.remove(&(from, to));
        let to = NodeId::new(to);
        self.each(|world| world.step(from, Input::LinkLost { to }));
    }

    /// Returns the links that have messages in flight.
    #[must_use]
    pub fn busy_links(&self) -> Vec<(u64, u64)> {
        self.links
            .iter()
            .filter(|(_, w)| !w.is_empty())
            .map(|(pair, _)| *pair)
            .collect()
    }

    /// Partitions two nodes if `on`, else heals them: in `both` directions, or only from `a` to
    /// `b`.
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

    /// Returns true if messages from `a` to `b` are dropped by a partition.
    #[must_use]
    pub fn is_partitioned(&self, a: u64, b: u64) -> bool {
        self.partitioned.contains(&(a, b))
    }

    /// Delivers, syncs and applies until nothing is in flight. Returns false on a livelock.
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

    /// Advances time, and fires the timers that come due, in order.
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

    /// Advances time in 10 ms steps, and stabilizes after each.
    pub fn run(&mut self, ms: u64) {
        let quiet = std::mem::replace(&mut self.quiet, true);
        for _ in 0..ms.div_ceil(10) {
            self.tick(10);
            self.stabilize();
        }
        self.quiet = quiet;
    }

    /// Returns true if a node's process is up, even if it is paused.
    #[must_use]
    pub fn is_up(&self, n: u64) -> bool {
        self.nodes
            .get(&n)
            .is_some_and(|node| node.replica.is_some())
    }
}
