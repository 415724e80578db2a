//! The scenario language. A line that starts with `>` is a command, and one with `#` a comment. All
//! other lines are output, and are regenerated.
//!
//! | commands | effect |
//! |---|---|
//! | `cluster NODES replicas=R`, `node N` | add nodes |
//! | `begin soak=SECONDS last=SECONDS` | start a rollout |
//! | `run SECONDS` | advance time |
//! | `harm EFFECT` | set the effect of the new settings: `slow MS`, `fail PERCENT`, `crash SECONDS` or `none` |
//! | `harm-all EFFECT` | apply an effect to every node |
//! | `noise N MS` | make a node slow for unrelated reasons |
//! | `quiet N`, `loud N` | stop and resume requests to a node |
//! | `kill N`, `start N`, `refuse N` | crash, restart, refuse the candidate |
//! | `cut all`, `heal all`, `leader` | partition the nodes from the master; change the leader |
//! | `pause`, `resume`, `abort` | control the rollout |
//! | `switch off`, `switch on` | pause and resume the controller |
//! | `status` | print |

use std::time::Duration;

use catena_master::state::Change;
use catena_master::state::rollout::{RolloutPlan, RolloutStep};
use catena_proto::ids::NodeId;

use crate::rollout::world::{Regression, World};

pub(crate) fn play(text: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut world: Option<World> = None;
    for (at, line) in text.lines().enumerate() {
        if line.starts_with('#') {
            out += &format!("{line}\n");
        }
        let Some(command) = line.strip_prefix("> ") else {
            continue;
        };
        out += &format!("{line}\n");
        let words: Vec<&str> = command.split_whitespace().collect();
        let done = match (words.as_slice(), &mut world) {
            (["cluster", nodes, replicas], world) => {
                let nodes: Result<Vec<u64>, String> = nodes.split(',').map(number).collect();
                let replicas = number(replicas.trim_start_matches("replicas="))?;
                *world = Some(World::new(&nodes?, usize::try_from(replicas).unwrap_or(1)));
                Ok(())
            }
            (_, None) => Err("begin with `cluster`".to_owned()),
            (words, Some(world)) => perform(world, words),
        };
        done.map_err(|error| format!("line {}: {error}", at + 1))?;
        if let Some(world) = &mut world {
            out += &std::mem::take(&mut world.transcript);
        }
    }
    Ok(out)
}

fn number(word: &str) -> Result<u64, String> {
    word.parse()
        .map_err(|_| format!("`{word}` is not a number"))
}

fn node(word: &str) -> Result<NodeId, String> {
    number(word).map(NodeId::new)
}

fn regression(words: &[&str]) -> Result<Regression, String> {
    Ok(match words {
        ["slow", ms] => Regression::Slow(number(ms)?),
        ["fail", percent] => Regression::Fail(number(percent)?),
        ["crash", seconds] => Regression::Crash(number(seconds)?),
        ["none"] => Regression::None,
        _ => return Err("slow MS, fail PERCENT, crash SECONDS or none".into()),
    })
}

fn seconds(words: &[&str], name: &str, default: u64) -> Result<Duration, String> {
    let found = words.iter().find_map(|word| word.strip_prefix(name));
    found.map_or(Ok(default), number).map(Duration::from_secs)
}

fn perform(world: &mut World, words: &[&str]) -> Result<(), String> {
    match words {
        ["begin", rest @ ..] => {
            let plan = RolloutPlan {
                soak: seconds(rest, "soak=", 10)?,
                last_soak: seconds(rest, "last=", 20)?,
                ..RolloutPlan::default()
            };
            world.begin(plan);
        }
        ["run", count] => world.run(number(count)? * 1_000),
        ["harm", rest @ ..] => world.regression = regression(rest)?,
        ["harm-all", rest @ ..] => world.regression_all = regression(rest)?,
        ["noise", n, ms] => world.node(node(n)?).noise_ms = number(ms)?,
        [verb @ ("quiet" | "loud"), n] => world.node(node(n)?).quiet = *verb == "quiet",
        ["kill", n] => world.kill(node(n)?),
        ["start", n] => world.start(node(n)?),
        ["refuse", n] => world.node(node(n)?).refuses = true,
        [verb @ ("cut" | "heal"), "all"] => world.cut(*verb == "cut"),
        ["leader"] => world.new_leader(),
        [verb @ ("pause" | "resume")] => world.step_rollout(|version| RolloutStep::Pause {
            version,
            paused: *verb == "pause",
        }),
        ["abort"] => world.step_rollout(|version| RolloutStep::Back { version }),
        ["switch", state] => world.propose(Change::SwitchController {
            name: "rollout".into(),
            paused: *state == "off",
        }),
        ["node", n] => world.add(number(n)?),
        ["status"] => world.status(),
        _ => return Err(format!("no such command: {}", words.join(" "))),
    }
    Ok(())
}
