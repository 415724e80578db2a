//! Properties of the control loop under random faults and arbitrary observations: the rules always
//! hold, and the cluster recovers once the faults end.

use std::time::Duration;

use catena_master::control::{DiscrepancyAges, Observed, act, compare};
use catena_master::state::{Applied, Change, DesiredNodeState, WallMs};
use catena_proto::config::ChainConfig;
use catena_proto::ids::{DiskId, Epoch, Incarnation, NodeId, Seq, ShardId};
use catena_proto::level::Level;
use catena_proto::quota::QuotaUse;
use catena_proto::report::{LinkReport, NodeOpen, PeerLatency, ReplicaReport, ReplicaRole, Report};
use catena_proto::time::Mono;
use proptest::prelude::*;

use crate::control::rules::Rules;
use crate::control::world::{PushBehavior, Space, World};

#[derive(Clone, Debug)]
pub(super) enum Fault {
    Kill(u64),
    Start(u64, bool),
    Leave(u64),
    Stop(u64),
    Cont(u64),
    CutMaster(u64),
    HealMaster(u64),
    CutAll,
    Cut(u64, u64),
    Heal(u64, u64),
    Port(u64, bool),
    PushBehavior(u64, PushBehavior),
    Space(u64, Space),
    Leader,
    Wall(i64),
    Touch,
    Pause(bool),
    Drain(u64),
    Undrain(u64),
    Move(u64, u64),
    Turn(u64),
    Run(u64),
}

pub(super) fn fault(nodes: u64) -> impl Strategy<Value = Fault> {
    let n = || 1..=nodes;
    let behavior = prop_oneof![
        3 => Just(PushBehavior::Good),
        1 => Just(PushBehavior::Ignores),
        1 => Just(PushBehavior::Refuses("no".into())),
        1 => Just(PushBehavior::AcksOnly),
    ];
    prop_oneof![
        4 => n().prop_map(Fault::Kill),
        4 => (n(), prop::bool::weighted(0.2)).prop_map(|(n, new)| Fault::Start(n, new)),
        2 => n().prop_map(Fault::Leave),
        4 => (n(), prop::sample::select(&[Space::Ok, Space::Low, Space::Full][..]))
            .prop_map(|(n, space)| Fault::Space(n, space)),
        2 => n().prop_map(Fault::Stop),
        3 => n().prop_map(Fault::Cont),
        2 => n().prop_map(Fault::CutMaster),
        3 => n().prop_map(Fault::HealMaster),
        1 => Just(Fault::CutAll),
        2 => (n(), n()).prop_map(|(a, b)| Fault::Cut(a, b)),
        3 => (n(), n()).prop_map(|(a, b)| Fault::Heal(a, b)),
        2 => (n(), any::<bool>()).prop_map(|(n, is_closed)| Fault::Port(n, is_closed)),
        2 => (n(), behavior).prop_map(|(n, m)| Fault::PushBehavior(n, m)),
        1 => Just(Fault::Leader),
        1 => (-7_200..7_200_i64).prop_map(Fault::Wall),
        1 => Just(Fault::Touch),
        1 => prop::bool::weighted(0.3).prop_map(Fault::Pause),
        1 => n().prop_map(Fault::Drain),
        2 => n().prop_map(Fault::Undrain),
        1 => (n(), n()).prop_map(|(a, b)| Fault::Move(a, b)),
        1 => n().prop_map(Fault::Turn),
        12 => (1..60_u64).prop_map(|tenths| Fault::Run(tenths * 100)),
    ]
}

