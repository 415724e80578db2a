//! A simulated node's side of the control plane: its disk, links and reports, around the production
//! config acceptor.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_chainnode::control::acceptor::{self, AcceptError, Acceptor, Decision, Response};
use catena_chainnode::control::crash_loop::CrashLoopGuard;
use catena_chainnode::replica::Input;
use catena_chainnode::sim::World;
use catena_proto::config::{ClusterConfig, ConfigPosition, Delta};
use catena_proto::figures::Figures;
use catena_proto::ids::{DiskId, Incarnation, NodeId, Seq, ShardId};
use catena_proto::level::Speaks;
use catena_proto::report::{
    Deletion, ItemRefused, LinkReport, NodeOpen, Pace, ReplicaReport, Report,
};
use catena_proto::time::Mono;

use super::CLUSTER;
use super::rollouts::Load;

/// How a node behaves towards configs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
    #[default]
    Normal,
    /// Accepts and persists, and puts nothing in force.
    Deaf,
    /// Refuses every push.
    Nack,
    /// Cannot persist a config.
    Unwritable,
    /// Cannot persist a config, and subscribes again after each push.
    Flapping,
}

/// A stream that stands, seen from the node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subscribed {
    pub(super) stream: u64,
    pub(super) master: usize,
    pub(super) heard: Mono,
    /// Its master was restored, and has asked what the node holds.
    pub(super) asked: bool,
}

