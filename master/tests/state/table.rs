//! Checks every cell of the reconfiguration tables in `table.md` against the state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use catena_master::state::{Applied, Change, Controller, StepContext, next_chain_config};
use catena_proto::config::ChainPhase;
use catena_proto::ids::{NodeId, ShardId};

use crate::state::checker::chain;
use crate::state::script::{Script, format_refusal};

const SHARD: ShardId = ShardId::new(1);
/// The longest chain in the table; longer ones show nothing new.
const MEMBERS: u64 = 3;
/// A learner that is outside every chain of the table.
const JOINER: u64 = 9;
const STEPS: [&str; 11] = [
    "remove 1",
    "remove 2",
    "remove 3",
    "remove 1 2",
    "remove 1 3",
    "remove 2 3",
    "remove 1 2 3",
    "append 9",
    "reissue",
    "recover 1",
    "begin serving",
];

#[test]
fn the_reconfiguration_table_matches_the_code() {
    let mut expected = vec![row("chain", STEPS.map(|s| format!("`{s}`")).into_iter())];
    for phase in [ChainPhase::Serving, ChainPhase::Creating] {
        for members in 1..=MEMBERS {
            for mask in (0..1_u64 << members).rev() {
                let in_sync: BTreeSet<u64> =
                    (1..=members).filter(|n| mask >> (n - 1) & 1 == 1).collect();
                let label = setup(phase, members, &in_sync).format_members(SHARD);
                let cells = STEPS.map(|step| {
                    let mut script = setup(phase, members, &in_sync);
                    format!("`{}`", cell(&mut script, step, members, &in_sync))
                });
                expected.push(row(&format!("`{label}`"), cells.into_iter()));
            }
        }
    }
    compare("| chain |", expected.iter().map(String::as_str));
}