pub(super) fn inject(world: &mut World, fault: &Fault) {
    let id = |n: &u64| NodeId::new(*n);
    match fault {
        Fault::Kill(n) => world.kill(id(n)),
        Fault::Start(n, new) => world.start(id(n), *new),
        Fault::Leave(n) => world.leave(id(n)),
        Fault::Stop(n) => world.stop(id(n), true),
        Fault::Cont(n) => world.stop(id(n), false),
        Fault::CutMaster(n) => world.cut_master(id(n), true),
        Fault::HealMaster(n) => world.cut_master(id(n), false),
        Fault::CutAll => world.ids().iter().for_each(|n| world.cut_master(*n, true)),
        Fault::Cut(a, b) => world.cut(id(a), id(b), true),
        Fault::Heal(a, b) => world.cut(id(a), id(b), false),
        Fault::Port(n, is_closed) => world.close_port(id(n), *is_closed),
        Fault::PushBehavior(n, behavior) => world.behavior(id(n), behavior.clone()),
        Fault::Space(n, space) => world.set_space(id(n), *space),
        Fault::Leader => world.new_leader(),
        Fault::Wall(s) => world.shift_wall(s * 1_000),
        Fault::Touch => world.touch(),
        Fault::Pause(paused) => world.propose(Change::SwitchController {
            name: "membership".into(),
            paused: *paused,
        }),
        Fault::Drain(n) => set_desired_state(world, id(n), DesiredNodeState::Drain),
        Fault::Undrain(n) => set_desired_state(world, id(n), DesiredNodeState::Return),
        Fault::Move(a, b) => world.propose(Change::MoveMember {
            shard: ShardId::new(1),
            from: id(a),
            to: Some(id(b)),
        }),
        Fault::Turn(n) => {
            let chain = &world.state.config().expect("created").chains[&ShardId::new(1)];
            let mut order: Vec<NodeId> = chain.members.iter().map(|m| m.node).collect();
            let at = usize::try_from(*n).expect("small") % order.len();
            order.rotate_left(at);
            let shard = ShardId::new(1);
            world.propose(Change::OrderChain { shard, order });
        }
        Fault::Run(ms) => world.run(*ms),
    }
}

fn set_desired_state(world: &mut World, node: NodeId, wish: DesiredNodeState) {
    let wish = Some(wish);
    world.propose(Change::WishNode { node, wish });
}

pub(super) fn heal(world: &mut World) {
    for id in world.ids() {
        // This ends a penalty too, which can last for hours.
        set_desired_state(world, id, DesiredNodeState::Return);
        if world.is_leaving(id) {
            // A node that is shutting down exits.
            world.kill(id);
        }
        world.start(id, false);
        world.stop(id, false);
        world.cut_master(id, false);
        world.close_port(id, false);
        world.behavior(id, PushBehavior::Good);
        world.set_space(id, Space::Ok);
        for other in world.ids() {
            world.cut(id, other, false);
        }
    }
    world.propose(Change::SwitchController {
        name: "membership".into(),
        paused: false,
    });
}

