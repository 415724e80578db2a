//! The scenario language. A line that starts with `>` is a command, and one with `#` a comment. All
//! other lines are output, and are regenerated.
//!
//! | commands | effect |
//! |---|---|
//! | `cluster NODES replicas=R [shards=S] [level=L]`, `spare N` | add nodes; `1:a` is node 1 in zone `a` |
//! | `run SECONDS`, `wall SECONDS` | advance time; shift the wall clock |
//! | `kill N`, `leave N`, `start N [new-disk]` | crash, shut down gracefully, restart |
//! | `damage N`, `stop N`, `cont N` | corrupt the logs; SIGSTOP; SIGCONT |
//! | `cut A->B`, `heal A->B` | partition one direction of a link |
//! | `flap A-B DOWN EVERY` | from now on, partition a link for DOWN seconds at this interval; 0 ends that |
//! | `cut master N`, `heal master N` | partition a node, or `all`, from the master |
//! | `port N closed`, `port N open` | make a node impossible to dial, or possible |
//! | `probes fail` | keep the masters from dialing any node |
//! | `ignore N`, `refuse N`, `ack-only N`, `behave N` | set a node's response to pushes |
//! | `lag N RECORDS`, `copying N on\|stuck`, `writes PER_SECOND` | set replication progress and load |
//! | `slow log N MS`, `slow link N MS` | add latency |
//! | `hang N on`, `overload N on`, `throttle N on` | hang the disk; report overload, or an exhausted CPU quota |
//! | `disk N STATE` | set free space: `ok`, `low` or `full` |
//! | `stalls N MS SECONDS` | stall the disk for MS at this interval |
//! | `leader`, `touch`, `level newest` | change the leader; change a setting; raise the level |
//! | `pause [CONTROLLER]`, `resume [CONTROLLER]` | operator commands, as are the next rows |
//! | `want S N`, `unwant S N`, `move S FROM TO`, `order S N…` | change a chain |
//! | `remove S N`, `min-copies N [S]` | remove a member; set the floor of all chains, or of one |
//! | `drain N`, `decommission N`, `undrain N`, `forget N` | change a node |
//! | `split S KEY`, `cede S N`, `recover S N` | split a shard; make a member cede; recover |
//! | `merge LEFT RIGHT`, `withdraw S` | request a merge; withdraw the request |
//! | `why TARGET`, `status` | print |
//!
//! `script_load` has the commands about data, requests and automatic splitting.

use catena_master::control::ParseTargetError;
use catena_master::state::{Change, DesiredNodeState};
use catena_proto::ids::{NodeId, ShardId};
use catena_proto::level::Level;

use crate::control::world::{PushBehavior, Space, World};

pub(crate) fn play(text: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut world: Option<World> = None;
    for (at, line) in text.lines().enumerate() {
        if line.starts_with('#') {
            out.push_str(line);
            out.push('\n');
        }
        let Some(command) = line.strip_prefix("> ") else {
            continue;
        };
        out.push_str(line);
        out.push('\n');
        let words: Vec<&str> = command.split_whitespace().collect();
        let done = match (words.as_slice(), &mut world) {
            (["cluster", rest @ ..], world) => cluster(rest).map(|made| *world = Some(made)),
            (_, None) => Err("begin with `cluster`".to_owned()),
            (["why", target], Some(world)) => target
                .parse()
                .map_err(|why: ParseTargetError| why.to_string())
                .map(|target| world.why(target)),
            (["status"], Some(world)) => {
                let status = world.status();
                world.transcript.push_str(&status);
                Ok(())
            }
            (words, Some(world)) => perform(world, words),
        };
        done.map_err(|why| format!("line {}: {why}", at + 1))?;
        if let Some(world) = &mut world {
            out.push_str(&std::mem::take(&mut world.transcript));
        }
    }
    Ok(out)
}

fn cluster(words: &[&str]) -> Result<World, String> {
    let [nodes, rest @ ..] = words else {
        return Err("`cluster` needs a list of nodes".into());
    };
    let nodes: Result<Vec<(u64, &str)>, String> = nodes
        .split(',')
        .map(|word| {
            let (node, zone) = word.split_once(':').unwrap_or((word, ""));
            Ok((number(node)?, zone))
        })
        .collect();
    let setting = |name: &str, default: u64| {
        let found = rest.iter().find_map(|w| w.strip_prefix(name));
        found.map_or(Ok(default), number)
    };
    let replicas = usize::try_from(setting("replicas=", 3)?).map_err(|e| e.to_string())?;
    let shards = usize::try_from(setting("shards=", 1)?).map_err(|e| e.to_string())?;
    let level = u32::try_from(setting("level=", Level::NEWEST.get().into())?);
    let level = level.map_err(|e| e.to_string())?;
    Ok(World::zoned(&nodes?, replicas, shards, Level::new(level)))
}

pub(crate) fn number(word: &str) -> Result<u64, String> {
    word.parse()
        .map_err(|_| format!("`{word}` is not a number"))
}

fn node(word: &str) -> Result<NodeId, String> {
    number(word).map(NodeId::new)
}

fn link(word: &str) -> Result<(NodeId, NodeId), String> {
    let (from, to) = word.split_once("->").ok_or("a link is A->B")?;
    Ok((node(from)?, node(to)?))
}

