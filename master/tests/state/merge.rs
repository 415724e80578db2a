//! Merges: their script commands, rules J1, J7 and J8 as properties of every command, and random
//! sequences.

use std::collections::BTreeSet;

use catena_master::leader::push_tracker::full_delta;
use catena_master::state::{ChainStep, Change, Command, MasterState};
use catena_proto::config::ChainConfig;
use catena_proto::ids::{ConfigVersion, Epoch, ShardId};
use catena_proto::merge::{RETIRED_MAX, RetiredShard};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::state::checker::chain;
use crate::state::script::Script;

/// Parses `merge LEFT RIGHT`, `withdraw SHARD`, `plan LEFT RIGHT`, `cancel RIGHT` or
/// `complete RIGHT [EPOCH]`. The epochs default to the current ones, and to that of the plan.
pub(crate) fn change(state: &MasterState, verb: &str, words: &[&str]) -> Result<Change, String> {
    let number = |at: usize| words.get(at).and_then(|word| word.parse::<u64>().ok());
    let shard = |at| number(at).map(ShardId::new).ok_or("a shard is missing");
    let epoch = |shard| {
        chain(state, shard)
            .map(|chain| chain.epoch)
            .unwrap_or_default()
    };
    let first = shard(0)?;
    Ok(match verb {
        "merge" => Change::MergeShards {
            left: first,
            right: shard(1)?,
        },
        "withdraw" => Change::WithdrawMerge { shard: first },
        "plan" => Change::PlanMerge {
            left: first,
            left_epoch: epoch(first),
            right: shard(1)?,
            right_epoch: epoch(shard(1)?),
        },
        "cancel" => Change::CancelMerge {
            right: first,
            epoch: epoch(first),
        },
        _ => {
            let plan = state.config().and_then(|config| config.merges.get(&first));
            let planned = plan.map(|plan| plan.merged.epoch).unwrap_or_default();
            Change::CompleteMerge {
                right: first,
                reported: number(1).map_or(planned, Epoch::new),
            }
        }
    })
}

/// Checks J1, J7 and J8 across one command, independently of the state machine's implementation.
pub(crate) fn assert_merge_rules(before: &MasterState, after: &MasterState, command: &Command) {
    let both = before.config().zip(after.config());
    let Some((was, is)) = both.filter(|_| before.frozen().is_none()) else {
        return;
    };
    let in_sync =
        |state: &MasterState, shard| state.shard(shard).expect("a record").in_sync().clone();
    let nodes =
        |chain: &ChainConfig| Vec::from_iter(chain.members.iter().map(|member| member.node));
    assert!(after.next_shard_id() >= before.next_shard_id(), "J8");
    for (right, plan) in is
        .merges
        .iter()
        .filter(|(shard, _)| !was.merges.contains_key(shard))
    {
        assert_eq!(was.chains, is.chains, "J1: a plan changes no epoch");
        for shard in [plan.left(), *right] {
            assert_eq!(nodes(&is.chains[&shard]), nodes(&plan.merged), "J1");
            assert_eq!(in_sync(after, shard).len(), plan.merged.members.len(), "J1");
            assert_eq!(after.pending_split(shard), None, "J1");
        }
    }
    let mut skipped = BTreeSet::new();
    for (right, plan) in &was.merges {
        let (left, held) = (plan.left(), &was.chains[right]);
        let in_both = &in_sync(before, left) & &in_sync(before, *right);
        let Some(next) = is.chains.get(right) else {
            assert_eq!(is.chains.get(&left), plan.merged_under(held).as_ref(), "J8");
            assert_eq!(is.retired[right].into, left, "J8");
            assert_eq!(in_sync(after, left), in_both, "J8");
            skipped.insert(left);
            continue;
        };
        if let Change::ReconfigureChain {
            step: ChainStep::Recover { .. },
            ..
        } = command.change
            && next != held
        {
            assert!(
                plan.is_void_in(next) && !is.merges.contains_key(right),
                "J7"
            );
            assert_eq!(
                [is.chains[&left].epoch, next.epoch],
                [plan.epoch_after(); 2],
                "J7"
            );
            assert_eq!(is.chains[&left].range, was.chains[&left].range, "J7");
            skipped.extend([left, *right]);
            continue;
        }
        assert_eq!(is.chains[&left], was.chains[&left], "J1");
        let keeps_one = in_both.iter().any(|node| next.position(*node).is_some());
        assert!(keeps_one || next.members == held.members, "J1");
        if is.merges.contains_key(right) {
            assert!(plan.merged_under(next).is_some(), "J1: the epochs suffice");
        } else {
            assert!(held.epoch > plan.right_epoch && plan.is_void_in(next), "J7");
            skipped.insert(*right);
        }
    }
    for (shard, next) in &is.chains {
        let is_next = was
            .chains
            .get(shard)
            .is_none_or(|chain| next.epoch <= chain.epoch.next());
        let is_adopted = matches!(command.change, Change::AdoptSplits { .. });
        assert!(is_next || is_adopted || skipped.contains(shard), "C1");
    }
}

