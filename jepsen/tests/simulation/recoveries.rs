//! Recoveries on nodes that have missed splits and merges. The oracle checks that the suggested
//! node has every acknowledged write, and that the recovered chain keeps them.

use std::collections::BTreeMap;

use catena_jepsen::sim::Trace;

const SPLIT_KEYS: [&str; 3] = ["g", "m", "t"];
/// The number of subsets of the split keys.
const LAYOUTS: usize = 1 << SPLIT_KEYS.len();

/// A script, and the shards that it has made, by first key.
struct Script {
    commands: String,
    shards: BTreeMap<&'static str, u64>,
    highest: u64,
}

impl Script {
    /// Starts with one shard on the first `replicas` of `nodes`.
    fn new(nodes: &str, replicas: usize) -> Self {
        Self {
            commands: format!("nodes {nodes}; masters 3 {replicas}; run 3500; op rest"),
            shards: BTreeMap::from([("", 1)]),
            highest: 1,
        }
    }

    fn push(&mut self, commands: &str) {
        self.commands.extend(["; ", commands]);
    }

    /// Merges all shards, and splits at the keys whose bits `layout` has.
    fn reshape(&mut self, layout: usize) {
        for shard in self.shards.split_off("a").into_values() {
            self.push(&format!("s{shard} op merge; run 1500"));
        }
        for (bit, key) in SPLIT_KEYS.into_iter().enumerate().rev() {
            if layout & (1 << bit) != 0 {
                self.highest += 1;
                self.shards.insert(key, self.highest);
                self.push(&format!("op split {key}; run 1000"));
            }
        }
    }

    /// Writes a key between any two split keys, and lets `node` leave all chains.
    fn write_and_stop(&mut self, node: u64) {
        for key in ["a", "h", "n", "x"] {
            self.push(&format!("at 1 put {key} {node}"));
        }
        self.push(&format!("run 300; crash {node}; run 3000"));
    }

    /// Destroys the only member, and recovers every shard as `catena why` suggests.
    fn assert_recovers(mut self, nodes: &str, is_descending: bool) {
        self.push(&format!("destroy 1; restart {nodes}; run 5000"));
        let mut shards = Vec::from_iter(self.shards.values().copied());
        if is_descending {
            shards.reverse();
        }
        for shard in shards {
            self.push(&format!("s{shard} op recover suggested; run 1000"));
        }
        self.push("end");
        let transcript = assert_holds(&self.commands);
        let recoveries = transcript.matches("step: Recover").count();
        assert!(recoveries >= self.shards.len(), "{transcript}");
    }
}

/// Plays `commands`, checks that every rule holds, and returns the transcript.
fn assert_holds(commands: &str) -> String {
    let script = format!("> {}", commands.replace("; ", "\n> "));
    let transcript = Trace::from_script(&script).transcript(None);
    assert!(transcript.ends_with("every rule held\n"), "{transcript}");
    transcript
}

/// Returns the distance between the cases that this run checks.
fn stride() -> usize {
    if catena_testkit::require::is_long_run() {
        1
    } else {
        19
    }
}

#[test]
#[ignore = "slow"]
fn a_recovery_keeps_all_rows_whichever_splits_and_merges_the_node_has_missed() {
    for case in (0..2 * LAYOUTS * LAYOUTS).step_by(stride()) {
        let mut script = Script::new("1,2", 2);
        script.reshape(case % LAYOUTS);
        script.write_and_stop(2);
        script.reshape(case / LAYOUTS % LAYOUTS);
        script.assert_recovers("1,2", case >= LAYOUTS * LAYOUTS);
    }
}

#[test]
#[ignore = "slow"]
fn a_recovery_takes_each_range_from_the_node_with_its_newest_rows() {
    // Node 3 has old rows of all keys, and node 2 has newer ones of one half.
    for (half, key, layout, is_descending) in [
        (2, "x", 0b000, false),
        (2, "x", 0b010, false),
        (1, "a", 0b000, false),
        (1, "a", 0b010, true),
    ] {
        let mut script = Script::new("1,2,3", 1);
        script.push("op add 3; run 1500");
        script.write_and_stop(3);
        script.reshape(0b010);
        // The log would give node 2 both halves.
        script.push(&format!(
            "trim 1 4; s{half} op add 2; run 1500; at 1 put {key} new; run 300"
        ));
        script.push(&format!("crash 2; run 3000; s{half} op remove 2; run 1000"));
        script.reshape(layout);
        script.assert_recovers("1,2,3", is_descending);
    }
}

#[test]
#[ignore = "slow"]
fn a_node_joins_a_chain_only_after_the_recoveries_that_need_its_rows() {
    // The layouts before and after node 3 stops, and the first key of the shard that survives.
    for (before, after, key) in [
        (0b000, 0b010, ""),
        (0b000, 0b010, "m"),
        (0b000, 0b110, "m"),
        (0b010, 0b110, "t"),
        (0b010, 0b100, ""),
    ] {
        let mut script = Script::new("1,2,3", 1);
        script.push("op add 3; run 1500");
        script.reshape(before);
        script.write_and_stop(3);
        script.reshape(after);
        let survivor = script.shards.remove(key).expect("a shard");
        script.push(&format!(
            "trim 1 5; s{survivor} op add 2; run 1500; destroy 1; restart 1,3"
        ));
        script.push(&format!("run 5000; s{survivor} op add 3; run 3000"));
        for shard in script.shards.clone().values() {
            script.push(&format!("s{shard} op recover suggested; run 3000"));
        }
        script.push("end");
        let transcript = assert_holds(&script.commands);
        let (_, later) = transcript.split_once("> destroy").expect("the command");
        assert_eq!(
            later.matches("step: Recover { node: NodeId(3)").count(),
            script.shards.len(),
            "{later}"
        );
        assert!(later.contains("step: Append { node: NodeId(3)"), "{later}");
    }
}

#[test]
#[ignore = "slow"]
fn an_orphan_hands_its_rows_over_whenever_its_node_crashes() {
    let round = [
        "persist 2",
        "persist 2",
        "apply 2 lazy",
        "apply 2",
        "tick 100",
    ];
    let steps = round.repeat(5);
    for key in ["m", "t"] {
        for done in 0..steps.len() {
            assert_holds(&format!(
                "nodes 1,2; chain 1,2; at 1 put x 1; split m; run 100; at 1 put y 1; run 100; \
                 crash 2; s1 config 1; s2 config 1; run 1000; s2 merge; run 100; s2 merged; \
                 run 100; split {key}; run 100; restart 2; s3 recover 2 lossy; {}; \
                 crash 2 keep {}; restart 2; run 3000; s1 config 1,2; end",
                steps[..=done].join("; "),
                done % 3,
            ));
        }
    }
}
