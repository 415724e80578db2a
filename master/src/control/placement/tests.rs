//! Tests of placement in a closed loop: a leader, and nodes that apply every config at once.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::config::{ChainConfig, Settings};
use catena_proto::ids::{ClusterId, DiskId, NodeId, Seq, ShardId};
use catena_proto::level::Level;
use catena_proto::load::{NodeLoad, ShardLoad};
use catena_proto::report::{MasterFrame, NodeFrame};
use catena_proto::time::Mono;

use crate::leader::{Leader, Sent, StepInput, SubscriptionId, Transport};
use crate::node_model::NodeModel;
use crate::state::bootstrap::even_split_keys;
use crate::state::{
    Applied, Change, Command, Controller, MasterState, SHARD_BYTES_AUTO, ScalingChange, WallMs,
};

const CLUSTER: ClusterId = ClusterId::new(1);
const STEP: Duration = Duration::from_millis(500);
const GIB: u64 = 1 << 30;

struct Discard;

impl Transport for Discard {
    fn send(&mut self, _: SubscriptionId, _: &MasterFrame) -> Sent {
        Sent::Queued
    }

    fn close(&mut self, _: SubscriptionId) {}
}

struct Cluster {
    state: MasterState,
    leader: Leader,
    now: Mono,
    /// Each node, with the size of its disk.
    nodes: Vec<(NodeModel, u64)>,
    shard_bytes: u64,
    /// The writes per second of each shard.
    writes_per_s: u64,
    /// The shards whose members report no load.
    unreported: BTreeSet<ShardId>,
    /// The utilization that each chain costs its head, and each other member.
    percent_per_chain: (u32, u32),
}

impl Cluster {
    /// Returns a cluster with a node in each of `zones`, whose chains begin at different nodes.
    fn new(zones: &[&str], shards: usize) -> Self {
        let mut cluster = Self {
            state: MasterState::new(),
            leader: Leader::new(Mono::ZERO, None),
            now: Mono::ZERO,
            nodes: Vec::new(),
            shard_bytes: 0,
            writes_per_s: 0,
            unreported: BTreeSet::new(),
            percent_per_chain: (0, 0),
        };
        cluster.apply(Change::CreateCluster {
            cluster: CLUSTER,
            split_keys: even_split_keys(shards).expect("few shards"),
            replicas: 3,
            nodes: zones.len(),
            settings: Settings::default(),
        });
        zones.iter().for_each(|zone| cluster.add(zone));
        cluster.run(10);
        cluster
    }

    fn add(&mut self, zone: &str) {
        let id = self.nodes.len() as u64 + 1;
        let (disk, addr) = (DiskId::new(id.into()), format!("node-{id}:1"));
        let mut node = NodeModel::new(CLUSTER, NodeId::new(id), disk, addr);
        node.zone = zone.to_owned();
        self.nodes.push((node, 1 << 50));
        self.subscribe(self.nodes.len() - 1);
    }

    fn subscribe(&mut self, at: usize) {
        let node = &mut self.nodes[at].0;
        let (subscription, open) = (SubscriptionId(node.id.get()), node.open());
        let opened = self
            .leader
            .on_open(self.now, subscription, open, &mut Discard);
        opened.expect("one process per node");
    }

    fn wall(&self) -> WallMs {
        WallMs(1_000_000 + self.now.since(Mono::ZERO).as_millis() as u64)
    }

    fn apply(&mut self, change: Change) {
        let applied = self.state.apply(&Command {
            at: self.wall(),
            by: Controller::Operator,
            cause: String::new(),
            change,
        });
        assert!(!matches!(applied, Applied::Refused(_)), "{applied:?}");
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..2 * seconds {
            self.now = self.now.plus(STEP);
            (0..self.nodes.len()).for_each(|at| self.report(at));
            let input = StepInput {
                state: &self.state,
                now: self.now,
                wall: self.wall(),
                create: None,
                voters: &[],
                masters_level: Level::NEWEST,
                is_proposing: false,
            };
            for command in self.leader.step(input, &mut Discard).commands {
                self.state.apply(&command);
            }
        }
    }

    fn report(&mut self, at: usize) {
        let config = self.state.config().expect("a cluster");
        let (node, disk_bytes) = &mut self.nodes[at];
        node.advance_to(config.position);
        node.chains = config.chains.clone();
        node.learners = config.learners.clone();
        let mut report = node.next_report(self.now.since(Mono::ZERO));
        let link = |peer| NodeModel::link(peer, Some(Duration::ZERO), STEP);
        report.links = node.peers().into_iter().map(link).collect();
        let (mut shards, mut percent) = (Vec::new(), 0);
        for chain in config.chains.values() {
            let position = chain.position(node.id);
            let mut learners = config.learners_of(chain.shard).iter();
            if position.is_none() && learners.all(|learner| learner.node != node.id) {
                continue;
            }
            report.replicas.push(node.replica(chain, Seq::new(1)));
            let (writes_per_s, cost) = match position {
                Some(0) => (self.writes_per_s, self.percent_per_chain.0),
                _ => (0, self.percent_per_chain.1),
            };
            percent += cost;
            if self.unreported.contains(&chain.shard) {
                continue;
            }
            shards.push(ShardLoad {
                shard: chain.shard,
                bytes: self.shard_bytes,
                writes_per_s,
                ..ShardLoad::default()
            });
        }
        report.load = NodeLoad {
            utilization_percent: Some(percent),
            disk_free_bytes: *disk_bytes - self.shard_bytes * shards.len() as u64,
            disk_total_bytes: *disk_bytes,
            shards,
        };
        let (subscription, frame) = (SubscriptionId(node.id.get()), Box::new(report));
        self.leader
            .on_frame(self.now, subscription, node.id, NodeFrame::Report(frame));
    }

