//! A simulated node's side of the control plane: its disk, links and reports, around the production
//! config acceptor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_chainnode::control::acceptor::{
    AcceptError, Acceptor, Decision, Response, {self},
};
use catena_chainnode::control::crash_loop::CrashLoopGuard;
use catena_chainnode::replica::Input;
use catena_chainnode::sim::World;
use catena_proto::config::{ClusterConfig, ConfigPosition, Delta};
use catena_proto::ids::{DiskId, Epoch, Incarnation, NodeId, Seq, ShardId};
use catena_proto::level::ProtocolRange;
use catena_proto::quota::QuotaUse;
use catena_proto::reachability::lost_peers;
use catena_proto::report::{
    Deletion, ForwardedLinks, ItemRefused, LinkReport, NodeHealth, NodeOpen, PeerLatency,
    ReplicaReport, Report,
};
use catena_proto::stats::RequestStats;
use catena_proto::time::Mono;

use super::CLUSTER;
use super::network::Route;
use super::rollouts::Load;

/// The latency that a node measures on each working link.
const ROUND_TRIP: Duration = Duration::from_millis(1);

/// The way in which a simulated node handles pushed configs: normally, or with an injected fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Normal,
    /// The node accepts and persists configs, but does not put them into effect.
    Unresponsive,
    /// The node refuses every push.
    Nack,
    /// The node cannot persist a config.
    Unwritable,
    /// The node cannot persist a config, and subscribes again after each push.
    Flapping,
}

/// The node's side of an open subscription.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subscription {
    pub(super) stream: u64,
    pub(super) route: Route,
    pub(super) opened_at: Mono,
    pub(super) last_received: Mono,
    /// True while a restored master has queried the node's config and not yet pushed a new one.
    pub(super) is_queried: bool,
}

/// The node's side of the control plane.
#[derive(Debug)]
pub(super) struct Agent {
    pub(super) disk: DiskId,
    pub(super) incarnation: Incarnation,
    pub(super) running: bool,
    pub(super) started: Mono,
    /// The accepted config; survives a restart on the same disk.
    pub(super) config: ClusterConfig,
    /// The settings in effect and the crash loop state; survives a restart on the same disk.
    crash_guard: CrashLoopGuard,
    pub(super) load: Load,
    source: &'static str,
    pub(super) mode: Mode,
    mutant: Option<acceptor::Mutant>,
    pub(super) subscribed: Option<Subscription>,
    /// The time of the last frame from any master, or of the start.
    pub(super) master_contact: Mono,
    pub(super) cursor: usize,
    pub(super) retry_at: Mono,
    pub(super) store_at: Mono,
    no: u64,
    pub(super) reported: Mono,
    last_report: Option<Report>,
    pub(super) effective: ConfigPosition,
    /// The time of the last message from each peer.
    last_received: BTreeMap<u64, Mono>,
    broken: BTreeSet<u64>,
    /// The peers that this node has lost, and those that each peer has last named as lost.
    pub(super) lost: Vec<NodeId>,
    lost_by: BTreeMap<u64, Vec<NodeId>>,
    /// The last time at which the process ran. `awake` and `asleep` are the end and start of its
    /// last pause.
    pub(super) last_ran: Mono,
    awake: Mono,
    asleep: Mono,
    /// The time since which the log's disk has been hung.
    stalled_since: Option<Mono>,
    /// The last time at which the link to each peer was found broken: the ground truth for
    /// exclusions.
    pub(super) found_broken: BTreeMap<u64, Mono>,
}

impl Agent {
    pub(super) fn new(disk: DiskId, mutant: Option<acceptor::Mutant>) -> Self {
        Self {
            disk,
            incarnation: Incarnation::new(0),
            running: false,
            started: Mono::ZERO,
            config: ClusterConfig::empty(CLUSTER),
            crash_guard: CrashLoopGuard::default(),
            load: Load::default(),
            source: "disk",
            mode: Mode::Normal,
            mutant,
            subscribed: None,
            master_contact: Mono::ZERO,
            cursor: 0,
            retry_at: Mono::ZERO,
            store_at: Mono::ZERO,
            no: 0,
            reported: Mono::ZERO,
            last_report: None,
            effective: ConfigPosition::default(),
            last_received: BTreeMap::new(),
            broken: BTreeSet::new(),
            lost: Vec::new(),
            lost_by: BTreeMap::new(),
            last_ran: Mono::ZERO,
            awake: Mono::ZERO,
            asleep: Mono::ZERO,
            stalled_since: None,
            found_broken: BTreeMap::new(),
        }
    }