/// Returns a script with three shards on nodes 1 and 2, in that order, and the spare node 3.
fn three_shards() -> Script {
    let mut script = Script::new();
    let setup = "create 2,register 1,register 2,register 3,confirm 1.1,confirm 1.2,begin 1,level 5,\
                 by operator,split 1 h,confirm 2.1,confirm 2.2,split 2 p,confirm 3.1,confirm 3.2";
    run(&mut script, setup);
    script
}

fn run(script: &mut Script, lines: &str) {
    for line in lines.split(',') {
        let output = script.line(line).expect("a command").concat();
        assert!(!output.starts_with("refused"), "{line}: {output}");
    }
}

#[test]
fn the_oldest_retired_shard_is_forgotten_unless_it_has_the_highest_id() {
    let mut script = three_shards();
    let mut config = (**script.checker.state.config().expect("created")).clone();
    let first = ShardId::new(10);
    // The highest ID is the oldest.
    for no in 0..RETIRED_MAX as u64 {
        let retired = RetiredShard {
            start: "z".into(),
            into: ShardId::new(3),
            recovered: Epoch::ZERO,
            version: ConfigVersion::new(u64::from(no + 1 < RETIRED_MAX as u64)),
        };
        config
            .retired
            .insert(ShardId::new(first.get() + no), retired);
    }
    let oldest = *config.retired.last().expect("retired shards").0;
    script.checker.state = MasterState::from_config(config);
    script.checker.restore();
    run(
        &mut script,
        "thaw,confirm 1.1,confirm 1.2,confirm 2.1,confirm 2.2,confirm 3.1,confirm 3.2",
    );
    let mut node = (**script.checker.state.config().expect("created")).clone();
    run(&mut script, "merge 1 2,plan 1 2,complete 2");

    let state = &script.checker.state;
    let config = state.config().expect("created");
    assert_eq!(config.retired.len(), RETIRED_MAX);
    assert!(config.retired.contains_key(&oldest) && !config.retired.contains_key(&first));
    assert!(state.next_shard_id() > oldest);
    node.apply(&full_delta(config, node.position))
        .expect("it fits");
    assert_eq!(node.chains, config.chains, "a repeated push retires it too");
    script.checker.assert_every_version_catches_up();
}

/// The random input for one command: its kind and three parameters.
type Draw = (u8, u8, u8, u8);

fn draws() -> impl Strategy<Value = Vec<Draw>> {
    proptest::collection::vec((0..32_u8, any::<u8>(), any::<u8>(), any::<u8>()), 0..60)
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
    let next = chain
        .range
        .end
        .as_ref()
        .and_then(|end| config.chain_of(end));
    let sides = (shard, next.map_or(shard, |chain| chain.shard));
    let (left, right) = state.wanted_merge(shard).unwrap_or(sides);
    match kind {
        0..=5 if state.wanted_merge(shard).is_none() => format!("merge {left} {right}"),
        0..=8 => format!("plan {left} {right}"),
        9..=10 => format!("complete {right}"),
        11..=12 => format!("cancel {right}"),
        13 => format!("withdraw {shard}"),
        14..=15 => format!("split {shard} {}", char::from(b'a' + b % 26)),
        16..=20 => format!("confirm {shard}.{}", member(b)),
        21 => format!("lose {shard}.{}", member(b)),
        22 => format!("remove {shard} {} lives by {}", member(b), member(c)),
        23 => format!("remove {shard} {} unsynced", member(b)),
        24 => format!("learner {shard}.{node}"),
        25 => format!("append {shard} {node}"),
        26 => format!("move {shard}.{} {node}", member(c)),
        27 => format!("recover {shard} {node}"),
        28 => format!("unwant {shard}.{node}"),
        _ => format!("reissue {shard}"),
    }
}

/// Runs the draws, and returns the script and its output.
fn run_draws(draws: &[Draw]) -> (Script, String) {
    let (mut script, mut output) = (three_shards(), String::new());
    for draw in draws {
        let line = command(&script.checker.state, *draw);
        output.extend(script.line(&line).expect("a command"));
    }
    (script, output)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(catena_testkit::require::sample(48)))]

    #[test]
    fn every_command_keeps_the_rules_of_merges(draws in draws()) {
        let (script, _) = run_draws(&draws);
        script.checker.assert_every_version_catches_up();
        script.checker.assert_replay_is_deterministic();
    }
}

#[test]
fn random_commands_end_plans_in_every_way_and_meet_their_restrictions() {
    let (mut runner, mut output) = (TestRunner::deterministic(), String::new());
    for _ in 0..64 {
        let tree = draws().new_tree(&mut runner).expect("draws");
        output += &run_draws(&tree.current()).1;
    }
    for expected in [
        "retired into",
        "no plan for",
        "may still log its seal",
        "retry in a few seconds",
        ": recover shard",
    ] {
        assert!(output.contains(expected), "no output has `{expected}`");
    }
}

#[test]
fn a_merge_does_not_change_the_last_recovery_of_etcd_namespaces() {
    let mut script = three_shards();
    run(&mut script, "split 1 b,confirm 4.1,confirm 4.2");
    run(&mut script, "merge 1 4,withdraw 4,recover 1 1");
    let output = script.line("merge 1 4").expect("a command").concat();
    assert!(output.contains("has the keys under `etcd/`"), "{output}");
    run(&mut script, "recover 2 1,merge 4 2");
}
