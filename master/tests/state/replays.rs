//! Commands that are duplicated, late or premature.

use catena_master::state::{Applied, MasterState};

use crate::state::script::Script;

fn outcomes(lines: &[&str]) -> Vec<String> {
    let mut script = Script::new();
    let output = lines
        .iter()
        .flat_map(|l| script.line(l).expect("a command"));
    let output = output.collect();
    script.checker.assert_replay_is_deterministic();
    output
}

#[test]
fn nothing_but_creation_is_possible_without_a_cluster() {
    for line in [
        "register 1",
        "pause membership",
        "note hold cluster",
        "set lease_ms=300",
        "stored 1",
    ] {
        let output = outcomes(&[line]);
        assert!(
            output[0].starts_with("refused: there is no cluster yet"),
            "{output:?}"
        );
    }
    assert_eq!(MasterState::new().delta_since(Default::default()), None);
}

#[test]
fn a_second_cluster_is_refused_and_creation_is_idempotent() {
    let output = outcomes(&["create 2", "create 2", "create 2 cluster 8"]);
    assert_eq!(output[1], "kept");
    assert!(output[2].starts_with("refused: the masters already have cluster"));
}

#[test]
fn commands_that_exceed_limits_are_refused() {
    for line in ["create 0", "create 8", "create 2 split b a"] {
        assert!(outcomes(&[line])[0].starts_with("refused"), "{line}");
    }
    let output = outcomes(&[
        "create 2",
        "register 0",
        "register 1 port 0",
        "set lease_ms=5",
    ]);
    assert!(
        output[1..].iter().all(|t| t.starts_with("refused")),
        "{output:?}"
    );
}

#[test]
fn every_command_that_is_applied_again_changes_nothing() {
    let mut script = Script::new();
    for line in [
        "create 2",
        "register 1",
        "register 2",
        "confirm 1.1",
        "confirm 1.2",
        "begin 1",
        "register 3",
        "learner 1.3",
        "append 1 3",
        "confirm 1.3",
        "remove 1 2 lives by 1",
        "reissue 1",
        "set lease_ms=300",
        "pause membership",
        "stored 5",
    ] {
        let output = script.line(line).expect("a command");
        assert!(!output[0].starts_with("refused"), "{line}: {output:?}");
    }
    // Replay the whole log, as if an old leader's proposals arrived late.
    let log = script.checker.log.clone();
    let before = script.checker.state.config().cloned();
    for command in log {
        let applied = script.checker.apply(command);
        assert!(!matches!(applied, Applied::Changed(_)), "{applied:?}");
    }
    assert_eq!(script.checker.state.config().cloned(), before);
}
