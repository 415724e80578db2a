//! A scenario's language: commands after `> `, prose after `#`, the rest is output.
//!
//! | command | what it does |
//! |---|---|
//! | `nodes 1,2,3` | starts nodes on empty disks |
//! | `chain 1,2,3` | makes a chain that serves, everything quiet |
//! | `config 1,2 [to 1,3\|nobody]` | the next config, offered to all or some |
//! | `offer 2`, `again 2 EPOCH` | the newest config again; one that was made before |
//! | `older 2 EPOCH`, `creating 2`, `conflict 2` | configs that nobody made: an older one; the first one; another one of the same epoch |
//! | `recover 2` | an operator makes one member's data count (M3) |
//! | `learn 3 [off]`, `delete 3 EPOCH` | asks a node to follow, or no longer; allows it to delete its replica (M5) |
//! | `clock 1 PPM`, `sessions 2 4` | how fast a clock runs, before `nodes`; the sessions and slots that a shard may hold |
//! | `at 1 put k v [@session/slot/no]` | a request: `put del incr append cas open` |
//! | `at 1 batch put a v + incr n 1 + …` | several changes at once; also `if a VERSION\|absent\|present`, `live a v MS`, `ttl a MS`, `append a v`, `read a`; what follows `else` is done if a condition fails |
//! | `deliver 1->2 [N\|all]`, `break 1->2` | messages arrive; a stream breaks and loses them |
//! | `persist 1`, `hold 1`, `release 1`, `apply 1 [lazy]` | a sync; its two halves; the engine, with or without a flush |
//! | `crash 1 [keep [WRITES]]`, `restart 1 [damaged]`, `empty 1`, `rollback 1 SEQ`, `trim 1 SEQ` | processes and disks |
//! | `crash 1 torn NUMBER`, `kill 1` | power is lost while the log is written, and NUMBER says which sectors made it; only the process dies |
//! | `backup 1`, `restore 1`, `swap 1-2` | its whole disk is copied; it comes back with that copy; two nodes come back with each other's disks |
//! | `fail 1 sync\|write\|read` | the next one fails: the process ends (a read: the follower asks again) |
//! | `hang 1` | the disk does not answer, until `release 1` |
//! | `inject_silent_fault 1 lost\|misplaced` | the next write is acknowledged, and is nowhere or elsewhere |
//! | `flip 1 NUMBER`, `wipe 1 NUMBER` | a bit, or a sector, of what was written changes |
//! | `pause 1`, `resume 1` | a process stops where it is (SIGSTOP), and goes on |
//! | `full 1`, `room 1`, `settings 1 LEASE_MS ROUND_MS` | the disk's room; the lease's settings |
//! | `partition 1-2`, `heal 1-2`, `oneway 1->2` | the network |
//! | `tick MS`, `run MS`, `stabilize` | time; time and everything else; everything else |
//! | `admit 2 k`, `finish_read 2`, `read 2 k` | the halves of a read; both |
//! | `admit 2 a..f [ROWS] [reverse]`, `read 2 a..f …` | the same for a page of a scan |
//! | `stale 2 k` | a read without a lease |
//! | `watch 2 SEQ` | what somebody is told who has seen everything up to SEQ |
//! | `status` | a table |
//! | `shards d,k` | at the beginning: the key space is split at these keys, into shards 1, 2 and 3 |
//! | `s2 config 1,2` | a command for another shard than the first; requests and reads find theirs by the key |

use bytes::Bytes;
use catena_proto::config::{ChainPhase, KeyRange};
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_wal::Fault;

use super::log_device::Corruption;
use super::oracle::Violation;
use super::reads::{ReadResponse, StaleReadResponse};
use super::request_syntax::parse_request;
use super::shards::FIRST;
use super::world::{SETTINGS, World};
use crate::replica::{Input, Mutant, ReplicaSettings};

/// How far from its place a misplaced write lands: a few sectors on, still in the segment.
const MISPLACED_BY: i64 = 1024;

/// A scenario after it was played.
#[derive(Clone, Debug)]
pub struct ScriptResult {
    /// Prose, commands and outputs.
    pub transcript: String,
    /// The first broken rule.
    pub violation: Option<Violation>,
}

/// A line of a script that is no command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: `{text}` is no command of a scenario; `chainnode::stage::script` lists them")]
pub struct ScriptError {
    line: usize,
    text: String,
}