/// The node's side of the control plane.
#[derive(Debug)]
pub(super) struct Agent {
    pub(super) disk: DiskId,
    pub(super) incarnation: Incarnation,
    pub(super) running: bool,
    pub(super) started: Mono,
    /// Persisted with the disk.
    pub(super) config: ClusterConfig,
    /// The same: the settings that it acts by.
    probation: CrashLoopGuard,
    pub(super) load: Load,
    source: &'static str,
    pub(super) mode: Mode,
    mutant: Option<acceptor::Mutant>,
    pub(super) subscribed: Option<Subscribed>,
    pub(super) cursor: usize,
    pub(super) retry_at: Mono,
    pub(super) store_at: Mono,
    no: u64,
    pub(super) reported: Mono,
    said: Option<Report>,
    pub(super) effective: ConfigPosition,
    /// When each fellow was heard last.
    heard: BTreeMap<u64, Mono>,
    broken: BTreeSet<u64>,
    /// When it last knew that it runs, and since when it does again after a stop.
    pub(super) looked: Mono,
    awake: Mono,
    asleep: Mono,
    /// When this node last found its link to a fellow broken: the truth behind a witness.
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
            probation: CrashLoopGuard::default(),
            load: Load::default(),
            source: "disk",
            mode: Mode::Normal,
            mutant,
            subscribed: None,
            cursor: 0,
            retry_at: Mono::ZERO,
            store_at: Mono::ZERO,
            no: 0,
            reported: Mono::ZERO,
            said: None,
            effective: ConfigPosition::default(),
            heard: BTreeMap::new(),
            broken: BTreeSet::new(),
            looked: Mono::ZERO,
            awake: Mono::ZERO,
            asleep: Mono::ZERO,
            found_broken: BTreeMap::new(),
        }
    }

    /// The process starts on what its disk holds.
    pub(super) fn start(&mut self, n: u64, world: &mut World, disk: DiskId, inc: Incarnation) {
        let (config, mode, idle) = (self.config.clone(), self.mode, self.load.idle);
        let probation = std::mem::take(&mut self.probation);
        // Not the process's: it is what really was, also before this start.
        let found_broken = std::mem::take(&mut self.found_broken);
        let same = self.disk == disk;
        *self = Self::new(disk, self.mutant);
        (self.mode, self.found_broken) = (mode, found_broken);
        self.load.idle = idle;
        if same {
            (self.config, self.probation) = (config, probation);
        }
        let told = self.config.settings_of(NodeId::new(n));
        self.probation.start(world.now, "sim", told);
        self.incarnation = inc;
        self.running = true;
        let clock = world.clock(n);
        if let Some(testimony) = world.testimonies.get_mut(&n) {
            testimony.resume(clock);
        }
        self.started = world.now;
        self.looked = world.now;
        self.put_in_force(n, world);
    }

    /// The replicas get what the config says, and judge it by themselves (C1).
    pub(super) fn put_in_force(&mut self, n: u64, world: &mut World) {
        if self.mode == Mode::Deaf {
            return;
        }
        let told = self.config.settings_of(NodeId::new(n));
        self.probation.adopt(world.now, told);
        for (shard, chain) in &self.config.chains {
            let learns = self.follows(n, *shard);
            world.within(*shard, |world| {
                world.step(n, Input::Learn(learns));
                world.step(n, Input::Config(chain.clone()));
            });
        }
    }

    /// Hands the replicas their permissions to delete (M5).
    pub(super) fn delete(n: u64, world: &mut World, deletions: &[Deletion]) {
        for Deletion { shard, epoch } in deletions.iter().copied() {
            // A stage gives every node a replica of every shard. A real node has none that it
            // never used, and joins from the log where a deleted one needs a state transfer.
            let replica = world.replicas(n).get(&shard).map(|r| r.last());
            if replica.is_some_and(|last| last > Seq::ZERO) {
                world.within(shard, |world| world.step(n, Input::Delete { epoch }));
            }
        }
    }

    fn follows(&self, n: u64, shard: ShardId) -> bool {
        let me = (shard, NodeId::new(n), self.disk);
        let mut learners = self.config.learners.iter();
        learners.any(|l| (l.shard, l.node, l.disk) == me)
    }

    /// What it holds, with the chains that a replica knows better.
    pub(super) fn tell(&self, n: u64, world: &World) -> ClusterConfig {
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

    /// Offers a full config; returns whether it was accepted.
    pub(super) fn accept(&mut self, n: u64, world: &mut World, offered: &ClusterConfig) -> bool {
        if matches!(self.mode, Mode::Deaf | Mode::Nack) {
            return false;
        }
        let decision = self.acceptor(n, world).full(offered);
        let accepted = decision.and_then(|it| self.carry_out(n, world, it, "snapshot"));
        accepted.is_ok()
    }

    pub(super) fn accept_delta(&mut self, n: u64, world: &mut World, delta: &Delta) -> Response {
        let decision = match self.mode {
            Mode::Nack => Err(AcceptError::Switch),
            _ => self.acceptor(n, world).push(delta, Vec::new()),
        };
        let result = decision.and_then(|it| self.carry_out(n, world, it, "push"));
        acceptor::respond(delta.to, delta.items.len(), result)
    }

    fn carry_out(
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
            None => self.put_in_force(n, world),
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
        self.put_in_force(n, world);
    }

    pub(super) fn open(&self, n: u64) -> NodeOpen {
        NodeOpen {
            cluster: CLUSTER,
            node: NodeId::new(n),
            disk: self.disk,
            incarnation: self.incarnation,
            addr: format!("node-{n}:1"),
            http: format!("node-{n}:2"),
            zone: String::new(),
            position: self.config.position,
            speaks: Speaks::as_program("sim"),
        }
    }

    /// The process runs at this moment; `heard` are the nodes whose frames reach it now.
    pub(super) fn beat(&mut self, now: Mono, heard: &[u64]) {
        if now.since(self.looked) >= Duration::from_millis(200) {
            (self.asleep, self.awake) = (self.looked, now);
        }
        self.looked = now;
        self.load.pass(now, self.probation.in_force());
        for fellow in heard {
            self.heard.insert(*fellow, now);
            self.broken.remove(fellow);
        }
    }

    /// A stream from or to this fellow broke.
    pub(super) fn lose(&mut self, fellow: u64) {
        if self.heard.contains_key(&fellow) {
            self.broken.insert(fellow);
        }
    }

    fn fellows(&self, n: u64) -> BTreeSet<u64> {
        let mut fellows = BTreeSet::new();
        for (shard, chain) in &self.config.chains {
            let member = chain.member(NodeId::new(n), self.disk).is_some();
            if member || self.follows(n, *shard) {
                fellows.extend(chain.members.iter().map(|m| m.node.get()));
            }
            if member {
                let learners = self.config.learners.iter().filter(|l| l.shard == *shard);
                fellows.extend(learners.map(|l| l.node.get()));
            }
        }
        fellows.remove(&n);
        fellows
    }

    fn links(&mut self, n: u64, now: Mono) -> Vec<LinkReport> {
        let silence = Duration::from_millis(self.config.settings.link_silence_ms);
        let just_awake = now.since(self.awake) <= Duration::from_millis(100);
        let mut links = Vec::new();
        for fellow in self.fellows(n) {
            let heard = self.heard.get(&fellow).copied();
            let recent = heard.is_some_and(|at| {
                now.since(at) <= silence || (just_awake && self.asleep.since(at) <= silence)
            });
            let alive = recent && !self.broken.contains(&fellow);
            if !alive {
                self.found_broken.insert(fellow, now);
            }
            links.push(LinkReport {
                fellow: NodeId::new(fellow),
                alive,
                silent: heard.map(|at| now.since(at)),
                pace: Pace::default(),
            });
        }
        links
    }

    fn replicas(n: u64, world: &World) -> Vec<ReplicaReport> {
        let now = world.clock(n);
        let replicas = world.replicas(n).into_values();
        let mut reports: Vec<_> = replicas.filter_map(|r| r.report(now)).collect();
        // Words are no news.
        reports.iter_mut().for_each(|report| report.why.clear());
        reports
    }

    /// The newest config whose chain is in force on the replica, as the runtime reckons it.
    fn reckon_effective(&mut self, n: u64, world: &World) {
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

    /// A report, if there is news or one is due.
    pub(super) fn report(&mut self, n: u64, world: &World) -> Option<Report> {
        let now = world.now;
        self.reckon_effective(n, world);
        let replicas = Self::replicas(n, world);
        let mut report = Report {
            no: self.no,
            acked: self.config.position,
            effective: self.effective,
            config_source: self.source.to_owned(),
            replicas,
            links: self.links(n, now),
            read_only: false,
            uptime: now.since(self.started),
            alarms: Vec::new(),
            figures: self.load.figures,
            settings: self.probation.report(now),
            leaving: false,
        };
        let due = now.since(self.reported) >= Duration::from_secs(1);
        if !due && self.said.as_ref() == Some(&essence(&report)) {
            return None;
        }
        self.said = Some(essence(&report));
        self.reported = now;
        self.no += 1;
        report.no = self.no;
        Some(report)
    }

    /// The next report is news in any case.
    pub(super) fn forget_said(&mut self) {
        self.said = None;
    }
}

/// A report without what changes all the time.
fn essence(report: &Report) -> Report {
    let mut essence = report.clone();
    essence.no = 0;
    essence.uptime = Duration::ZERO;
    essence.figures = Figures::default();
    for link in &mut essence.links {
        link.silent = None;
    }
    for replica in &mut essence.replicas {
        replica.last = Seq::ZERO;
        replica.durable = replica.last;
        replica.commit = replica.last;
        replica.applied = replica.last;
        replica.serving_reads = false;
    }
    essence
}
