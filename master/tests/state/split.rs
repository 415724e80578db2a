//! Splits: their script commands, rule P1 as a property of every command, and random sequences.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_master::state::{Change, Command, Controller, MasterState, WallMs};
use catena_proto::ids::{Epoch, NodeId, ShardId};
use catena_proto::limits::SHARDS_MAX;
use catena_proto::range::printable;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::state::checker::chain;
use crate::state::script::Script;

/// Parses `split SHARD KEY [EPOCH]`, `keep PATTERN` or `unkeep PATTERN`.
pub(crate) fn change(state: &MasterState, verb: &str, words: &[&str]) -> Result<Change, String> {
    let bytes = |at: usize| Bytes::from(words.get(at).copied().unwrap_or_default().to_owned());
    let number = |at: usize| words.get(at).and_then(|word| word.parse::<u64>().ok());
    Ok(match verb {
        "keep" => Change::AddKeepTogether { pattern: bytes(0) },
        "unkeep" => Change::RemoveKeepTogether { pattern: bytes(0) },
        _ => {
            let shard = ShardId::new(number(0).ok_or("split SHARD KEY")?);
            let held = chain(state, shard)
                .map(|chain| chain.epoch)
                .unwrap_or_default();
            let (epoch, key) = (number(2).map_or(held, Epoch::new), bytes(1));
            Change::SplitShard { shard, epoch, key }
        }
    })
}

/// Lists the range of each shard, and its pending split.
pub(crate) fn ranges(state: &MasterState) -> Vec<String> {
    let chains = state
        .config()
        .into_iter()
        .flat_map(|config| config.chains.values());
    let lines = chains.map(|chain| {
        let end = chain.range.end.as_deref().map_or("end".into(), printable);
        let split = state.pending_split(chain.shard);
        let split = split.map(|split| format!(", splitting {} from {}", split.child, split.parent));
        let (start, split) = (printable(&chain.range.start), split.unwrap_or_default());
        format!("shard {}: [{start}, {end}){split}", chain.shard)
    });
    lines.collect()
}

/// Checks P1 across one command, independently of the state machine's implementation.
pub(crate) fn assert_split_rules(before: &MasterState, after: &MasterState) {
    let Some((was, is)) = before.config().zip(after.config()) else {
        return;
    };
    let in_sync = |shard| after.shard(shard).expect("a record").in_sync();
    for (child, parent) in is.parents.iter().filter(|_| after.frozen().is_none()) {
        let Some((upper, lower)) = is.chains.get(child).zip(is.chains.get(parent)) else {
            continue;
        };
        if !was.chains.contains_key(child) {
            assert!(
                was.chains.keys().all(|shard| shard < child),
                "the ID is new"
            );
            assert_eq!(before.pending_split(*parent), None, "one split at a time");
            assert_eq!(was.learners_of(*parent), [], "the parent had no learner");
            assert_eq!(upper.range.end, was.chains[parent].range.end);
            assert_eq!(Some(&upper.range.start), lower.range.end.as_ref());
            assert_eq!(
                (upper.epoch, upper.recovered),
                (lower.epoch, lower.recovered)
            );
            assert_eq!(upper.members, lower.members);
            assert!(in_sync(*child).is_empty(), "the child has no data yet");
        } else if before
            .pending_split(*child)
            .is_none_or(|split| split.child != *child)
        {
            continue;
        }
        let shared = upper.members.iter().map(|member| member.node);
        let shared: BTreeSet<NodeId> = shared
            .filter(|node| lower.position(*node).is_some())
            .collect();
        let is_done = !in_sync(*child).is_empty() && shared.is_subset(in_sync(*child));
        assert_eq!(after.pending_split(*child).is_none(), is_done);
        for half in [lower, upper]
            .into_iter()
            .filter(|half| half.recovered != half.epoch)
        {
            let held = was.chains.get(&half.shard).unwrap_or(lower);
            let stay = half
                .members
                .iter()
                .all(|member| held.members.contains(member));
            assert!(stay, "no member joins during a split");
        }
    }
}