/// Plays a script; outputs that the text may hold already are made anew.
///
/// # Errors
/// A line that is no command.
pub fn play(text: &str, mutant: Option<Mutant>) -> Result<ScriptResult, ScriptError> {
    let mut world = World::with_mutant(mutant);
    let mut transcript = String::new();
    for (at, line) in text.lines().enumerate() {
        if line.starts_with('#') || line.is_empty() {
            transcript.push_str(line);
            transcript.push('\n');
            continue;
        }
        let Some(command) = line.strip_prefix("> ") else {
            continue;
        };
        transcript.push_str(line);
        transcript.push('\n');
        execute(&mut world, command).map_err(|error| ScriptError {
            line: at + 1,
            ..error
        })?;
        transcript.push_str(&world.take_transcript());
    }
    Ok(ScriptResult {
        transcript,
        violation: world.oracle.violation().cloned(),
    })
}

pub(super) fn number(word: &str) -> Option<u64> {
    word.parse().ok()
}

fn list(word: &str) -> Option<Vec<u64>> {
    word.split(',').map(number).collect()
}

fn pair(word: &str) -> Option<(u64, u64)> {
    let (a, b) = word.split_once("->").or(word.split_once('-'))?;
    Some((number(a)?, number(b)?))
}

/// Plays one command, without the `> ` before it.
///
/// # Errors
/// Text that is no command.
pub fn execute(world: &mut World, command: &str) -> Result<(), ScriptError> {
    let played = address(world, command).and_then(|(shard, words)| {
        world.within(shard, |world| {
            network(world, &words)
                .or_else(|| processes(world, &words))
                .or_else(|| disks(world, &words))
                .or_else(|| configs(world, &words))
                .or_else(|| clients(world, &words))
                .or_else(|| world.play_session_limits(&words))
        })
    });
    world.collect_violations();
    played.ok_or_else(|| ScriptError {
        line: 1,
        text: command.to_owned(),
    })
}

/// The shard that a command is for, and the command itself: a client's finds its shard by the key. `None` if there is
/// no such shard.
#[must_use]
pub fn address<'a>(world: &World, command: &'a str) -> Option<(ShardId, Vec<&'a str>)> {
    let mut words: Vec<&str> = command.split_whitespace().collect();
    let named = words
        .first()
        .and_then(|word| number(word.strip_prefix('s')?));
    if let Some(shard) = named {
        words.remove(0);
        let shard = ShardId::new(shard);
        return world.shards().contains(&shard).then_some((shard, words));
    }
    let shard = match words[..] {
        ["at", _, "put" | "del" | "incr" | "append" | "cas", key, ..]
        | ["at", _, "batch", _, key, ..]
        | ["admit" | "read" | "stale", _, key, ..] => world.shard_of(key.as_bytes()),
        ["answer", n] => {
            let reading = world.shards_with_pending_read(number(n).unwrap_or(0));
            reading.first().copied().unwrap_or(FIRST)
        }
        _ => FIRST,
    };
    Some((shard, words))
}

fn network(world: &mut World, words: &[&str]) -> Option<()> {
    match words {
        ["deliver", link, rest @ ..] => {
            let (from, to) = pair(link)?;
            let times = match rest {
                [] => 1,
                ["all"] => usize::MAX,
                [n] => n.parse().ok()?,
                _ => return None,
            };
            for _ in 0..times {
                if !world.deliver(from, to) {
                    break;
                }
            }
        }
        ["break", link] => {
            let (from, to) = pair(link)?;
            world.break_link(from, to);
        }
        ["partition", link] => {
            let (a, b) = pair(link)?;
            world.partition(a, b, true, true);
        }
        ["oneway", link] => {
            let (a, b) = pair(link)?;
            world.partition(a, b, true, false);
        }
        ["heal", link] => {
            let (a, b) = pair(link)?;
            world.partition(a, b, false, true);
        }
        ["tick", ms] => world.tick(number(ms)?),
        ["run", ms] => world.run(number(ms)?),
        ["stabilize"] => {
            if !world.stabilize() {
                world.log("  does not come to rest");
            }
        }
        _ => return None,
    }
    Some(())
}

