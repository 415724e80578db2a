//! Tests of a leader with many nodes: the order of throttled pushes, and its rest between steps.

use std::collections::{BTreeMap, BTreeSet};

use catena_proto::config::{ClusterConfig, Settings};
use catena_proto::ids::{ClusterId, DiskId, Incarnation, Seq, ShardId};
use catena_proto::level::ProtocolRange;
use catena_proto::quota::QuotaUse;
use catena_proto::report::{
    LinkReport, NodeHealth, PushOutcome, ReplicaReport, ReplicaRole, Report,
};

use super::*;
use crate::control::limits::{SILENT_AFTER, STALE_EXCLUDED_AFTER};
use crate::state::bootstrap::even_split_keys;
use crate::state::{Applied, ChainStep};

/// The number of nodes, and of shards. Shard `N` has the nodes `N`, `N + 1` and `N + 2`.
const NODES: u64 = 60;
const CLUSTER: ClusterId = ClusterId::new(1);
const STEP: Duration = Duration::from_millis(250);

/// A transport that takes a limited number of pushes.
#[derive(Default)]
struct Limited {
    pushes_left: usize,
    sent: Vec<(u64, MasterFrame)>,
}

impl Transport for Limited {
    fn send(&mut self, to: SubscriptionId, frame: &MasterFrame) -> Sent {
        if !matches!(frame, MasterFrame::Alive | MasterFrame::Delete(_)) {
            let Some(left) = self.pushes_left.checked_sub(1) else {
                return Sent::Throttled;
            };
            self.pushes_left = left;
        }
        self.sent.push((to.0, frame.clone()));
        Sent::Queued
    }

    fn close(&mut self, _: SubscriptionId) {}
}

struct Cluster {
    nodes: u64,
    state: MasterState,
    leader: Leader,
    now: Mono,
    reports: u64,
    /// The config that each node has accepted, and the one that it has in effect.
    configs: BTreeMap<u64, (ClusterConfig, ClusterConfig)>,
    /// The nodes that accept pushes without applying them.
    stuck: BTreeSet<u64>,
    /// The nodes that do not respond to pushes.
    deaf: BTreeSet<u64>,
    found: Vec<Discrepancy>,
}

impl Cluster {
    /// Returns a cluster whose chains all serve.
    fn new() -> Self {
        Self::with_nodes(NODES)
    }

    /// Like [`Self::new`], with this number of nodes and of shards.
    fn with_nodes(nodes: u64) -> Self {
        let mut cluster = Self {
            nodes,
            state: MasterState::new(),
            leader: Leader::new(Mono::ZERO, None),
            now: Mono::ZERO,
            reports: 0,
            configs: BTreeMap::new(),
            stuck: BTreeSet::new(),
            deaf: BTreeSet::new(),
            found: Vec::new(),
        };
        cluster.apply(Change::CreateCluster {
            cluster: CLUSTER,
            split_keys: even_split_keys(nodes as usize).expect("few shards"),
            replicas: 3,
            nodes: nodes as usize,
            settings: Settings::default(),
        });
        for node in 1..=nodes {
            let empty = ClusterConfig::empty(CLUSTER);
            cluster.configs.insert(node, (empty.clone(), empty));
            cluster.subscribe(node);
        }
        for _ in 0..8 {
            cluster.step(usize::MAX);
        }
        assert_eq!(cluster.found, []);
        cluster
    }

    fn config(&self) -> ClusterConfig {
        ClusterConfig::clone(self.state.config().expect("a cluster"))
    }

    fn subscribe(&mut self, node: u64) {
        let open = NodeOpen {
            cluster: CLUSTER,
            node: NodeId::new(node),
            disk: DiskId::new(node.into()),
            incarnation: Incarnation::new(1),
            addr: format!("node-{node}:1"),
            http: String::new(),
            zone: String::new(),
            position: self.configs[&node].0.position,
            speaks: ProtocolRange::of_this_build("test"),
        };
        let transport = &mut Limited::default();
        let opened = self
            .leader
            .on_open(self.now, SubscriptionId(node), open, transport);
        opened.expect("one process per node");
    }