    /// Returns the members of each chain, head first.
    fn chains(&self) -> Vec<Vec<u64>> {
        let members = |chain: &ChainConfig| chain.members.iter().map(|m| m.node.get()).collect();
        let config = self.state.config().expect("a cluster");
        config.chains.values().map(members).collect()
    }

    fn orders(&self) -> BTreeSet<Vec<u64>> {
        self.chains().into_iter().collect()
    }

    fn sets(&self) -> BTreeSet<BTreeSet<u64>> {
        self.chains().into_iter().map(BTreeSet::from_iter).collect()
    }

    /// Runs the cluster for five minutes, and asserts that placement then takes no further step.
    #[track_caller]
    fn settle(&mut self) {
        let steps = |it: &Self| it.subjects("order").len() + it.subjects("move-member").len();
        self.run(300);
        let before = steps(self);
        self.run(150);
        assert_eq!(steps(self), before, "{:?}", self.chains());
    }

    /// Returns the subjects of the events with this action.
    fn subjects(&self, action: &str) -> Vec<&str> {
        let events = self.state.events().filter(|event| event.action == action);
        events.map(|event| event.subject.as_str()).collect()
    }
}

#[test]
fn a_move_for_data_first_takes_a_member_out_of_a_shared_zone() {
    let mut cluster = Cluster::new(&["b", "b", "a"], 2);
    // The small disk makes node 3, the only one in its zone, the best source of a move.
    (cluster.shard_bytes, cluster.nodes[2].1) = (GIB, 4 * GIB);
    // Only a new chain is spread over zones at once.
    for chain in cluster
        .state
        .config()
        .expect("a cluster")
        .clone()
        .chains
        .values()
    {
        cluster.apply(Change::ReconfigureChain {
            shard: chain.shard,
            expected_epoch: chain.epoch,
            step: crate::state::ChainStep::Reissue,
        });
    }
    cluster.add("c");
    cluster.run(15);
    // An undrained node gets its share at once.
    for wish in [
        super::DesiredNodeState::Drain,
        super::DesiredNodeState::Return,
    ] {
        let (node, wish) = (NodeId::new(4), Some(wish));
        cluster.apply(Change::WishNode { node, wish });
    }
    cluster.run(20);
    assert!(!cluster.subjects("move-member").is_empty());
    let chains = cluster.chains();
    assert!(chains.iter().all(|chain| chain.contains(&3)), "{chains:?}");
    cluster.run(120);
    let moved = cluster.subjects("move-member");
    assert!(!moved.iter().any(|it| it.ends_with("node 3")), "{moved:?}");
    let is_spread = |chain: &Vec<u64>| chain.contains(&3) && chain.contains(&4);
    assert!(cluster.chains().iter().all(is_spread));
}

#[test]
fn chains_with_the_same_members_get_the_most_common_order_after_a_stable_minute() {
    let mut cluster = Cluster::new(&[""; 3], 7);
    (cluster.writes_per_s, cluster.percent_per_chain) = (1_000, (5, 3));
    cluster.run(40);
    assert_eq!(cluster.orders().len(), 3);
    cluster.settle();
    assert_eq!(cluster.chains(), [[1, 2, 3]; 7]);
    assert_eq!(cluster.subjects("order").len(), 4);
}

#[test]
fn heads_are_spread_only_while_one_is_near_its_capacity_and_the_others_are_not() {
    let mut cluster = Cluster::new(&[""; 3], 6);
    cluster.writes_per_s = 1_000;
    // The second is just below the capacity, and the third near it on all members. After the fourth
    // has been spread no member is near it, but one head would be again.
    for (percent_per_chain, is_spread) in [
        ((6, 3), false),
        ((11, 6), false),
        ((15, 13), false),
        ((12, 6), true),
        ((6, 3), false),
    ] {
        cluster.percent_per_chain = percent_per_chain;
        cluster.settle();
        assert_eq!(
            cluster.orders().len() > 1,
            is_spread,
            "{percent_per_chain:?}"
        );
    }
}