    /// Starts the process from the state on its disk.
    pub(super) fn start(&mut self, n: u64, world: &mut World, disk: DiskId, inc: Incarnation) {
        let (config, mode, idle) = (self.config.clone(), self.mode, self.load.idle);
        let crash_guard = std::mem::take(&mut self.crash_guard);
        // This is ground truth rather than process state, so it survives the restart.
        let found_broken = std::mem::take(&mut self.found_broken);
        let same = self.disk == disk;
        *self = Self::new(disk, self.mutant);
        (self.mode, self.found_broken) = (mode, found_broken);
        self.load.idle = idle;
        if same {
            (self.config, self.crash_guard) = (config, crash_guard);
        }
        let settings = self.config.settings_of(NodeId::new(n));
        self.crash_guard.start(world.now, "sim", settings);
        self.incarnation = inc;
        self.running = true;
        let clock = world.clock(n);
        if let Some(testimony) = world.testimonies.get_mut(&n) {
            testimony.resume(clock);
        }
        self.started = world.now;
        self.master_contact = world.now;
        self.last_ran = world.now;
        self.apply_config(n, world);
    }

    /// Passes the config to the replicas, which validate it themselves (C1).
    pub(super) fn apply_config(&mut self, n: u64, world: &mut World) {
        if self.mode == Mode::Unresponsive {
            return;
        }
        let settings = self.config.settings_of(NodeId::new(n));
        self.crash_guard.adopt(world.now, settings);
        world.list(n, &self.config, |world| {
            for (shard, chain) in &self.config.chains {
                let learns = self.is_learner(n, *shard);
                world.within(*shard, |world| {
                    world.step(n, Input::Learn(learns));
                    world.step(n, Input::Config(chain.clone()));
                });
            }
        });
    }

    /// Forwards the masters' permissions to delete removed replicas to node `n`'s replicas (M5).
    pub(super) fn delete(n: u64, world: &mut World, deletions: &[Deletion]) {
        for Deletion { shard, epoch } in deletions.iter().copied() {
            // Every simulated node has a replica of every original shard. A real node has none for
            // one that it never used, and can join that shard from the log, whereas a deleted replica
            // needs a state transfer.
            let replica = world.replicas(n).get(&shard).map(|r| r.last());
            if world.is_split_off(shard) || replica.is_some_and(|last| last > Seq::ZERO) {
                world.within(shard, |world| world.step(n, Input::Delete { epoch }));
            }
        }
    }

    fn is_learner(&self, n: u64, shard: ShardId) -> bool {
        let me = (shard, NodeId::new(n), self.disk);
        let mut learners = self.config.learners.iter();
        learners.any(|l| (l.shard, l.node, l.disk) == me)
    }

    /// Returns the node's config, updated with any newer chains that its replicas know.
    pub(super) fn newest_config_known(&self, n: u64, world: &World) -> ClusterConfig {
        let mut config = self.config.clone();
        let replicas = world.replicas(n).into_values();
        for chain in replicas.filter_map(|replica| replica.newest_config()) {
            acceptor::take_newer_chain(&mut config, chain);
        }
        config
    }

