//! Reconciliation after a restore: the nodes' configs are adopted, and nothing changes until all
//! members have responded.

use std::time::Duration;

use catena_master::control::{
    Action, Discrepancy, DiscrepancyAges, Observed, act, compare, limits, nodes_to_query,
};
use catena_master::state::{Applied, Change, Command, Controller, Frozen, MasterState, WallMs};
use catena_proto::config::{ChainConfig, ClusterConfig, Member};
use catena_proto::ids::{DiskId, Epoch, Generation, Incarnation, NodeId, ShardId};
use catena_proto::level::Level;
use catena_proto::report::NodeOpen;
use catena_proto::time::Mono;

use crate::control::world::World;

const SHARD: ShardId = ShardId::new(1);
/// The generation that the restored masters promise to exceed.
const BEYOND: u64 = 1_000;

/// The leader of restored masters, with the nodes that subscribe to it.
pub(crate) struct Restored {
    pub(crate) state: MasterState,
    observed: Observed,
    ages: DiscrepancyAges,
    pub(crate) now: Mono,
    /// The config that the nodes held when the masters were lost.
    pub(crate) held: ClusterConfig,
}

impl Restored {
    fn new() -> Self {
        Self::of(&World::new(&[1, 2, 3], 3, 1))
    }

    /// Restores the masters of `world` from a current backup.
    pub(crate) fn of(world: &World) -> Self {
        let state = world.state.restored(WallMs(5)).expect("it has a chain");
        Self {
            held: (**world.state.config().expect("created")).clone(),
            state,
            observed: Observed::new(Mono::from_millis(0)),
            ages: DiscrepancyAges::default(),
            now: Mono::from_millis(100),
        }
    }

    /// Gives the nodes a chain config that is newer than the backup.
    fn reconfigured(&mut self, epoch: u64, members: &[(u64, u128)]) {
        let chain = self.held.chains.get_mut(&SHARD).expect("the shard");
        *chain = ChainConfig {
            epoch: Epoch::new(epoch),
            members: members
                .iter()
                .map(|(node, disk)| Member {
                    node: NodeId::new(*node),
                    disk: DiskId::new(*disk),
                    joined_epoch: Epoch::new(epoch),
                })
                .collect(),
            ..chain.clone()
        };
        self.held.position.version = self.held.position.version.next();
    }

    pub(crate) fn returns_config(&mut self, node: u64, disk: u128) {
        let node = NodeId::new(node);
        let open = NodeOpen {
            cluster: self.held.cluster,
            node,
            disk: DiskId::new(disk),
            incarnation: Incarnation::new(1),
            addr: format!("127.0.0.1:{}", 7_000 + node.get()),
            http: String::new(),
            zone: String::new(),
            position: self.held.position,
            speaks: catena_proto::level::ProtocolRange::of_this_build(""),
        };
        self.observed.on_open(self.now, &open);
        assert_eq!(nodes_to_query(&self.observed, self.now), [node]);
        self.observed
            .on_config_requested(self.now, node, Generation::new(BEYOND));
        self.observed
            .on_config_received(self.now, node, self.held.clone());
        assert_eq!(nodes_to_query(&self.observed, self.now), []);
    }

    /// Runs the loop until it is idle. Returns the nodes that it still waits for.
    pub(crate) fn settle(&mut self) -> Vec<u64> {
        loop {
            let found = compare(&self.state, &self.observed, self.now);
            self.ages.record(&found, self.now);
            let wall = WallMs(self.now.as_nanos() / 1_000_000);
            let actions = act(
                &self.state,
                &self.observed,
                &found,
                &self.ages,
                self.now,
                wall,
            );
            let mut did = false;
            for action in actions {
                let Action::Propose(command) = action else {
                    panic!("nothing is pushed: {action:?}");
                };
                let before = self.state.clone();
                let applied = self.state.apply(&command);
                assert!(
                    !matches!(applied, Applied::Refused(_)),
                    "{command:?}: {applied:?}"
                );
                did |= before != self.state;
            }
            if !did || self.state.frozen().is_none() {
                let missing = found.iter().filter_map(|d| match d {
                    Discrepancy::Untold { node, .. } => Some(node.get()),
                    _ => None,
                });
                return missing.collect();
            }
        }
    }

    fn epoch(&self) -> u64 {
        self.state.config().expect("created").chains[&SHARD]
            .epoch
            .get()
    }
}

