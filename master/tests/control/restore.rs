//! Masters that were restored from a backup: what nodes hold is taken in, and nothing is done before all have told.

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

use crate::world::World;

const SHARD: ShardId = ShardId::new(1);
/// What nodes were promised: the restored masters go on in a later generation.
const BEYOND: u64 = 1_000;

/// A leader of restored masters, and the nodes that come to it.
struct Restored {
    state: MasterState,
    observed: Observed,
    ages: DiscrepancyAges,
    now: Mono,
    /// What the nodes held when the masters were lost.
    held: ClusterConfig,
}

impl Restored {
    fn new() -> Self {
        Self::of(&World::new(&[1, 2, 3], 3, 1))
    }

    /// The masters of `world` are lost, and their backup was made a moment ago.
    fn of(world: &World) -> Self {
        let state = world.state.restored(WallMs(5)).expect("it has a chain");
        Self {
            held: (**world.state.config().expect("created")).clone(),
            state,
            observed: Observed::new(Mono::from_millis(0)),
            ages: DiscrepancyAges::default(),
            now: Mono::from_millis(100),
        }
    }

    /// Since the backup the chain has come to these members, in this epoch.
    fn went_on(&mut self, epoch: u64, members: &[(u64, u128)]) {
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

    fn tells(&mut self, node: u64, disk: u128) {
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

    /// The loop turns until it has nothing more to do; who is still waited for.
    fn settle(&mut self) -> Vec<u64> {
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
                let untold = found.iter().filter_map(|d| match d {
                    Discrepancy::Untold { node, .. } => Some(node.get()),
                    _ => None,
                });
                return untold.collect();
            }
        }
    }

    fn epoch(&self) -> u64 {
        self.state.config().expect("created").chains[&SHARD]
            .epoch
            .get()
    }
}

/// The disk that `World` gives a node.
fn disk(state: &MasterState, node: u64) -> u128 {
    let config = state.config().expect("created");
    config.nodes[&NodeId::new(node)].disk.get()
}

#[test]
fn a_chain_is_known_once_every_member_of_its_newest_config_has_told() {
    let mut restored = Restored::new();
    let before = restored.epoch();
    assert_eq!(restored.settle(), [1, 2, 3]);
    let (one, two) = (disk(&restored.state, 1), disk(&restored.state, 2));
    // Node 3 has left for good meanwhile, and node 4, which the backup has never heard of, has come.
    restored.went_on(9, &[(1, one), (4, 400)]);
    restored.tells(1, one);
    assert_eq!(restored.settle(), [4], "its newest config names others");
    assert_eq!(restored.epoch(), 9);
    restored.tells(2, two);
    assert_eq!(restored.settle(), [4], "a former member says nothing more");
    restored.tells(4, 401);
    assert_eq!(
        restored.settle(),
        [4],
        "C4: with another disk it is another node"
    );
    // Whoever was asked a moment ago is asked again a little later.
    restored.now = restored.now.plus(Duration::from_secs(2));
    restored.tells(4, 400);
    assert_eq!(restored.settle(), Vec::<u64>::new());
    let waits = Some(Frozen::UntilAllHaveTold);
    assert_eq!(
        restored.state.frozen(),
        waits,
        "node 3 is in no chain, but may have news"
    );
    restored.now = restored.now.plus(limits::NEW_LEADER_GRACE);
    assert_eq!(
        restored.settle(),
        [1],
        "a node that is silent may have taken another config since"
    );
    restored.tells(1, one);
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
        "who is asked during the thaw takes its config"
    );
}

/// Found by the simulation (seed 500627): nodes that had taken the first restored state held the newer one for old.
#[test]
fn a_second_restore_lies_beyond_the_first_though_nobody_tells_of_that_one() {
    let mut world = World::new(&[1, 2, 3], 3, 1);
    world.propose(Change::RaiseLevel {
        level: Level::RELEASE_0_2,
    });
    let mut generations = Vec::new();
    for at in [BEYOND + 100, BEYOND + 200] {
        let mut restored = Restored::of(&world);
        restored.now = Mono::from_millis(at);
        for node in [1, 2, 3] {
            let disk = disk(&restored.state, node);
            restored.tells(node, disk);
        }
        assert_eq!(restored.settle(), Vec::<u64>::new());
        generations.push(restored.state.position().generation);
    }
    assert!(generations[0] < generations[1], "{generations:?}");
}

#[test]
fn who_is_missing_is_said_and_waited_for_until_an_operator_says_otherwise() {
    let mut restored = Restored::new();
    let epoch = restored.epoch();
    for node in [1, 2] {
        let disk = disk(&restored.state, node);
        restored.tells(node, disk);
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