#[test]
fn the_number_of_shards_is_bounded() {
    let (script, _) = run_draws(&[]);
    let (mut config, shard) = (
        (**script.checker.state.config().expect("created")).clone(),
        ShardId::new(1),
    );
    let first = config.chains[&shard].clone();
    let ids = (1..=SHARDS_MAX as u64).map(ShardId::new);
    config.chains = ids.map(|id| (id, first.clone())).collect();
    let refusal = MasterState::from_config(config).check_split(shard);
    let refusal = refusal.expect_err("there is no room").to_string();
    assert!(refusal.contains("maximum of 100000 shards"), "{refusal}");
}

#[test]
fn long_split_keys_are_refused_before_the_config_outgrows_its_limit() {
    let (script, _) = run_draws(&[]);
    let mut config = (**script.checker.state.config().expect("created")).clone();
    let (shard, count) = (ShardId::new(1), 4_200_u64);
    let first = config.chains[&shard].clone();
    let key = |no: u64| Bytes::from(format!("{no:04}").repeat(1_000));
    let chains = (1..=count).map(|no| {
        let mut chain = first.clone();
        chain.shard = ShardId::new(no);
        chain.range.start = if no == 1 { Bytes::new() } else { key(no) };
        chain.range.end = (no < count).then(|| key(no + 1));
        (chain.shard, chain)
    });
    config.chains = chains.collect();
    let applied = MasterState::from_config(config).apply(&Command {
        at: WallMs(1),
        by: Controller::Operator,
        cause: "a test".to_owned(),
        change: Change::SplitShard {
            shard,
            epoch: first.epoch,
            key: key(1),
        },
    });
    assert!(
        format!("{applied:?}").contains("at most 64 bytes"),
        "{applied:?}"
    );
}

/// The random input for one command: its kind and three parameters.
type Draw = (u8, u8, u8, u8);

fn draws() -> impl Strategy<Value = Vec<Draw>> {
    proptest::collection::vec((0..24_u8, any::<u8>(), any::<u8>(), any::<u8>()), 0..50)
}

fn command(state: &MasterState, (kind, a, b, c): Draw) -> String {
    let config = state.config().expect("created");
    let chain = config
        .chains
        .values()
        .nth(usize::from(a) % config.chains.len());
    let chain = chain.expect("a chain");
    let member = |choice: u8| chain.members[usize::from(choice) % chain.members.len()].node;
    let (shard, node) = (chain.shard, 1 + b % 3);
    match kind {
        0..=4 => format!("split {shard} {}", char::from(b'a' + b % 26)),
        5..=14 => format!("confirm {shard}.{}", member(b)),
        15 => format!("lose {shard}.{}", member(b)),
        16 => format!("remove {shard} {} lives by {}", member(b), member(c)),
        17 => format!("remove {shard} {} unsynced", member(b)),
        18 => format!("learner {shard}.{node}"),
        19 => format!("append {shard} {node}"),
        20 => format!("move {shard}.{} {node}", member(c)),
        21 => format!("order {shard} {} {}", member(b), member(c)),
        22 => format!("recover {shard} {node}"),
        _ => format!("reissue {shard}"),
    }
}

/// Runs the draws on a serving cluster, and returns the script and its output.
fn run_draws(draws: &[Draw]) -> (Script, String) {
    let mut script = Script::new();
    let setup = "create 2,register 1,register 2,register 3,confirm 1.1,confirm 1.2,begin 1,level 3";
    for line in setup.split(',').chain(["by operator"]) {
        script.line(line).expect("a command");
    }
    let mut output = String::new();
    for draw in draws {
        let line = command(&script.checker.state, *draw);
        output.extend(script.line(&line).expect("a command"));
    }
    (script, output)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_command_keeps_the_rules_of_splits(draws in draws()) {
        let (script, _) = run_draws(&draws);
        script.checker.assert_every_version_catches_up();
        script.checker.assert_replay_is_deterministic();
    }
}

#[test]
fn random_commands_complete_splits_and_meet_their_restrictions() {
    let mut runner = TestRunner::deterministic();
    let (mut output, mut shards_max) = (String::new(), 0);
    for _ in 0..64 {
        let tree = draws().new_tree(&mut runner).expect("draws");
        let (script, printed) = run_draws(&tree.current());
        output += &printed;
        shards_max = shards_max.max(script.checker.state.shards().count());
    }
    assert!(shards_max >= 4, "at most {shards_max} shards");
    for refusal in [
        "still being split",
        "has a learner",
        "whose split is pending",
    ] {
        assert!(output.contains(refusal), "never refused with `{refusal}`");
    }
}