/// Runs each row of the second table, which covers the conditions that the first one assumes.
#[test]
fn the_conditions_table_matches_the_code() {
    let page = page();
    let rows: Vec<&str> = table(&page, "| before |").into_iter().skip(1).collect();
    assert!(rows.len() > 20, "the table has its rows: {}", rows.len());
    let mut wrong = Vec::new();
    for line in rows {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [before, step, outcome, _why] = cells[..] else {
            panic!("expected four cells: {line}");
        };
        let found = condition(before, step);
        if outcome.trim_matches('`') != found {
            wrong.push(format!("{line}\n  in the code: {found}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns the outcome of `step`. `before` is a chain, followed by script commands after
/// semicolons.
fn condition(before: &str, step: &str) -> String {
    let mut parts = before.split(';').map(|part| part.trim().trim_matches('`'));
    let label = parts.next().expect("a chain");
    let (phase, members) = match label.strip_prefix("creating ") {
        Some(members) => (ChainPhase::Creating, members),
        None => (ChainPhase::Serving, label),
    };
    let members: Vec<&str> = members.split(' ').collect();
    let in_sync = members.iter().filter_map(|m| m.strip_suffix('*'));
    let in_sync = in_sync.map(|m| m.parse().expect("a node")).collect();
    let mut script = setup(phase, members.len() as u64, &in_sync);
    script.by = Controller::Operator;
    for command in parts {
        let lines = script
            .line(command)
            .unwrap_or_else(|e| panic!("{command}: {e}"));
        assert!(
            !lines.iter().any(|l| l.starts_with("refused")),
            "{command}: {lines:?}"
        );
    }
    let step = step.trim_matches('`');
    script.by = if step.ends_with(" by operator") {
        Controller::Operator
    } else {
        Controller::Membership
    };
    apply(&mut script, step.trim_end_matches(" by operator"))
}

/// Returns the outcome of a step of the first table, with suitable evidence for each removal.
fn cell(script: &mut Script, step: &str, members: u64, in_sync: &BTreeSet<u64>) -> String {
    let Some(gone) = step.strip_prefix("remove ") else {
        if step == "recover 1" {
            script.by = Controller::Operator;
        }
        return apply(script, step);
    };
    let gone: Vec<u64> = gone
        .split(' ')
        .map(|n| n.parse().expect("a node"))
        .collect();
    let peer = (1..=members).find(|n| in_sync.contains(n) && !gone.contains(n));
    let removals: Vec<String> = gone
        .iter()
        .map(|n| match (in_sync.contains(n), peer) {
            (true, Some(peer)) => format!("{n} lives by {peer}"),
            // No in-sync member stays to provide evidence.
            (true, None) => format!("{n} dead by {n}"),
            (false, _) => format!("{n} unsynced"),
        })
        .collect();
    apply(script, &format!("remove {}", removals.join(", ")))
}

fn apply(script: &mut Script, step: &str) -> String {
    let held = chain(&script.checker.state, SHARD)
        .expect("a chain")
        .clone();
    let change = if step == "begin serving" {
        Change::BeginServing {
            shard: SHARD,
            expected_epoch: held.epoch,
        }
    } else {
        let step = script.step(SHARD, step).expect("a step");
        Change::ReconfigureChain {
            shard: SHARD,
            expected_epoch: held.epoch,
            step,
        }
    };
    let before = script.checker.state.clone();
    let applied = script
        .checker
        .run(script.by.clone(), "the table", change.clone());
    if let Change::ReconfigureChain { step, .. } = &change {
        // The pure function must agree with the state machine.
        let config = before.config().expect("a cluster");
        let facts = StepContext {
            in_sync: before.shard(SHARD).expect("a record").in_sync(),
            by: &script.by,
            nodes: &config.nodes,
            learners: &config.learners,
        };
        let next = chain(&script.checker.state, SHARD).expect("a chain");
        match (&applied, next_chain_config(&held, step, &facts)) {
            (Applied::Refused(reason), Err(expected)) => assert_eq!(*reason, expected),
            (Applied::Changed(_), Ok(shape)) => assert_eq!(*next, shape),
            // Operator requests are checked before the reconfiguration rules.
            (Applied::Refused(reason), Ok(_)) => {
                let record = before.shard(SHARD).expect("a record");
                assert!(!record.unwanted().is_empty(), "{reason}");
            }
            (applied, shape) => panic!("{applied:?} and {shape:?}"),
        }
    }
    match applied {
        Applied::Refused(reason) => format_refusal(&reason),
        _ => script.format_members(SHARD),
    }
}

/// Builds a chain of `members` members with the given ones in sync, and one learner.
fn setup(phase: ChainPhase, members: u64, in_sync: &BTreeSet<u64>) -> Script {
    let mut script = Script::new();
    let mut run = |line: &str| {
        let lines = script.line(line).expect("a command");
        assert!(!lines[0].starts_with("refused"), "{line}: {lines:?}");
    };
    run(&format!("create {members}"));
    for node in 1..=members {
        run(&format!("register {node}"));
    }
    run(&format!("register {JOINER}"));
    if members < 7 {
        run(&format!("learner 1.{JOINER}"));
    }
    let confirmed: BTreeSet<u64> = match phase {
        ChainPhase::Creating => in_sync.clone(),
        ChainPhase::Serving => (1..=members).collect(),
    };
    for node in &confirmed {
        run(&format!("confirm 1.{node}"));
    }
    if phase == ChainPhase::Serving {
        run("begin 1");
        for node in (1..=members).filter(|n| !in_sync.contains(n)) {
            run(&format!("lose 1.{node}"));
        }
    }
    let record = script.checker.state.shard(SHARD).expect("a record");
    let actual: BTreeSet<u64> = record.in_sync().iter().map(|n: &NodeId| n.get()).collect();
    assert_eq!(actual, *in_sync);
    script
}

fn row(label: &str, cells: impl Iterator<Item = String>) -> String {
    let cells: Vec<String> = cells.collect();
    format!("| {label} | {} |", cells.join(" | "))
}

fn page() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/state/table.md");
    std::fs::read_to_string(path).expect("the page")
}

/// Returns the lines of the table that starts with `head`, without the separator line.
fn table<'a>(page: &'a str, head: &str) -> Vec<&'a str> {
    page.lines()
        .skip_while(|line| !line.starts_with(head))
        .take_while(|line| line.starts_with('|'))
        .filter(|line| !line.starts_with("|--"))
        .collect()
}

fn compare<'a>(head: &str, expected: impl Iterator<Item = &'a str>) {
    let page = page();
    let label = |line: &'a str| line.split(" | ").next().unwrap_or(line);
    let written: BTreeMap<&str, &str> = table(&page, head)
        .into_iter()
        .map(|line| (line.split(" | ").next().unwrap_or(line), line))
        .collect();
    let expected: BTreeMap<&str, &str> = expected.map(|line| (label(line), line)).collect();
    let mut wrong = Vec::new();
    for (label, line) in &expected {
        if written.get(label) != Some(line) {
            let page = written.get(label).unwrap_or(&"(nothing)");
            wrong.push(format!("in the document: {page}\nin the code:     {line}"));
        }
    }
    for (label, line) in &written {
        if !expected.contains_key(label) {
            wrong.push(format!("unexpected row: {line}"));
        }
    }
    assert!(
        wrong.is_empty(),
        "master/tests/state/table.md:\n{}",
        wrong.join("\n")
    );
}
