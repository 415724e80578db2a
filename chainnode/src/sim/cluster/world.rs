//! The simulated cluster: nodes, network, clocks and the stepping of replicas.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;

use catena_proto::config::{ChainConfig, KeyRange, Member};
use catena_proto::ids::{DiskId, NodeId, ShardId};
use catena_proto::message::{Body, Message};
use catena_proto::op::{Command, Outcome};
use catena_proto::standby::ClusterMode;
use catena_proto::time::Mono;

use super::floors::FloorConfigs;
use super::host::NodeHost;
use super::listings::Listing;
use super::merges::Merge;
use super::owners::Claim;
use super::reads::{Admitted, ReadResponse, WaitingRead};
use super::shards::InactiveShard;
use super::splits::Split;
use super::transactions::Exchange;
use crate::control::restore_fence::RestoreFence;
use crate::replica::{
    Apply, Event, Host, InFlight, Input, MergeInput, Mutant, Outputs, Refusal, Replica,
    ReplicaSettings, SessionLimits, Timer,
};
use crate::sim::checks::floor::Copies;
use crate::sim::checks::learners::LearnerHistory;
use crate::sim::checks::log_time::HeadHistory;
use crate::sim::checks::oracle::Oracle;
use crate::sim::checks::transactions::Ledger;
use crate::sim::disk::engine::EnginePace;
use crate::sim::disk::log_device::LogDevice;
use crate::sim::disk::replica::Disk;
use crate::sim::disk::restore::Backup;
use crate::sim::disk::state;
use crate::sim::script::transcript;

pub(in crate::sim) const SETTINGS: ReplicaSettings = ReplicaSettings {
    lease_ms: 500,
    round_ms: 100,
    // Simulated values are short. With this limit, most appends are logged as deltas.
    whole_bytes: 3,
    mode: ClusterMode::Open,
};
/// A cluster that needs more rounds than this to stabilize has a livelock.
const STABILIZE_ROUNDS_MAX: usize = 10_000;

/// The state of a node's disk space (D1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Space {
    Free,
    Full,
    /// The reserve has room only for batches that free space.
    Tight,
    /// The reserve has no room at all.
    Spent,
}

impl Space {
    pub(in crate::sim) const fn reserve_room_bytes(self) -> u64 {
        match self {
            Self::Free | Self::Full => u64::MAX,
            Self::Tight => 128 << 10,
            Self::Spent => 0,
        }
    }
}