    fn apply(&mut self, change: Change) {
        let applied = self.state.apply(&Command {
            at: WallMs(1),
            by: Controller::Operator,
            cause: String::new(),
            change,
        });
        assert!(!matches!(applied, Applied::Refused(_)), "{applied:?}");
    }

    fn reissue(&mut self, shard: u64) {
        let shard = ShardId::new(shard);
        self.apply(Change::ReconfigureChain {
            shard,
            expected_epoch: self.config().chains[&shard].epoch,
            step: ChainStep::Reissue,
        });
    }

    fn send(&mut self, node: u64, frame: NodeFrame) {
        self.leader
            .on_frame(self.now, SubscriptionId(node), NodeId::new(node), frame);
    }

    /// Sends the next report of `node`, as changed by `edit`.
    fn report(&mut self, node: u64, edit: impl Fn(&mut Report)) {
        self.reports += 1;
        let (id, (accepted, applied)) = (NodeId::new(node), &self.configs[&node]);
        let replicas = applied.chains.values().filter_map(|chain| {
            Some(ReplicaReport {
                shard: chain.shard,
                epoch: chain.epoch,
                joined_epoch: chain.members[chain.position(id)?].joined_epoch,
                standing: ReplicaRole::Member(chain.role(id)?),
                synced: true,
                in_sync: true,
                last: Seq::new(self.reports),
                durable: Seq::ZERO,
                commit: Seq::new(self.reports),
                applied: Seq::ZERO,
                fenced: false,
                serving_reads: true,
                data_range: None,
                copied_bytes: None,
                is_merging: false,
                is_handing_over: false,
                last_epoch: Default::default(),
                data: Default::default(),
                detached_at: None,
                copying: false,
                why: String::new(),
            })
        });
        let mut report = Report {
            no: self.reports,
            acked: accepted.position,
            effective: applied.position,
            config_source: String::new(),
            replicas: replicas.collect(),
            links: vec![LinkReport {
                // A node that shares no chain with this one.
                fellow: NodeId::new((node + 9) % self.nodes + 1),
                alive: true,
                silent: Some(Duration::from_millis(self.reports % 100)),
                pace: Default::default(),
            }],
            read_only: false,
            uptime: self.now.since(Mono::ZERO),
            alarms: Vec::new(),
            figures: Default::default(),
            settings: Default::default(),
            leaving: false,
            forwarded: Vec::new(),
            history_sources: Vec::new(),
            etcd_listener: None,
            quota_use: QuotaUse::default(),
            health: Some(NodeHealth::default()),
            load: Default::default(),
        };
        edit(&mut report);
        self.send(node, NodeFrame::Report(Box::new(report)));
    }

    /// Lets time pass, and every node report.
    fn tick(&mut self) {
        self.now = self.now.plus(STEP);
        (1..=self.nodes).for_each(|node| self.report(node, |_| {}));
    }

    /// Runs a step that may send `pushes`, after a tick. Returns the nodes that got one.
    fn step(&mut self, pushes: usize) -> Vec<u64> {
        self.tick();
        self.step_at_once(pushes)
    }

    fn step_at_once(&mut self, pushes_left: usize) -> Vec<u64> {
        let mut transport = Limited {
            pushes_left,
            sent: Vec::new(),
        };
        let input = StepInput {
            state: &self.state,
            now: self.now,
            wall: WallMs(self.now.since(Mono::ZERO).as_millis() as u64),
            create: None,
            voters: &[],
            masters_level: Level::OLDEST,
            is_proposing: false,
        };
        let output = self.leader.step(input, &mut transport);
        self.found = output.found;
        let mut pushed = Vec::new();
        for (node, frame) in transport.sent {
            if matches!(frame, MasterFrame::Alive) {
                continue;
            }
            pushed.push(node);
            if let MasterFrame::Push(delta) = frame
                && !self.deaf.contains(&node)
            {
                let (accepted, applied) = self.configs.get_mut(&node).expect("a node");
                accepted.apply(&delta).expect("a delta from its position");
                if !self.stuck.contains(&node) {
                    applied.clone_from(accepted);
                }
                let (to, refused) = (delta.to, Vec::new());
                self.send(node, NodeFrame::Outcome(PushOutcome { to, refused }));
            }
        }
        for command in &output.commands {
            self.state.apply(command);
        }
        pushed
    }