fn survives(nodes: u64, replicas: usize, shards: usize, faults: &[Fault]) {
    let all: Vec<u64> = (1..=nodes).collect();
    let mut world = World::at_level(&all, replicas, shards, Level::NEWEST);
    for fault in faults {
        inject(&mut world, fault);
    }
    heal(&mut world);
    let fills = |fault: &Fault| matches!(fault, Fault::Space(_, Space::Full));
    if faults.iter().any(fills) {
        // No chain moves to a node that was full recently: skip that wait.
        world.run(2_000);
        world.shift_wall(365 * 24 * 3_600 * 1_000);
    }
    // Long enough for a probation that the last faults cause, and for the moves after it.
    world.run(400_000);
    let config = world.state.config().expect("created");
    let mut waits = false;
    for chain in config.chains.values() {
        let in_sync = world.state.shard(chain.shard).expect("a record").in_sync();
        if in_sync.is_empty() {
            waits = true; // M3: every in-sync member lost its disk.
            continue;
        }
        assert_eq!(
            (chain.members.len(), in_sync.len()),
            (replicas, replicas),
            "chains recover their length after the faults end:\n{}{}",
            world.transcript,
            world.status()
        );
    }
    if waits {
        return; // The chain waits for an operator; its learners stay, and nothing is rebalanced.
    }
    assert!(
        config.learners.is_empty(),
        "no learner remains: {:?}",
        config.learners
    );
    let mut records = world.state.shards();
    assert!(
        records.all(|(_, r)| r.moves().is_empty() && r.order().is_empty()),
        "moves and reorderings finish or are canceled:\n{}",
        world.transcript
    );
    let load = |of: &dyn Fn(&ChainConfig) -> Vec<NodeId>| {
        let all: Vec<NodeId> = config.chains.values().flat_map(of).collect();
        let loads = (1..=nodes).map(|n| all.iter().filter(|m| m.get() == n).count());
        loads.clone().max().unwrap_or(0) - loads.min().unwrap_or(0)
    };
    let members = load(&|c| c.members.iter().map(|m| m.node).collect());
    let heads = load(&|c| c.head().map(|m| m.node).into_iter().collect());
    assert!(
        members < 2 && heads < 3,
        "load is even: members differ by {members}, heads by {heads}\n{}",
        world.status()
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if catena_testkit::require::is_long_run() { 48 } else { 6 }, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn three_nodes_keep_the_rules_and_heal(faults in prop::collection::vec(fault(3), 1..40)) {
        survives(3, 3, 1, &faults);
    }

    #[test]
    #[ignore = "slow"]
    fn five_nodes_with_four_shards_keep_the_rules_and_heal(faults in prop::collection::vec(fault(5), 1..40)) {
        survives(5, 3, 4, &faults);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: catena_testkit::require::sample(18), ..ProptestConfig::default() })]

    /// Each round starts a split, if the cluster allows one, and its faults hit before any fork.
    #[test]
    fn splits_complete_and_both_halves_heal(
        rounds in prop::collection::vec((any::<u8>(), prop::collection::vec(fault(4), 1..6)), 1..4),
    ) {
        let mut world = World::new(&[1, 2, 3, 4], 3, 1);
        for (key, faults) in &rounds {
            let key = char::from(b'a' + key % 26).to_string();
            let config = world.state.config().expect("created");
            let shard = config.chain_of(key.as_bytes()).expect("no gap").shard;
            world.split(shard, &key);
            faults.iter().for_each(|fault| inject(&mut world, fault));
            world.run(5_000);
            heal(&mut world);
            world.run(15_000);
        }
        world.run(30_000);
        let config = world.state.config().expect("created");
        let in_sync = |shard| world.state.shard(shard).expect("a record").in_sync().len();
        for shard in config.chains.keys().copied() {
            // M3: a chain, or the child that it waits for, has lost every in-sync member.
            let child = world.state.pending_split(shard).map_or(shard, |split| split.child);
            let lost_disks = rounds.iter().flat_map(|(_, faults)| faults);
            let lost_disks = lost_disks.filter(|fault| matches!(fault, Fault::Start(_, true)));
            if lost_disks.count() > 0 && in_sync(shard).min(in_sync(child)) == 0 {
                continue;
            }
            let is_healed = world.state.pending_split(shard).is_none() && in_sync(shard) >= 2;
            assert!(is_healed, "shard {shard}:\n{}{}", world.transcript, world.status());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: catena_testkit::require::sample(18), ..ProptestConfig::default() })]

    /// The faults hit while the chains are aligned, or while the head waits for a transaction.
    #[test]
    fn merges_end_and_the_chains_heal(
        are_alike: bool,
        before_seal in prop::collection::vec(fault(4), 0..3),
        later in prop::collection::vec(fault(4), 1..6),
    ) {
        let [left, right] = [1, 2].map(ShardId::new);
        let shards = if are_alike { 1 } else { 2 };
        let mut world = World::at_level(&[1, 2, 3, 4], 3, shards, Level::NEWEST);
        if are_alike {
            world.split(left, "m");
            world.run(1_000);
        }
        world.lag(NodeId::new(1), 1);
        world.propose(Change::MergeShards { left, right });
        world.run(100);
        before_seal.iter().for_each(|fault| inject(&mut world, fault));
        world.lag(NodeId::new(1), 0);
        later.iter().for_each(|fault| inject(&mut world, fault));
        world.run(5_000);
        heal(&mut world);
        world.run(45_000);
        let faults = || before_seal.iter().chain(&later);
        // M3: a chain may have lost every in-sync member.
        let new_disks = faults().filter(|fault| matches!(fault, Fault::Start(_, true)));
        let has_lost_disks = new_disks.count() > 1;
        let is_healed = world.state.shards().all(|(_, record)| record.in_sync().len() >= 3);
        let has_ended = world.state.wanted_merge(left).is_none();
        let is_ok = has_lost_disks || (is_healed && has_ended);
        assert!(is_ok, "{}{}", world.transcript, world.status());
    }
}

/// An arbitrary, possibly inconsistent observation of one node.
#[derive(Clone, Debug)]
struct Observation {
    connected: bool,
    /// The age of the report in milliseconds; `None` if the node never subscribed.
    reported_ago: Option<u64>,
    epoch_back: u64,
    behind: bool,
    in_sync: bool,
    leaving: bool,
    alive: Vec<Option<bool>>,
}

fn observation(nodes: usize) -> impl Strategy<Value = Observation> {
    let alive = prop::option::weighted(0.6, any::<bool>());
    // Most nodes report, or the loop would never act.
    let ago = prop_oneof![5 => 0..1_400_u64, 1 => 1_400..4_000_u64];
    (
        prop::bool::weighted(0.85),
        prop::option::weighted(0.95, ago),
        0..3_u64,
        any::<bool>(),
        any::<bool>(),
        prop::bool::weighted(0.1),
        prop::collection::vec(alive, nodes),
    )
        .prop_map(
            |(connected, reported_ago, epoch_back, behind, in_sync, leaving, alive)| Observation {
                connected,
                reported_ago,
                epoch_back,
                behind,
                in_sync,
                leaving,
                alive,
            },
        )
}

