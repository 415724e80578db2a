//! Sequences of random valid and invalid commands. `checker.rs` has the properties that each must
//! keep.

use std::collections::BTreeSet;

use catena_master::state::Controller;
use catena_proto::ids::{NodeId, ShardId};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::state::checker::chain;
use crate::state::script::Script;

/// The random input for one command: its kind and two parameters.
type Draw = (u8, u8, u8);

fn draws() -> impl Strategy<Value = Vec<Draw>> {
    proptest::collection::vec((0..70_u8, any::<u8>(), any::<u8>()), 0..120)
}

/// Returns a script line for `draw`, which is usually valid in the current state.
fn command(script: &Script, (kind, a, b): Draw) -> String {
    let shard = 1 + u64::from(a) % 2;
    let node = 1 + u64::from(b) % 5;
    let other = 1 + u64::from(a / 2) % 5;
    let at = format!("{shard}.{node}");
    let disk = |node: u64| {
        let config = script.checker.state.config();
        let info = config.and_then(|c| c.nodes.get(&NodeId::new(node)));
        info.map_or(u128::from(node) * 100, |i| i.disk.get())
    };
    let members: Vec<u64> = chain(&script.checker.state, ShardId::new(shard))
        .map(|c| c.members.iter().map(|m| m.node.get()).collect())
        .unwrap_or_default();
    let member = |choice: u8| {
        let at = usize::from(choice) % members.len().max(1);
        members.get(at).copied().unwrap_or(node)
    };
    let record = script.checker.state.shard(ShardId::new(shard));
    let has_order = record.is_some_and(|record| !record.order().is_empty());
    match kind {
        0..=3 => format!("register {node} disk {}", disk(node)),
        4 => format!("register {node} disk {}", node * 100 + u64::from(a) % 2),
        5 => format!(
            "register {node} disk {} port {}",
            disk(node),
            9_000 + u64::from(a)
        ),
        6..=13 => format!("confirm {shard}.{}", member(b)),
        14 => format!("confirm {shard}.{} epoch {}", member(b), a / 2 % 8),
        15 => format!("confirm {shard}.{} joined {}", member(b), a / 2 % 8),
        16 if b < 100 => format!("lose {shard}.{}", member(b)),
        16..=19 => format!("begin {shard}"),
        20..=22 => format!("remove {shard} {} lives by {}", member(b), member(a / 2)),
        23 | 24 => {
            let (one, two) = (member(b), member(a / 2));
            let (by, witness) = (member(b / 7), member(b / 5));
            format!("remove {shard} {one} dead by {by} witness {witness}, {two} unsynced")
        }
        25 => format!("remove {shard} {} unsynced", member(b)),
        26 => format!(
            "remove {shard} {} dead by {} late",
            member(b),
            member(a / 2)
        ),
        27 => format!(
            "remove {shard} {} lives by {} at {}",
            member(b),
            other,
            a / 2 % 8
        ),
        28..=31 => format!("append {shard} {node} disk {}", disk(node)),
        32 => format!("reissue {shard}"),
        33 => format!("recover {shard} {}", member(b)),
        34..=37 => format!("learner {at}"),
        38 => format!("drop {at}"),
        39 => format!("want {at}"),
        40 => format!("unwant {at}"),
        41 => format!("set lease_ms={}", 250 * (u64::from(a) % 4)),
        42 => format!("pause membership because {a}"),
        43 => "resume membership".to_owned(),
        44 => format!("note hold node {node}"),
        45 => format!(
            "stored {}",
            script.checker.state.position().version.get() / 2
        ),
        46 => "by operator".to_owned(),
        47 => "by placement".to_owned(),
        48 => format!("drain {node}"),
        49 => format!("decommission {node}"),
        50 | 51 => format!("undrain {node}"),
        52 => format!("settle {node}"),
        53 | 54 => format!("move {shard}.{} {node}", member(a / 2)),
        55 => format!("move {shard}.{}", member(a / 2)),
        56 | 57 | 67 if !has_order => {
            let mut order = members.clone();
            order.rotate_left(usize::from(b) % members.len().max(1));
            let order: Vec<String> = order.iter().map(u64::to_string).collect();
            format!("order {shard} {}", order.join(" "))
        }
        58 => format!("forget {node}"),
        56 | 57 | 67 | 68 => format!("order {shard}"),
        59 | 60 => format!("rollout begin lease_ms={}", 250 * (1 + u64::from(a) % 4)),
        61 | 62 => format!("rollout widen {node} {other}"),
        63 => "rollout finish".to_owned(),
        64 if b < 100 => "rollout back".to_owned(),
        65 => "rollout pause".to_owned(),
        66 => "rollout resume".to_owned(),
        _ => "by loop".to_owned(),
    }
}

fn run_draws(replicas: usize, draws: &[Draw]) -> Script {
    let mut script = Script::new();
    let mut run = |line: &str| script.line(line).map(drop).expect("a command");
    run(&format!("create {replicas} split m"));
    for draw in draws {
        let line = command(&script, *draw);
        script.line(&line).unwrap_or_else(|e| panic!("{line}: {e}"));
    }
    script
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn every_command_keeps_every_rule(replicas in 1..4_usize, draws in draws()) {
        let script = run_draws(replicas, &draws);
        script.checker.assert_every_version_catches_up();
        script.checker.assert_replay_is_deterministic();
    }
}

/// Checks that the random commands reach enough of the state machine for the property to be
/// meaningful.
#[test]
fn random_commands_reach_every_action_and_every_rule() {
    let mut runner = TestRunner::deterministic();
    let mut actions = BTreeSet::new();
    let mut rules = BTreeSet::new();
    for replicas in (1..4).cycle().take(600) {
        let tree = draws().new_tree(&mut runner).expect("draws");
        let mut script = run_draws(replicas, &tree.current());
        actions.extend(script.checker.state.events().map(|e| e.action.clone()));
        // Replay the commands to collect the rules that refuse them.
        script.by = Controller::Membership;
        for draw in tree.current() {
            let line = command(&script, draw);
            let Some(reason) = script.line(&line).ok().and_then(|l| l.into_iter().next()) else {
                continue;
            };
            for rule in ["M1", "M2", "M3", "M4", "C4", "check the chain"] {
                if reason.starts_with("refused") && reason.contains(rule) {
                    rules.insert(rule);
                }
            }
        }
    }
    let wanted = [
        "create-cluster",
        "register",
        "readdress",
        "new-disk",
        "create-chains",
        "serve",
        "confirm-in-sync",
        "lose-sync",
        "remove-member",
        "append-member",
        "reissue",
        "recover",
        "add-learner",
        "drop-learner",
        "want-member",
        "unwant-member",
        "drain",
        "decommission",
        "undrain",
        "settle",
        "move-member",
        "keep-member",
        "order",
        "order-over",
        "forget",
        "set",
        "pause",
        "resume",
        "hold",
        "rollout",
        "rollout-wave",
        "rollout-done",
        "rollout-back",
        "rollout-abort",
        "rollout-pause",
        "rollout-resume",
    ];
    let missing: Vec<&str> = wanted
        .into_iter()
        .filter(|w| !actions.contains(*w))
        .collect();
    assert!(missing.is_empty(), "never reached: {missing:?}");
    assert_eq!(rules.len(), 6, "only {rules:?} were met");
}