    /// Returns the subjects of the events with this action.
    fn subjects(&self, action: &str) -> Vec<&str> {
        let events = self.state.events().filter(|event| event.action == action);
        events.map(|event| event.subject.as_str()).collect()
    }

    fn rests(&mut self) -> bool {
        let transport = &mut Limited::default();
        self.leader.rest(self.now, transport).is_some()
    }
}

#[test]
fn the_members_of_a_changed_chain_get_their_pushes_first() {
    let mut cluster = Cluster::new();
    cluster.reissue(40);
    assert_eq!(cluster.step(3), [40, 41, 42]);
    cluster.step(5);
    let (shard, node) = (ShardId::new(20), NodeId::new(50));
    cluster.apply(Change::AddLearner { shard, node });
    let pushed = BTreeSet::from_iter(cluster.step(5));
    assert!(pushed.is_superset(&[20, 21, 22, 50].into()), "{pushed:?}");
}

#[test]
fn the_pushes_that_a_chain_change_waits_for_do_not_grow_with_the_nodes() {
    const CHANGES: usize = 8;
    for nodes in [NODES, 4 * NODES] {
        let mut cluster = Cluster::with_nodes(nodes);
        let shard = ShardId::new(40);
        for _ in 0..CHANGES {
            cluster.reissue(shard.get());
            // The three members, and one of the other nodes.
            cluster.step(4);
            let chain = &cluster.config().chains[&shard];
            for member in &chain.members {
                let (_, applied) = &cluster.configs[&member.node.get()];
                assert_eq!(&applied.chains[&shard], chain, "{nodes} nodes");
            }
        }
        // Each of the others then gets all of those changes in one push.
        let rest = cluster.step(usize::MAX);
        assert_eq!(rest.len(), BTreeSet::from_iter(&rest).len());
        let newest = cluster.state.position();
        let mut configs = cluster.configs.values();
        assert!(configs.all(|(_, applied)| applied.position == newest));
        assert_eq!(cluster.step(usize::MAX), [0; 0]);
    }
}

#[test]
fn every_node_gets_a_turn_while_one_chain_keeps_changing() {
    let mut cluster = Cluster::new();
    let mut pushed = BTreeSet::new();
    for _ in 0..4 * NODES {
        cluster.reissue(40);
        pushed.extend(cluster.step(1));
    }
    assert_eq!(pushed, (1..=NODES).collect());
}

#[test]
fn a_node_that_waits_for_its_push_is_not_stale() {
    let mut cluster = Cluster::new();
    (1..=NODES).for_each(|shard| cluster.reissue(shard));
    let events = cluster.state.events().count();
    let mut pushed = cluster.step(1);
    for _ in 1..NODES {
        // The leader has the acknowledgment before the report that the config is in effect.
        cluster.step_at_once(0);
        pushed.extend(cluster.step(1));
        assert_eq!(cluster.found, []);
    }
    assert_eq!(pushed, Vec::from_iter(1..=NODES));
    assert_eq!(cluster.state.events().count(), events);
}

#[test]
fn a_stale_node_is_excluded_in_time_while_pushes_are_throttled() {
    for is_deaf in [false, true] {
        let mut cluster = Cluster::new();
        let faulty = if is_deaf {
            &mut cluster.deaf
        } else {
            &mut cluster.stuck
        };
        faulty.insert(41);
        cluster.reissue(40);
        assert_eq!(cluster.step(3), [40, 41, 42]);
        for _ in 0..STALE_EXCLUDED_AFTER.as_millis() / STEP.as_millis() {
            assert_eq!(cluster.subjects("remove-member"), [""; 0]);
            cluster.reissue(10);
            cluster.step(0);
        }
        // The chain that is blocked comes first.
        let removed = ["shard 40 node 41", "shard 39 node 41", "shard 41 node 41"];
        assert_eq!(cluster.subjects("remove-member"), removed);
    }
}