fn observe(world: &World, all: &[Observation], now: u64) -> Observed {
    let mut observed = Observed::new(Mono::from_millis(now - 20_000));
    let config = world.state.config().expect("created");
    let position = world.state.position();
    for (at, reported) in all.iter().enumerate() {
        let node = NodeId::new(at as u64 + 1);
        let Some(ago) = reported.reported_ago else {
            continue;
        };
        let when = Mono::from_millis(now - ago);
        let mut held = position;
        if reported.behind {
            held.version = catena_proto::ids::ConfigVersion::new(held.version.get() - 1);
        }
        let disk = config.nodes.get(&node).map_or(DiskId::new(1), |i| i.disk);
        observed.on_open(
            when,
            &NodeOpen {
                cluster: config.cluster,
                node,
                disk,
                incarnation: Incarnation::new(1),
                addr: "a:1".into(),
                http: String::new(),
                zone: String::new(),
                position: held,
                speaks: catena_proto::level::ProtocolRange::of_this_build("test"),
            },
        );
        let replicas = config.chains.values().filter_map(|chain| {
            let member = chain.member(node, disk)?;
            Some(ReplicaReport {
                shard: chain.shard,
                epoch: Epoch::new(chain.epoch.get().saturating_sub(reported.epoch_back)),
                joined_epoch: member.joined_epoch,
                standing: ReplicaRole::Member(chain.role(node)?),
                synced: true,
                in_sync: reported.in_sync,
                last: Seq::new(1),
                durable: Seq::new(1),
                commit: Seq::new(1),
                applied: Seq::new(1),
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
        let links = reported
            .alive
            .iter()
            .enumerate()
            .filter_map(|(peer, alive)| {
                let peer = NodeId::new(peer as u64 + 1);
                let alive = (*alive)?;
                let silent = Some(Duration::from_millis(if alive { 10 } else { 900 }));
                (peer != node).then_some(LinkReport {
                    fellow: peer,
                    alive,
                    silent,
                    pace: PeerLatency::default(),
                })
            });
        observed.on_report(
            when,
            node,
            Report {
                no: 1,
                acked: held,
                effective: held,
                config_source: "push".into(),
                replicas: replicas.collect(),
                links: links.collect(),
                read_only: false,
                uptime: Duration::from_secs(60),
                alarms: Vec::new(),
                figures: Default::default(),
                settings: Default::default(),
                leaving: reported.leaving,
                health: None,
                forwarded: Vec::new(),
                history_sources: Vec::new(),
                etcd_listener: None,
                quota_use: QuotaUse::default(),
                load: Default::default(),
            },
        );
        if !reported.connected {
            observed.on_closed(Mono::from_millis(now), node);
        }
    }
    observed
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn the_rules_hold_for_arbitrary_observations(
        first in prop::collection::vec(observation(5), 5),
        second in prop::collection::vec(observation(5), 5),
        apart in 0..30_000_u64,
    ) {
        let mut world = World::new(&[1, 2, 3, 4, 5], 3, 2);
        let (mut rules, mut ages) = (Rules::default(), DiscrepancyAges::default());
        let mut now = 100_000;
        for all in [first, second] {
            now += apart;
            // The first comparison ages the discrepancies for the second.
            for ago in [8_000, 0] {
                let observed = observe(&world, &all, now);
                let (at, wall) = (Mono::from_millis(now - ago), WallMs(2_000_000_000 + now));
                let found = compare(&world.state, &observed, at);
                ages.record(&found, at);
                if ago > 0 {
                    continue;
                }
                let actions = act(&world.state, &observed, &found, &ages, at, wall);
                let commands: Vec<_> = actions.into_iter().filter_map(|action| match action {
                    catena_master::control::Action::Propose(command) => Some(command),
                    catena_master::control::Action::PushAgain(_) => None,
                }).collect();
                rules.check(&world.state, &observed, at, wall, &commands);
                for command in commands {
                    let applied = world.state.apply(&command);
                    prop_assert!(
                        !matches!(applied, Applied::Refused(_)),
                        "{:?} for {:?}", applied, command
                    );
                }
            }
        }
    }
}