#[test]
fn each_set_of_a_grown_cluster_gets_one_order_and_no_node_heads_most_chains() {
    for (nodes, writes_per_s) in [(4, 0), (4, 1_000), (5, 1_000), (6, 1_000), (7, 0)] {
        let mut cluster = Cluster::new(&[""; 3], 12);
        (cluster.writes_per_s, cluster.percent_per_chain) = (writes_per_s, (2, 1));
        cluster.settle();
        (3..nodes).for_each(|_| cluster.add(""));
        cluster.settle();
        let (chains, orders) = (cluster.chains(), cluster.orders());
        assert_eq!(cluster.sets().len(), orders.len(), "{chains:?}");
        for node in 1..=nodes {
            let headed = chains.iter().filter(|chain| chain[0] == node).count();
            let is_member = chains.iter().any(|chain| chain.contains(&node));
            assert!(is_member && headed <= 6, "{chains:?}");
        }
    }
}

#[test]
fn an_order_that_an_operator_has_chosen_stays_in_both_halves_of_a_split() {
    let mut cluster = Cluster::new(&[""; 3], 4);
    let (shard, order) = (ShardId::new(2), [3, 2, 1].map(NodeId::new).to_vec());
    cluster.apply(Change::OrderChain { shard, order });
    cluster.settle();
    assert_eq!(
        cluster.chains(),
        [[1, 2, 3], [3, 2, 1], [1, 2, 3], [1, 2, 3]]
    );
    let chain = &cluster.state.config().expect("a cluster").chains[&shard];
    let (epoch, key) = (chain.epoch, "5".into());
    cluster.apply(Change::SplitShard { shard, epoch, key });
    cluster.settle();
    assert_eq!(cluster.chains()[4], [3, 2, 1]);
}

#[test]
fn a_chain_whose_floor_needs_all_members_keeps_its_order() {
    let mut cluster = Cluster::new(&[""; 3], 3);
    let (shard, min_copies) = (None, 3);
    cluster.apply(Change::SetMinCopies { shard, min_copies });
    cluster.settle();
    assert_eq!(cluster.orders().len(), 3);
}

#[test]
fn a_set_gets_one_head_completely_or_not_at_all() {
    // With three heads, each node uses 32% or 44% of its capacity, and with one, the head 48% or 60%.
    for (percent_per_chain, orders, reorderings) in [((4, 2), 1, 8), ((5, 3), 3, 0)] {
        let mut cluster = Cluster::new(&[""; 3], 12);
        (cluster.writes_per_s, cluster.percent_per_chain) = (1_000, percent_per_chain);
        cluster.settle();
        let found = (cluster.orders().len(), cluster.subjects("order").len());
        assert_eq!(found, (orders, reorderings), "{percent_per_chain:?}");
    }
}

#[test]
fn a_cluster_that_grows_by_whole_sets_keeps_them() {
    for (shard_bytes, writes_per_s) in [(0, 0), (GIB, 0), (0, 1_000), (GIB, 1_000)] {
        let mut cluster = Cluster::new(&[""; 3], 18);
        (cluster.shard_bytes, cluster.writes_per_s) = (shard_bytes, writes_per_s);
        for sets in [2, 3] {
            (0..3).for_each(|_| cluster.add(""));
            cluster.settle();
            let found = (cluster.sets().len(), cluster.orders().len());
            let case = (shard_bytes, writes_per_s, cluster.chains());
            assert_eq!(found, (sets, sets), "{case:?}");
        }
    }
}

#[test]
fn the_replacement_of_a_drained_node_gathers_the_chains_that_it_has_left() {
    for shard_bytes in [0, GIB] {
        let mut cluster = Cluster::new(&[""; 3], 12);
        cluster.shard_bytes = shard_bytes;
        (0..3).for_each(|_| cluster.add(""));
        cluster.settle();
        let (node, wish) = (NodeId::new(3), Some(super::DesiredNodeState::Drain));
        cluster.apply(Change::WishNode { node, wish });
        // The replacement arrives before placement evens out the other five.
        cluster.run(30);
        assert!(cluster.sets().len() > 2);
        cluster.add("");
        cluster.settle();
        assert_eq!(cluster.sets().len(), 2, "{:?}", cluster.chains());
    }
}

#[test]
fn an_automatic_size_is_an_eighth_of_a_nodes_data_within_its_bounds() {
    let set = |cluster: &mut Cluster, bytes| {
        cluster.apply(Change::SetScaling(ScalingChange {
            shard_bytes_max: Some(bytes),
            ..ScalingChange::default()
        }));
        cluster.run(10);
        crate::control::shard_bytes_max(&cluster.state, cluster.leader.observed())
    };
    for (shard_gib, wanted_gib) in [(1, 4), (20, 10), (100, 32)] {
        let mut cluster = Cluster::new(&[""; 3], 4);
        cluster.shard_bytes = shard_gib * GIB;
        assert_eq!(set(&mut cluster, SHARD_BYTES_AUTO), wanted_gib * GIB);
        assert_eq!(set(&mut cluster, 4 * GIB), 4 * GIB);

        // A new leader that has no size of some shards takes them for average ones.
        cluster.unreported = [1, 2].map(ShardId::new).into();
        cluster.leader = Leader::new(cluster.now, None);
        (0..3).for_each(|at| cluster.subscribe(at));
        assert_eq!(set(&mut cluster, SHARD_BYTES_AUTO), wanted_gib * GIB);
    }
}
