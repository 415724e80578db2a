//! A simulated cluster for rollouts: nodes whose health depends on their settings, and the rollout
//! controller. Deterministic, in steps of 100 ms. The membership controller is left out.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use catena_master::control::Observed;
use catena_master::node_model::NodeModel;
use catena_master::rollout::RolloutController;
use catena_master::state::rollout::{RolloutPlan, RolloutStep};
use catena_master::state::{Applied, Change, Command, Controller, MasterState, WallMs};
use catena_proto::config::Settings;
use catena_proto::ids::{ClusterId, DiskId, NodeId, SettingsVersion};
use catena_proto::report::{ItemRefused, PushOutcome, Report, SettingsReport};
use catena_proto::stats::{LATENCY_BUCKETS, Latencies, RequestStats};
use catena_proto::time::Mono;

const STEP_MS: u64 = 100;
/// The number of requests that each node serves per step.
const REQUESTS_PER_STEP: u64 = 2;
const WALL_START_MS: u64 = 1_000_000_000;
/// The delay before a crashed node restarts.
const RESTART_MS: u64 = 1_000;

/// The effect of settings on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Regression {
    None,
    /// Each request takes this many milliseconds.
    Slow(u64),
    /// This percentage of requests fails.
    Fail(u64),
    /// The node crashes this many seconds after it applies the settings.
    Crash(u64),
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    model: NodeModel,
    up: bool,
    starts_at: Option<u64>,
    connected: bool,
    took_at: u64,
    figures: RequestStats,
    reported_at: u64,
    pub(crate) noise_ms: u64,
    pub(crate) quiet: bool,
    pub(crate) refuses: bool,
}

pub(crate) struct World {
    pub(crate) state: MasterState,
    now: u64,
    observed: Observed,
    progress: RolloutController,
    nodes: BTreeMap<NodeId, Node>,
    cut: bool,
    pub(crate) regression: Regression,
    pub(crate) regression_all: Regression,
    printed: u64,
    pub(crate) transcript: String,
}

impl World {
    pub(crate) fn new(nodes: &[u64], replicas: usize) -> Self {
        let mut world = Self {
            state: MasterState::new(),
            now: 0,
            observed: Observed::new(Mono::ZERO),
            progress: RolloutController::default(),
            nodes: BTreeMap::new(),
            cut: false,
            regression: Regression::None,
            regression_all: Regression::None,
            printed: 0,
            transcript: String::new(),
        };
        world.propose(Change::CreateCluster {
            nodes: 0,
            cluster: ClusterId::new(7),
            split_keys: Vec::new(),
            replicas,
            settings: Settings::default(),
        });
        for node in nodes {
            world.add(*node);
        }
        world.run(1_000);
        world.transcript.clear();
        world
    }

    pub(crate) fn add(&mut self, id: u64) {
        let (disk, addr) = (DiskId::new(id.into()), format!("10.0.0.{id}:1"));
        let node = Node {
            model: NodeModel::new(ClusterId::new(7), NodeId::new(id), disk, addr.clone()),
            up: true,
            starts_at: None,
            connected: false,
            took_at: self.now,
            figures: RequestStats::default(),
            reported_at: 0,
            noise_ms: 1,
            quiet: false,
            refuses: false,
        };
        self.nodes.insert(NodeId::new(id), node);
        self.propose(Change::RegisterNode {
            node: NodeId::new(id),
            disk,
            addr,
            http: String::new(),
            zone: String::new(),
        });
    }