#[test]
fn a_node_that_has_read_the_store_owes_nothing_until_its_next_push() {
    let mut cluster = Cluster::new();
    for change in 0..=crate::state::history::HISTORY_DELTAS_KEPT as u64 {
        cluster.reissue(change % NODES + 1);
    }
    let stored = cluster.config();
    cluster.apply(Change::SnapshotStored(stored.position));
    cluster.reissue(1);
    assert_eq!(cluster.step(1), [1]);
    cluster.configs.insert(1, (stored.clone(), stored));
    cluster.subscribe(1);
    cluster.step(0);
    cluster.step(0);
    assert_eq!(cluster.found, []);
}

#[test]
fn a_node_whose_push_was_lost_goes_before_all_others() {
    let mut cluster = Cluster::new();
    (1..=NODES).for_each(|shard| cluster.reissue(shard));
    cluster.deaf.insert(1);
    assert_eq!(cluster.step(2), [1, 2]);
    cluster.subscribe(1);
    assert_eq!(cluster.step(2), [1, 3]);
}

#[test]
fn routine_reports_need_one_step_a_second_and_heartbeats_continue() {
    let mut cluster = Cluster::new();
    // The pushes are the last frames, so heartbeats fall due during the rest.
    cluster.reissue(1);
    cluster.step(usize::MAX);
    (0..3).for_each(|_| drop(cluster.step(0)));
    let mut transport = Limited::default();
    for _ in 0..3 {
        cluster.tick();
        let check_at = cluster.leader.rest(cluster.now, &mut transport);
        assert!(check_at > Some(cluster.now));
    }
    assert_eq!(transport.sent.len(), NODES as usize);
    cluster.tick();
    assert!(!cluster.rests());
}

#[test]
fn any_news_ends_the_rest() {
    let edits: [fn(&mut Report); 16] = [
        |report| report.acked.version = report.acked.version.next(),
        |report| report.effective = Default::default(),
        |report| report.read_only = true,
        |report| report.leaving = true,
        |report| report.alarms.push(Default::default()),
        |report| report.settings.crashes = 1,
        |report| report.health.get_or_insert_default().disk_stall = Duration::from_secs(1),
        |report| report.health.get_or_insert_default().disk_latency = Duration::from_secs(1),
        |report| report.links[0].pace.link = Some(Duration::from_secs(1)),
        |report| {
            report.load.shards.push(Default::default());
            report.load.shards[0].reads_per_s = 1;
        },
        |report| report.links[0].alive = false,
        |report| report.replicas.clear(),
        |report| report.replicas[0].epoch = Default::default(),
        |report| report.replicas[0].synced = false,
        |report| report.replicas[0].in_sync = false,
        |report| report.replicas[0].fenced = true,
    ];
    let mut cluster = Cluster::new();
    for (index, edit) in edits.into_iter().enumerate() {
        cluster.step(0);
        assert!(cluster.rests(), "before edit {index}");
        cluster.report(7, edit);
        assert!(!cluster.rests(), "edit {index}");
    }
    cluster.step(0);
    let transport = &mut Limited::default();
    cluster
        .leader
        .on_closed(cluster.now, SubscriptionId(7), NodeId::new(7), transport);
    assert!(!cluster.rests());
}

#[test]
fn the_rest_ends_when_a_node_falls_silent() {
    let mut cluster = Cluster::new();
    let silent_at = cluster.now.plus(SILENT_AFTER);
    cluster.now = cluster.now.plus(SILENT_AFTER - STEP);
    (2..=NODES).for_each(|node| cluster.report(node, |_| {}));
    cluster.step_at_once(0);
    assert!(cluster.rests());
    while let Some(check_at) = cluster.leader.rest(cluster.now, &mut Limited::default()) {
        assert!(check_at <= silent_at);
        (2..=NODES).for_each(|node| cluster.report(node, |_| {}));
        cluster.now = check_at;
    }
    assert_eq!(cluster.now, silent_at);
}

#[test]
fn the_leader_does_not_rest_while_a_link_fails_or_a_push_waits() {
    let mut cluster = Cluster::new();
    cluster.report(7, |report| report.links[0].alive = false);
    cluster.step_at_once(0);
    assert!(cluster.found.is_empty() && !cluster.rests());
    cluster.reissue(1);
    cluster.step(0);
    cluster.step(0);
    assert!(cluster.found.is_empty() && !cluster.rests());
}