fn processes(world: &mut World, words: &[&str]) -> Option<()> {
    match words {
        ["nodes" | "restart", nodes] => {
            for n in list(nodes)? {
                // A process that runs cannot be started.
                if !world.is_up(n) {
                    world.start(n, None);
                }
            }
        }
        ["restart", n, "damaged"] => {
            let n = number(n)?;
            if !world.is_up(n) {
                world.start(n, Some("a frame does not match its checksum".into()));
            }
        }
        ["crash", nodes] => list(nodes)?.into_iter().for_each(|n| world.crash(n, 0)),
        ["crash", nodes, "keep"] => {
            list(nodes)?
                .into_iter()
                .for_each(|n| world.crash(n, usize::MAX));
        }
        ["crash", n, "torn", by] => world.crash_torn(number(n)?, number(by)?),
        ["crash", n, "keep", writes] => world.crash(number(n)?, writes.parse().ok()?),
        ["shards", keys] => world.split(&keys.split(',').collect::<Vec<_>>()),
        ["clock", n, ppm] => world.set_clock(number(n)?, ppm.parse().ok()?),
        ["pause", n] => world.pause(number(n)?),
        ["resume", n] => world.resume(number(n)?),
        ["settings", n, lease_ms, round_ms] => {
            let settings = ReplicaSettings {
                lease_ms: lease_ms.parse().ok()?,
                round_ms: round_ms.parse().ok()?,
                ..SETTINGS
            };
            let n = number(n)?;
            world.each(|world| world.step(n, Input::Settings(settings)));
        }
        ["full", n] => world.fill(number(n)?, true),
        ["room", n] => world.fill(number(n)?, false),
        ["empty", n] => world.empty_disk(number(n)?),
        ["persist", n] => {
            world.persist(number(n)?);
        }
        ["hold", n] => world.hold(number(n)?),
        ["release", n] => world.release(number(n)?),
        ["apply", n] => {
            world.apply(number(n)?, true);
        }
        ["apply", n, "lazy"] => {
            world.apply(number(n)?, false);
        }
        ["rollback", n, to] => world.roll_back(number(n)?, Seq::new(number(to)?)),
        ["trim", n, to] => world.trim(number(n)?, Seq::new(number(to)?)),
        _ => return None,
    }
    Some(())
}

fn disks(world: &mut World, words: &[&str]) -> Option<()> {
    match words {
        ["kill", n] => world.kill(number(n)?),
        ["backup", n] => world.back_up(number(n)?),
        ["restore", n] => world.restore(number(n)?),
        ["swap", nodes] => {
            let (a, b) = pair(nodes)?;
            world.swap_disks(a, b);
        }
        ["hang", n] => world.hang(number(n)?),
        ["fail", n, what] => {
            let fault = match *what {
                "sync" => Fault::Sync,
                "write" => Fault::Write,
                "read" => Fault::Read,
                _ => return None,
            };
            world.fail(number(n)?, fault);
        }
        ["lie", n, "lost"] => world.inject_silent_fault(number(n)?, Fault::LostWrite),
        ["lie", n, "misplaced"] => {
            world.inject_silent_fault(number(n)?, Fault::Misplace(MISPLACED_BY))
        }
        ["flip", n, by] => world.corrupt(number(n)?, Corruption::Flip, number(by)?),
        ["wipe", n, by] => world.corrupt(number(n)?, Corruption::Wipe, number(by)?),
        _ => return None,
    }
    Some(())
}

fn configs(world: &mut World, words: &[&str]) -> Option<()> {
    match words {
        ["chain", members] => {
            let members = list(members)?;
            world.configure(&members, ChainPhase::Creating, &members);
            world.stabilize();
            world.configure(&members, ChainPhase::Serving, &members);
            world.run(250);
            world.take_transcript();
        }
        ["config", members] => {
            let all: Vec<u64> = world.nodes.keys().copied().collect();
            world.configure(&list(members)?, ChainPhase::Serving, &all);
        }
        ["config", members, "to", to] => {
            let to = if *to == "nobody" {
                Vec::new()
            } else {
                list(to)?
            };
            world.configure(&list(members)?, ChainPhase::Serving, &to);
        }
        ["recover", n] => world.recover(number(n)?)?,
        ["offer", to] => world.offer(&list(to)?),
        ["older", n, epoch] => {
            let chain = world.chain()?.clone();
            let epoch = Epoch::new(number(epoch)?);
            let mut members = chain.members.clone();
            members
                .iter_mut()
                .for_each(|m| m.joined_epoch = m.joined_epoch.min(epoch));
            let older = catena_proto::config::ChainConfig {
                epoch,
                members,
                ..chain
            };
            world.offer_config(number(n)?, older);
        }
        ["creating", n] => {
            let chain = world.chain()?.clone();
            let epoch = Epoch::new(1);
            let mut members = chain.members.clone();
            members.iter_mut().for_each(|m| m.joined_epoch = epoch);
            let phase = ChainPhase::Creating;
            let older = catena_proto::config::ChainConfig {
                epoch,
                members,
                phase,
                ..chain
            };
            world.offer_config(number(n)?, older);
        }
        ["conflict", n] => {
            world.forks_expected = true;
            let mut chain = world.chain()?.clone();
            chain.members.pop();
            world.offer_config(number(n)?, chain);
        }
        ["again", n, epoch] => {
            let chain = world.config_at(Epoch::new(number(epoch)?))?.clone();
            world.offer_config(number(n)?, chain);
        }
        ["learn", n, "off"] => world.step(number(n)?, Input::Learn(false)),
        ["learn", n] => world.step(number(n)?, Input::Learn(true)),
        _ => return world.play_deletion(words),
    }
    Some(())
}