fn perform(world: &mut World, words: &[&str]) -> Result<(), String> {
    match words {
        ["run", seconds] => {
            let seconds: f64 = seconds
                .parse()
                .map_err(|_| "expected a number of seconds")?;
            world.run((seconds * 1_000.0) as u64);
        }
        ["spare", n] => world.add(number(n)?, ""),
        ["spare", n, zone] => world.add(number(n)?, zone),
        ["kill", n] => world.kill(node(n)?),
        ["start", n] => world.start(node(n)?, false),
        ["start", n, "new-disk"] => world.start(node(n)?, true),
        ["damage", n] => world.damage(node(n)?),
        ["disk", n, "ok"] => world.set_space(node(n)?, Space::Ok),
        ["disk", n, "low"] => world.set_space(node(n)?, Space::Low),
        ["disk", n, "full"] => world.set_space(node(n)?, Space::Full),
        ["leave", n] => world.leave(node(n)?),
        ["stop", n] => world.stop(node(n)?, true),
        ["cont", n] => world.stop(node(n)?, false),
        [verb @ ("cut" | "heal"), "master", "all"] => {
            for n in world.ids() {
                world.cut_master(n, *verb == "cut");
            }
        }
        [verb @ ("cut" | "heal"), "master", n] => world.cut_master(node(n)?, *verb == "cut"),
        [verb @ ("cut" | "heal"), l] => {
            let (from, to) = link(l)?;
            world.cut(from, to, *verb == "cut");
        }
        ["port", n, how @ ("closed" | "open")] => world.close_port(node(n)?, *how == "closed"),
        ["flap", l, down, every] => {
            let (a, b) = l.split_once('-').ok_or("a link is A-B")?;
            let times = (number(down)? * 1_000, number(every)? * 1_000);
            world.flap(node(a)?, node(b)?, times);
            world.flap(node(b)?, node(a)?, times);
        }
        ["remove", s, n] => world.remove(ShardId::new(number(s)?), node(n)?),
        ["min-copies", copies, rest @ ..] => world.propose(Change::SetMinCopies {
            shard: rest
                .first()
                .map(|s| number(s).map(ShardId::new))
                .transpose()?,
            min_copies: number(copies)? as usize,
        }),
        ["replicas", replicas] => world.propose(Change::SetReplicas {
            replicas: number(replicas)? as usize,
        }),
        ["probes", "fail"] => world.are_probes_blocked = true,
        ["ignore", n] => world.behavior(node(n)?, PushBehavior::Ignores),
        ["refuse", n] => world.behavior(node(n)?, PushBehavior::Refuses("test refusal".into())),
        ["ack-only", n] => world.behavior(node(n)?, PushBehavior::AcksOnly),
        ["behave", n] => world.behavior(node(n)?, PushBehavior::Good),
        ["copying", n, how @ ("on" | "off" | "stuck")] => {
            world.copying(node(n)?, *how != "off", *how == "stuck")
        }
        ["hang", n, on @ ("on" | "off")] => world.hang_disk(node(n)?, *on == "on"),
        ["overload", n, on @ ("on" | "off")] => world.overload(node(n)?, *on == "on"),
        ["throttle", n, on @ ("on" | "off")] => world.throttle(node(n)?, *on == "on"),
        ["bulk", n, on @ ("on" | "off")] => world.bulk_traffic(node(n)?, *on == "on"),
        ["handover", n, on @ ("on" | "off")] => world.hand_over(node(n)?, *on == "on"),
        ["lag", n, records] => world.lag(node(n)?, number(records)?),
        ["slow", "log", n, ms] => world.slow_log(node(n)?, number(ms)?),
        ["slow", "link", n, ms] => world.slow_link(node(n)?, number(ms)?),
        ["writes", per_second] => world.write_rate(number(per_second)?),
        ["leader"] => world.new_leader(),
        ["wall", seconds] => {
            let seconds: i64 = seconds
                .parse()
                .map_err(|_| "expected a number of seconds")?;
            world.shift_wall(seconds * 1_000);
        }
        [verb @ ("pause" | "resume"), rest @ ..] => world.propose(Change::SwitchController {
            name: rest.first().unwrap_or(&"membership").to_string(),
            paused: *verb == "pause",
        }),
        [verb @ ("drain" | "decommission" | "undrain"), n] => world.propose(Change::WishNode {
            node: node(n)?,
            wish: Some(match *verb {
                "drain" => DesiredNodeState::Drain,
                "decommission" => DesiredNodeState::Decommission,
                _ => DesiredNodeState::Return,
            }),
        }),
        ["forget", n] => world.propose(Change::ForgetNode { node: node(n)? }),
        ["move", s, from, to] => world.propose(Change::MoveMember {
            shard: ShardId::new(number(s)?),
            from: node(from)?,
            to: Some(node(to)?),
        }),
        ["order", s, order @ ..] => world.propose(Change::OrderChain {
            shard: ShardId::new(number(s)?),
            order: order.iter().map(|n| node(n)).collect::<Result<_, _>>()?,
        }),
        ["want", s, n] => world.propose(Change::WantMember {
            shard: ShardId::new(number(s)?),
            node: node(n)?,
        }),
        ["unwant", s, n] => world.propose(Change::UnwantMember {
            shard: ShardId::new(number(s)?),
            node: node(n)?,
        }),
        ["split", s, key] => world.split(ShardId::new(number(s)?), key),
        ["merge", left, right] => world.propose(Change::MergeShards {
            left: ShardId::new(number(left)?),
            right: ShardId::new(number(right)?),
        }),
        ["withdraw", s] => world.propose(Change::WithdrawMerge {
            shard: ShardId::new(number(s)?),
        }),
        ["cede", s, n] => world.cede(ShardId::new(number(s)?), node(n)?),
        ["recover", s, n] => world.recover(ShardId::new(number(s)?), node(n)?),
        ["level", "newest"] => world.propose(Change::RaiseLevel {
            level: Level::NEWEST,
            is_replicas_unknown: false,
        }),
        ["stalls", n, ms, every] => world.stall_disk(node(n)?, number(ms)?, number(every)? * 1_000),
        ["touch"] => world.touch(),
        _ => return crate::control::script_load::perform(world, words),
    }
    Ok(())
}