/// A simulated node.
#[derive(Debug)]
pub struct Node {
    /// The replica of the selected shard; `None` while the node is down, or if it has never needed
    /// one of a shard that was split off.
    pub replica: Option<Replica>,
    /// The replica's data on disk.
    pub disk: Disk,
    /// The log disk, which all shards share.
    pub(in crate::sim) device: LogDevice,
    /// The batches that the engine has not applied, of all shards, in order.
    pub(in crate::sim) batches: VecDeque<(ShardId, Apply)>,
    pub(in crate::sim) engine_pace: EnginePace,
    pub(in crate::sim) is_up: bool,
    pub(in crate::sim) space: Space,
    pub(in crate::sim) in_flight: InFlight,
    pub(in crate::sim) disk_id: DiskId,
    pub(in crate::sim) incarnation: u64,
    pub(in crate::sim) timers: BTreeMap<Timer, Mono>,
    /// Drift of the node's clock, in parts per million.
    pub(in crate::sim) clock_ppm: i64,
    pub(in crate::sim) admitted: Option<Admitted>,
    /// Completions of finished syncs that have not been delivered yet.
    pub(in crate::sim) held: Vec<(ShardId, Input)>,
    /// Set while the process is paused (SIGSTOP); holds the inputs that arrive meanwhile.
    pub(in crate::sim) paused: Option<VecDeque<(ShardId, Input)>>,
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
    /// True if the script makes logs diverge, so that fencing is not a false alarm.
    pub forks_expected: bool,
    pub(in crate::sim) mutant: Option<Mutant>,
    /// The capacity of every replica's session table.
    pub(in crate::sim) session_limits: SessionLimits,
    transcript: String,
    pub(in crate::sim) links: BTreeMap<(u64, u64), VecDeque<Message>>,
    pub(in crate::sim) partitioned: BTreeSet<(u64, u64)>,
    /// Nodes that ignore newer configs.
    ignores_configs: BTreeSet<u64>,
    /// The restore fence of each node.
    pub testimonies: BTreeMap<u64, RestoreFence>,
    pub(in crate::sim) chain: Option<ChainConfig>,
    /// All configs that were created, in order.
    pub(in crate::sim) configs: Vec<ChainConfig>,
    /// The member entries for which a disk was ever synced.
    pub(in crate::sim) synced_members: BTreeSet<Member>,
    /// The last backup of each node's disk.
    pub(in crate::sim) backups: BTreeMap<u64, Backup>,
    /// The time at which each node's disk last lost data.
    pub(in crate::sim) lost: BTreeMap<u64, Mono>,
    /// See [`World::invalid_step`].
    pub(in crate::sim) invalid_step: Option<&'static str>,
    pub(in crate::sim) requests: BTreeMap<u64, Command>,
    /// The callers of the requests that have one and wait for their reply.
    pub(in crate::sim) claims: BTreeMap<u64, Claim>,
    pub(in crate::sim) requests_made: u64,
    /// The key range of the selected shard; `None` means all keys.
    pub(in crate::sim) range: Option<KeyRange>,
    /// The selected shard; `None` means the first.
    pub(in crate::sim) selected: Option<ShardId>,
    /// The state of the other shards.
    pub(in crate::sim) inactive: BTreeMap<ShardId, InactiveShard>,
    /// The splits that were decided, in order.
    pub(in crate::sim) splits: Vec<Split>,
    /// The merges that were planned, in order.
    pub(in crate::sim) merges: Vec<Merge>,
    /// The merged configs that nodes have derived, of all shards.
    pub(in crate::sim) derived: Vec<ChainConfig>,
    /// Each node's cluster config, once a merge was planned.
    pub(in crate::sim) listings: BTreeMap<u64, Listing>,
    /// The children of splits that restored masters have forgotten.
    pub(in crate::sim) lost_shards: BTreeSet<ShardId>,
    /// True once a recovery may have discarded acknowledged writes.
    pub(in crate::sim) has_lost_writes: bool,
    /// True once a disk was destroyed without regard to the other copies.
    pub(in crate::sim) has_destroyed_disk: bool,
    pub(in crate::sim) floors: FloorConfigs,
    /// The safety checker of the floor.
    pub(in crate::sim) copies: Copies,
    /// The safety checker across shards.
    pub(in crate::sim) ledger: Ledger,
    pub(in crate::sim) exchange: Exchange,
    /// The read of each node that waits for a commit or a lock.
    pub(in crate::sim) waiting_reads: BTreeMap<u64, WaitingRead>,
    pub(in crate::sim) learner_histories: BTreeMap<(ShardId, u64), LearnerHistory>,
    /// The oracle's history of each head's log time.
    pub(in crate::sim) head_histories: BTreeMap<(ShardId, u64), HeadHistory>,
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