    fn acceptor(&self, n: u64, world: &World) -> Acceptor<'_> {
        Acceptor {
            held: &self.config,
            restore_fence: world.testimonies.get(&n).copied().unwrap_or_default(),
            now: world.clock(n),
            mutant: self.mutant,
        }
    }

    /// Offers a full config to the node's acceptor. Returns true if it was accepted.
    pub(super) fn accept(&mut self, n: u64, world: &mut World, offered: &ClusterConfig) -> bool {
        if matches!(self.mode, Mode::Unresponsive | Mode::Nack) {
            return false;
        }
        let decision = self.acceptor(n, world).full(offered);
        let accepted =
            decision.and_then(|decision| self.apply_decision(n, world, decision, "snapshot"));
        accepted.is_ok()
    }

    pub(super) fn accept_delta(&mut self, n: u64, world: &mut World, delta: &Delta) -> Response {
        let decision = match self.mode {
            Mode::Nack => Err(AcceptError::Switch),
            _ => self.acceptor(n, world).push(delta, Vec::new()),
        };
        let result = decision.and_then(|decision| self.apply_decision(n, world, decision, "push"));
        acceptor::respond(delta.to, delta.items.len(), result)
    }

    fn apply_decision(
        &mut self,
        n: u64,
        world: &mut World,
        decision: Decision,
        source: &'static str,
    ) -> Result<Vec<ItemRefused>, AcceptError> {
        for chain in decision.conflicts {
            world.within(chain.shard, |world| world.step(n, Input::Config(chain)));
        }
        match decision.next {
            Some(_) if matches!(self.mode, Mode::Unwritable | Mode::Flapping) => {
                return Err(AcceptError::Persist("a simulated fault".to_owned()));
            }
            Some(next) => self.adopt(n, world, next, source),
            None => self.apply_config(n, world),
        }
        Ok(decision.refused)
    }

    fn adopt(&mut self, n: u64, world: &mut World, next: ClusterConfig, source: &'static str) {
        self.config = next;
        self.source = source;
        let clock = world.clock(n);
        if let Some(testimony) = world.testimonies.get_mut(&n) {
            testimony.on_config_accepted(clock, self.config.position);
        }
        self.apply_config(n, world);
    }

    pub(super) fn open(&self, n: u64, zones: u64) -> NodeOpen {
        NodeOpen {
            cluster: CLUSTER,
            node: NodeId::new(n),
            disk: self.disk,
            incarnation: self.incarnation,
            addr: format!("node-{n}:1"),
            http: format!("node-{n}:2"),
            zone: n
                .checked_rem(zones)
                .map_or_else(String::new, |zone| format!("z{zone}")),
            position: self.config.position,
            speaks: ProtocolRange::of_this_build("sim"),
        }
    }

    /// Records that the process runs at `now` and receives heartbeats from the `reachable` peers,
    /// each with the peers that it has lost.
    pub(super) fn heartbeat(&mut self, now: Mono, reachable: Vec<(u64, Vec<NodeId>)>) {
        if now.since(self.last_ran) >= Duration::from_millis(200) {
            (self.asleep, self.awake) = (self.last_ran, now);
        }
        self.last_ran = now;
        self.load.advance(now, self.crash_guard.in_force());
        for (peer, lost) in reachable {
            self.last_received.insert(peer, now);
            self.broken.remove(&peer);
            self.lost_by.insert(peer, lost);
        }
    }

    /// Records that a stream to or from `peer` broke.
    pub(super) fn on_link_broken(&mut self, peer: u64) {
        if self.last_received.contains_key(&peer) {
            self.broken.insert(peer);
        }
    }

    fn peers(&self, n: u64) -> BTreeSet<u64> {
        let mut peers = BTreeSet::new();
        for (shard, chain) in &self.config.chains {
            let member = chain.member(NodeId::new(n), self.disk).is_some();
            if member || self.is_learner(n, *shard) {
                peers.extend(chain.members.iter().map(|m| m.node.get()));
            }
            if member {
                let learners = self.config.learners.iter().filter(|l| l.shard == *shard);
                peers.extend(learners.map(|l| l.node.get()));
            }
        }
        peers.remove(&n);
        peers
    }

    fn links(&mut self, n: u64, now: Mono) -> Vec<LinkReport> {
        let silence = Duration::from_millis(self.config.settings.link_silence_ms);
        let just_awake = now.since(self.awake) <= Duration::from_millis(100);
        let mut links = Vec::new();
        for peer in self.peers(n) {
            let last_received = self.last_received.get(&peer).copied();
            let recent = last_received.is_some_and(|at| {
                now.since(at) <= silence || (just_awake && self.asleep.since(at) <= silence)
            });
            let alive = recent && !self.broken.contains(&peer);
            if !alive {
                self.found_broken.insert(peer, now);
            }
            links.push(LinkReport {
                fellow: NodeId::new(peer),
                alive,
                silent: last_received.map(|at| now.since(at)),
                pace: PeerLatency {
                    link: alive.then_some(ROUND_TRIP),
                    ..PeerLatency::default()
                },
            });
        }
        self.lost = lost_peers(&links, silence);
        links
    }

    fn forwarded(&self, links: &[LinkReport]) -> Vec<ForwardedLinks> {
        let forwarded = links.iter().filter(|link| link.alive).filter_map(|link| {
            let lost = self.lost_by.get(&link.fellow.get())?;
            (!lost.is_empty()).then(|| ForwardedLinks::new(link.fellow, lost.clone()))
        });
        forwarded.collect()
    }

    fn health(&mut self, n: u64, world: &World) -> NodeHealth {
        let since = self.stalled_since.unwrap_or(world.now).max(self.awake);
        self.stalled_since = world.is_held(n).then_some(since);
        NodeHealth {
            disk_stall: world.now.since(self.stalled_since.unwrap_or(world.now)),
            ..NodeHealth::default()
        }
    }

    fn replicas(n: u64, world: &World) -> Vec<ReplicaReport> {
        let now = world.clock(n);
        let replicas = world.replicas(n).into_values();
        let mut reports: Vec<_> = replicas.filter_map(|r| r.report(now)).collect();
        // A change of the explanatory text alone must not trigger a report.
        for report in &mut reports {
            report.why = report.data.why().unwrap_or_default().to_owned();
        }
        reports
    }

    /// Advances `effective` once the replicas have entered the config's epochs, as the runtime
    /// does.
    fn update_effective(&mut self, n: u64, world: &World) {
        let replicas = world.replicas(n);
        let in_force = self.config.chains.values().all(|chain| {
            let replica = replicas.get(&chain.shard);
            let epoch = replica.and_then(|r| r.chain()).map(|c| c.epoch);
            let named = chain.position(NodeId::new(n)).is_some();
            epoch.map_or(!named, |epoch| epoch >= chain.epoch)
        });
        if in_force && self.config.position > self.effective {
            self.effective = self.config.position;
        }
    }

    /// Returns a report if something changed or a periodic one is due.
    pub(super) fn report(&mut self, n: u64, world: &World) -> Option<Report> {
        let now = world.now;
        self.update_effective(n, world);
        let replicas = Self::replicas(n, world);
        let links = self.links(n, now);
        let mut report = Report {
            no: self.no,
            acked: self.config.position,
            effective: self.effective,
            config_source: self.source.to_owned(),
            replicas,
            forwarded: self.forwarded(&links),
            history_sources: Vec::new(),
            etcd_listener: None,
            quota_use: QuotaUse::default(),
            links,
            read_only: false,
            uptime: now.since(self.started),
            alarms: Vec::new(),
            figures: self.load.stats,
            settings: self.crash_guard.report(now),
            leaving: false,
            load: Default::default(),
            health: Some(self.health(n, world)),
        };
        let silence = Duration::from_millis(self.config.settings.link_silence_ms);
        let due = now.since(self.reported) >= Duration::from_secs(1);
        if !due && self.last_report.as_ref() == Some(&stable_fields(&report, silence)) {
            return None;
        }
        self.last_report = Some(stable_fields(&report, silence));
        self.reported = now;
        self.no += 1;
        report.no = self.no;
        Some(report)
    }

    /// Forces the next report to be sent.
    pub(super) fn force_report(&mut self) {
        self.last_report = None;
    }
}

/// Returns the report without the fields that change continuously.
fn stable_fields(report: &Report, link_silence: Duration) -> Report {
    let mut stable = report.clone();
    stable.no = 0;
    stable.uptime = Duration::ZERO;
    stable.figures = RequestStats::default();
    for link in &mut stable.links {
        link.silent = link.is_lost(link_silence).then_some(Duration::MAX);
    }
    let news = report.forwarded.first();
    stable.forwarded = Vec::from_iter(news.map(|_| ForwardedLinks::new(NodeId::ZERO, Vec::new())));
    stable.health = report.health.map(|health| health.urgent_part());
    for replica in &mut stable.replicas {
        replica.last = Seq::ZERO;
        replica.durable = replica.last;
        replica.commit = replica.last;
        replica.applied = replica.last;
        replica.last_epoch = Epoch::ZERO;
        replica.serving_reads = false;
        replica.copied_bytes = None;
    }
    stable
}