    pub(crate) fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node of the scenario")
    }

    pub(crate) fn kill(&mut self, id: NodeId) {
        let now = Mono::from_millis(self.now);
        let node = self.node(id);
        (node.up, node.connected, node.starts_at) = (false, false, None);
        self.observed.on_closed(now, id);
    }

    pub(crate) fn start(&mut self, id: NodeId) {
        let now = self.now;
        let node = self.node(id);
        node.model.incarnation += 1;
        node.model.settings.crashes += 1;
        (node.up, node.starts_at, node.took_at) = (true, None, now);
        node.figures = RequestStats::default();
    }

    pub(crate) fn cut(&mut self, cut: bool) {
        self.cut = cut;
        let now = Mono::from_millis(self.now);
        for (id, node) in &mut self.nodes {
            if cut && std::mem::take(&mut node.connected) {
                self.observed.on_closed(now, *id);
            }
        }
    }

    /// Starts a new leader without observations.
    pub(crate) fn new_leader(&mut self) {
        self.observed = Observed::new(Mono::from_millis(self.now));
        self.progress = RolloutController::default();
        for node in self.nodes.values_mut() {
            node.connected = false;
        }
    }

    pub(crate) fn begin(&mut self, plan: RolloutPlan) {
        let settings = &self.state.config().expect("created").settings;
        let values = [("lease_ms".to_owned(), settings.lease_ms + 1)].into();
        self.propose(Change::Rollout(RolloutStep::Begin { values, plan }));
    }

    pub(crate) fn step_rollout(&mut self, step: impl FnOnce(SettingsVersion) -> RolloutStep) {
        let version = self.state.rollout().map(|(_, c)| c.settings.version);
        self.propose(Change::Rollout(step(version.unwrap_or_default())));
    }

    pub(crate) fn propose(&mut self, change: Change) {
        let applied = self.apply(Command {
            at: self.wall(),
            by: Controller::Operator,
            cause: "requested".into(),
            change,
        });
        if let Applied::Refused(reason) = applied {
            let _ = writeln!(self.transcript, "  refused: {reason}");
        }
    }

    fn apply(&mut self, command: Command) -> Applied {
        let applied = self.state.apply(&command);
        let new_events = self.state.events().filter(|event| event.no > self.printed);
        for event in new_events {
            let (s, ms) = (self.now / 1_000, self.now % 1_000 / 100);
            let (action, subject, cause) = (&event.action, &event.subject, &event.cause);
            let _ = writeln!(
                self.transcript,
                "  {s:>3}.{ms}s {action} {subject}: {cause}"
            );
        }
        self.printed = self.state.events().next_back().map_or(0, |event| event.no);
        applied
    }

    fn wall(&self) -> WallMs {
        WallMs(WALL_START_MS + self.now)
    }

    pub(crate) fn run(&mut self, millis: u64) {
        for _ in 0..millis / STEP_MS {
            self.now += STEP_MS;
            for id in self.nodes.keys().copied().collect::<Vec<_>>() {
                self.step_node(id);
            }
            let (now, wall) = (Mono::from_millis(self.now), self.wall());
            if let Some(command) = self.progress.step(&self.state, &self.observed, now, wall) {
                let applied = self.apply(command);
                assert!(
                    !matches!(applied, Applied::Refused(_)),
                    "the controller proposed a command that the state refuses: {applied:?}\n{}",
                    self.transcript
                );
            }
        }
    }

    /// Runs one step of a node: it serves requests or crashes, accepts pushes, and reports.
    fn step_node(&mut self, id: NodeId) {
        let now = self.now;
        let mono = Mono::from_millis(now);
        if self.nodes[&id].starts_at.is_some_and(|at| at <= now) {
            self.start(id);
        }
        let config = self.state.config().expect("created").clone();
        let is_cut = self.cut;
        let (regression, regression_all) = (self.regression, self.regression_all);
        let node = self.nodes.get_mut(&id).expect("a node");
        if !node.up {
            return;
        }
        let serves = config.chains.values().any(|c| c.position(id).is_some());
        let has_new = node.model.settings.version > config.settings.version;
        for regression in [has_new.then_some(regression), Some(regression_all)] {
            if let Some(Regression::Crash(after)) = regression
                && now >= node.took_at + after * 1_000
            {
                self.kill(id);
                self.node(id).starts_at = Some(now + RESTART_MS);
                return;
            }
        }
        if serves && !node.quiet {
            node.serve(if has_new && regression != Regression::None {
                regression
            } else {
                regression_all
            });
        }
        if is_cut {
            return;
        }
        if !node.connected {
            node.connected = true;
            node.reported_at = 0;
            self.observed.on_open(mono, &node.model.open());
        }
        let assigned = config.settings_of(id).version;
        if node.model.acked < config.position {
            let refused = node.refuses && config.candidate.is_some();
            let refused = refused.then(|| ItemRefused {
                index: 0,
                reason: "test refusal".into(),
            });
            if refused.is_none() {
                node.model.advance_to(config.position);
                if node.model.settings.version != assigned {
                    node.model.settings = SettingsReport {
                        version: assigned,
                        ..SettingsReport::default()
                    };
                    node.took_at = now;
                    node.reported_at = 0;
                }
            }
            let outcome = PushOutcome {
                to: config.position,
                refused: refused.into_iter().collect(),
            };
            self.observed.on_outcome(mono, id, outcome);
        }
        if node.reported_at == 0 || now >= node.reported_at + 1_000 {
            node.reported_at = now;
            let report = Report {
                figures: node.figures,
                ..node.model.next_report(Duration::from_secs(60))
            };
            self.observed.on_report(mono, id, report);
        }
    }

    pub(crate) fn status(&mut self) {
        let config = self.state.config().expect("created");
        let line = match self.state.rollout() {
            None => format!("settings {} for all", config.settings.version),
            Some((rollout, candidate)) => format!(
                "settings {} for {:?}, {} for the others; wave {}, healthy for {:?}; waits for {}",
                candidate.settings.version,
                candidate.nodes.iter().map(|n| n.get()).collect::<Vec<_>>(),
                config.settings.version,
                rollout.wave,
                self.progress.soaked(),
                self.progress.waits_for().unwrap_or("nothing"),
            ),
        };
        let _ = writeln!(self.transcript, "  {line}");
    }
}

impl Node {
    fn serve(&mut self, regression: Regression) {
        let mut counts = [0; LATENCY_BUCKETS];
        let mut slow = self.noise_ms;
        match regression {
            Regression::Slow(ms) => slow = ms,
            // Spread evenly over a second's requests.
            Regression::Fail(percent) => {
                let before = self.figures.requests() * percent / 100;
                let after = (self.figures.requests() + REQUESTS_PER_STEP) * percent / 100;
                self.figures.failed += after - before;
                counts[0] = REQUESTS_PER_STEP - (after - before);
            }
            Regression::None | Regression::Crash(_) => {}
        }
        if counts == [0; LATENCY_BUCKETS] && !matches!(regression, Regression::Fail(_)) {
            counts[Latencies::bucket(Duration::from_millis(slow))] = REQUESTS_PER_STEP;
        }
        self.figures.reads = self.figures.reads.plus(&Latencies::new(counts));
    }
}