    pub(in crate::sim) fn node(&mut self, n: u64) -> &mut Node {
        self.nodes.entry(n).or_insert_with(|| Node {
            replica: None,
            disk: Disk::default(),
            device: LogDevice::default(),
            batches: VecDeque::new(),
            engine_pace: EnginePace::default(),
            is_up: false,
            space: Space::Free,
            in_flight: InFlight::default(),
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
        if ignores_configs {
            self.ignores_configs.insert(n)
        } else {
            self.ignores_configs.remove(&n)
        };
    }

    fn is_ignored(&self, n: u64, input: &Input) -> bool {
        let ignores_configs = self.ignores_configs.contains(&n);
        match input {
            Input::Config(_) | Input::Floor(_) => ignores_configs,
            Input::Merge(input) if input.needs_unfenced_node() => {
                ignores_configs || self.is_fenced(n)
            }
            Input::Message { from, message } if matches!(message.body, Body::Refuse(_)) => {
                let replica = self.nodes.get(&n).and_then(|node| node.replica.as_ref());
                let held = replica.and_then(|replica| replica.newest_config());
                // For a missing replica, the host checks the fence.
                let fence = self.testimonies.get(&n).filter(|_| replica.is_some());
                ignores_configs
                    || fence.is_some_and(|fence| {
                        !fence.admits_message(self.clock(n), *from, message, held)
                    })
            }
            _ => false,
        }
    }

    /// Delivers one input to a node's replica, if the node is up.
    pub fn step(&mut self, n: u64, input: Input) {
        if self.is_ignored(n, &input) {
            return;
        }
        if let Input::Merge(input) = &input
            && let MergeInput::Adopt(chain) = &**input
        {
            self.on_derived(chain);
        }
        let (now, shard) = (self.clock(n), self.shard());
        let Some(node) = self.nodes.get_mut(&n).filter(|node| node.is_up) else {
            return;
        };
        if let Some(waiting) = &mut node.paused {
            waiting.push_back((shard, input));
            return;
        }
        let Some(replica) = node.replica.as_mut() else {
            return self.step_without_replica(n, input);
        };
        let mut out = Outputs::default();
        let is_retry = matches!(input, Input::Timer(Timer::Retry));
        if let Some(news) = node.in_flight.before_step(replica) {
            replica.step(now, news, &mut out);
        }
        replica.step(now, input, &mut out);
        node.in_flight.after_step(replica);
        if is_retry {
            self.check_learner(n);
        }
        self.check_log_time(n);
        self.handle_outputs(n, out);
    }

    /// Returns the start of the selected shard's lines in the transcript. After a split, several
    /// chains on the same nodes take the same steps.
    fn shard_prefix(&self) -> String {
        if self.has_splits() || self.has_merges() {
            format!("s{}: ", self.shard())
        } else {
            String::new()
        }
    }

    /// Puts a message on the link from node `n`, unless it cannot reach node `to`.
    pub(in crate::sim) fn send(&mut self, n: u64, to: u64, message: Message) {
        if !self.quiet {
            let (of, text) = (self.shard_prefix(), transcript::message(&message));
            self.log(&format!("  {of}{n}->{to} {text}"));
        }
        if self.is_up(to) && !self.partitioned.contains(&(n, to)) {
            self.links.entry((n, to)).or_default().push_back(message);
        }
    }

    pub(in crate::sim) fn handle_outputs(&mut self, n: u64, out: Outputs) {
        self.check_outputs(n, &out);
        self.check_owners(&out.replies);
        let of = self.shard_prefix();
        for send in out.send {
            if matches!(send.message.body, Body::Welcome(_)) {
                self.learner_histories.remove(&(self.shard(), n));
            }
            self.send(n, send.to.get(), send.message);
        }
        let responses = self.serve_transactions(n, out.transactions);
        for event in out.events {
            if self.node(n).complete_in(&event).is_some() {
                self.node(n).disk.is_restored = false;
            }
            let minor = matches!(
                event,
                Event::PeerRefused { .. } | Event::LinkUp { .. } | Event::ConfigRefused(_)
            );
            if !(minor && self.quiet) {
                self.log(&format!("  {of}{n} {}", transcript::event(&event)));
            }
        }
        for reply in out.replies {
            let result = self.receive_reply(&reply);
            self.log(&format!("  reply to #{}: {result}", reply.to.request));
            self.replies.push((reply.to.request, reply.result));
        }
        let shard = self.shard();
        let node = self.node(n);
        node.timers.extend(out.timers);
        node.disk.take(&out.persist);
        node.batches
            .extend(out.apply.into_iter().map(|batch| (shard, batch)));
        node.device.enqueue(shard, out.persist);
        self.record_synced_member(n);
        for handover in out.handovers {
            NodeHost(self, n).hand_over(shard, handover);
        }
        let node = self.node(n);
        let Some(replica) = &node.replica else {
            return;
        };
        let range = replica.chain().map(|chain| &chain.range);
        let logs: Vec<_> = out
            .log_reads
            .iter()
            .filter_map(|r| Some((r.link, node.device.read(shard, r)?)))
            .collect();
        let pages: Vec<_> = out
            .page_reads
            .iter()
            .filter_map(|r| Some((r.to, state::page(&node.disk.state, range?, r))))
            .collect();
        let found: Vec<_> = out
            .due_reads
            .iter()
            .filter_map(|read| Some(node.disk.state.due(&replica.data_range()?, read)))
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
        if !responses.is_empty() {
            self.step(n, Input::Transactions(responses));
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
        self.pass_plans(n);
    }

    /// Returns true if a node's process is up and not paused.
    #[must_use]
    pub fn is_running(&self, n: u64) -> bool {
        self.nodes
            .get(&n)
            .is_some_and(|node| node.is_up && node.paused.is_none())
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
        let shard = message.shard;
        let input = if from == to && matches!(message.body, Body::Transaction(_)) {
            self.own_messages(to, message)
        } else {
            let from = NodeId::new(from);
            Input::Message { from, message }
        };
        self.step_in(shard, to, input);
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
        self.nodes.get(&n).is_some_and(|node| node.is_up)
    }
}