/// Returns the disk that `World` gave a node.
fn disk(state: &MasterState, node: u64) -> u128 {
    let config = state.config().expect("created");
    config.nodes[&NodeId::new(node)].disk.get()
}

#[test]
fn thaw_waits_for_every_member_of_the_newest_config() {
    let mut restored = Restored::new();
    let before = restored.epoch();
    assert_eq!(restored.settle(), [1, 2, 3]);
    let (one, two) = (disk(&restored.state, 1), disk(&restored.state, 2));
    // Since the backup, node 3 has left and node 4, which the backup does not know, has joined.
    restored.reconfigured(9, &[(1, one), (4, 400)]);
    restored.returns_config(1, one);
    assert_eq!(
        restored.settle(),
        [4],
        "the newest config lists other members"
    );
    assert_eq!(restored.epoch(), 9);
    restored.returns_config(2, two);
    assert_eq!(
        restored.settle(),
        [4],
        "a former member's response changes nothing"
    );
    restored.returns_config(4, 401);
    assert_eq!(
        restored.settle(),
        [4],
        "C4: with another disk it is another node"
    );
    // A request is repeated only after a delay.
    restored.now = restored.now.plus(Duration::from_secs(2));
    restored.returns_config(4, 400);
    assert_eq!(restored.settle(), Vec::<u64>::new());
    let waits = Some(Frozen::UntilAllHaveTold);
    assert_eq!(
        restored.state.frozen(),
        waits,
        "node 3 is in no chain, but may hold a newer config"
    );
    restored.now = restored.now.plus(limits::NEW_LEADER_GRACE);
    assert_eq!(
        restored.settle(),
        [1],
        "a silent node may have accepted another config since"
    );
    restored.returns_config(1, one);
    assert_eq!(restored.settle(), Vec::<u64>::new());
    assert_eq!(restored.state.frozen(), None);
    assert!(restored.epoch() > 1_000 && before < 9);
    let position = restored.state.position();
    assert!(position.generation > restored.held.position.generation);
    assert!(position.generation > Generation::new(BEYOND));
    let late =
        restored
            .observed
            .on_config_requested(restored.now, NodeId::new(3), position.generation);
    assert!(
        position.generation > late,
        "a node that is queried during the thaw accepts the thawed config"
    );
}

/// Regression test (simulation seed 500627): nodes that had accepted the first restored state
/// treated the second as older.
#[test]
fn a_second_restore_exceeds_an_unreported_first_generation() {
    let mut world = World::new(&[1, 2, 3], 3, 1);
    world.propose(Change::RaiseLevel {
        level: Level::RELEASE_0_2,
        is_replicas_unknown: false,
    });
    let mut generations = Vec::new();
    for at in [BEYOND + 100, BEYOND + 200] {
        let mut restored = Restored::of(&world);
        restored.now = Mono::from_millis(at);
        for node in [1, 2, 3] {
            let disk = disk(&restored.state, node);
            restored.returns_config(node, disk);
        }
        assert_eq!(restored.settle(), Vec::<u64>::new());
        generations.push(restored.state.position().generation);
    }
    assert!(generations[0] < generations[1], "{generations:?}");
}

#[test]
fn missing_nodes_raise_a_hold_until_an_operator_stops_waiting() {
    let mut restored = Restored::new();
    let epoch = restored.epoch();
    for node in [1, 2] {
        let disk = disk(&restored.state, node);
        restored.returns_config(node, disk);
    }
    assert_eq!(restored.settle(), [3]);
    restored.now = restored.now.plus(limits::ALARM_AFTER);
    assert_eq!(restored.settle(), [3]);
    let last = restored.state.events().next_back().expect("a hold");
    assert_eq!(
        (last.action.as_str(), last.subject.as_str()),
        ("hold", "restore")
    );
    assert!(last.cause.contains("node 3"), "{}", last.cause);
    assert_eq!(restored.epoch(), epoch);

    restored.state.apply(&Command {
        at: WallMs(9),
        by: Controller::Operator,
        cause: "node 3 burnt down".to_owned(),
        change: Change::StopWaiting,
    });
    assert_eq!(restored.state.frozen(), Some(Frozen::UntilNow));
    restored.settle();
    assert_eq!(restored.state.frozen(), None);
    assert!(restored.epoch() > epoch + 900);
}