fn clients(world: &mut World, words: &[&str]) -> Option<()> {
    match words {
        ["at", n, request @ ..] => {
            let (id, command) = parse_request(request)?;
            // The number is said before what it leads to.
            world.log(&format!("  #{}", world.next_request()));
            world.submit(number(n)?, id, command);
        }
        ["admit", n, what @ ..] => {
            if let Err(why) = admit(world, number(n)?, what)? {
                world.log(&format!("  {why}"));
            }
        }
        ["answer", n] => finish_read(world, number(n)?),
        ["read", n, what @ ..] => {
            let n = number(n)?;
            match admit(world, n, what)? {
                Ok(()) => finish_read(world, n),
                Err(why) => world.log(&format!("  {why}")),
            }
        }
        ["stale", n, key] => {
            let line = match world.read_stale(number(n)?, key.as_bytes()) {
                Ok(StaleReadResponse { row, seq, lag }) => {
                    let age = lag.map_or("of unknown age".to_owned(), |lag| {
                        format!("at most {} ms old", lag.as_millis())
                    });
                    format!("{}, at seq {seq}, {age}", format_value(row.as_ref()))
                }
                Err(why) => why,
            };
            world.log(&format!("  {line}"));
        }
        ["watch", n, after] => world.show_watch(number(n)?, Seq::new(number(after)?)),
        ["status"] => status(world),
        _ => return None,
    }
    Some(())
}

/// The first half of a read: `k`, or `a..f [ROWS] [reverse]`.
fn admit(world: &mut World, n: u64, what: &[&str]) -> Option<Result<(), String>> {
    let (key, rest) = what.split_first()?;
    let Some((start, end)) = key.split_once("..") else {
        return rest.is_empty().then(|| world.admit(n, key.as_bytes()));
    };
    let bytes = |word: &str| Bytes::copy_from_slice(word.as_bytes());
    let end = Some(bytes(end)).filter(|end| !end.is_empty());
    let range = KeyRange {
        start: bytes(start),
        end,
    };
    let (rows, reverse) = match rest {
        [] => (usize::MAX, false),
        ["reverse"] => (usize::MAX, true),
        [rows] => (rows.parse().ok()?, false),
        [rows, "reverse"] => (rows.parse().ok()?, true),
        _ => return None,
    };
    Some(world.admit_page(n, range, rows, reverse))
}

fn format_value(row: Option<&(Bytes, Seq)>) -> String {
    row.map_or("absent".to_owned(), |(value, version)| {
        format!("{} (version {version})", String::from_utf8_lossy(value))
    })
}

fn finish_read(world: &mut World, n: u64) {
    let line = match world.finish_read(n) {
        Ok(ReadResponse::Row { row, .. }) => format_value(row.as_ref()),
        Ok(ReadResponse::Page { rows, .. }) if rows.is_empty() => "no rows".to_owned(),
        Ok(ReadResponse::Page { rows, .. }) => {
            let rows = rows.into_iter().map(|(key, row)| {
                let row = format_value(Some(&(row.value, row.version)));
                format!("{}: {row}", String::from_utf8_lossy(&key))
            });
            rows.collect::<Vec<_>>().join(", ")
        }
        Err(why) => why,
    };
    world.log(&format!("  {line}"));
}

fn status(world: &mut World) {
    let mut lines = vec!["  node  role    sync  last  durable  commit  applied  reads".to_owned()];
    for (n, node) in &world.nodes {
        let Some(replica) = &node.replica else {
            lines.push(format!("  {n:<4}  down"));
            continue;
        };
        let s = replica.status(world.now);
        let why = if s.why.is_empty() {
            String::new()
        } else {
            format!("  ({})", s.why)
        };
        let yes = |b: bool| if b { "yes" } else { "no" };
        lines.push(format!(
            "  {n:<4}  {:<6}  {:<4}  {:<4}  {:<7}  {:<6}  {:<7}  {}{why}",
            s.standing.as_str(),
            yes(s.in_sync),
            s.last,
            s.durable,
            s.commit,
            s.applied,
            yes(s.serving_reads),
        ));
    }
    lines.iter().for_each(|line| world.log(line));
}
