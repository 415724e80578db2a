//! The scenario script language. Lines after `> ` are commands, lines after `#` are comments, and
//! all other lines are output.
//!
//! | command | effect |
//! |---|---|
//! | `nodes 1,2,3` | starts nodes on empty disks |
//! | `chain 1,2,3` | creates a serving chain and lets it settle |
//! | `config 1,2 [to 1,3\|nobody]` | creates the next config, and offers it to all or some nodes |
//! | `offer 2`, `again 2 EPOCH` | offers the newest config, or that of an earlier epoch |
//! | `older 2 EPOCH`, `creating 2`, `conflict 2` | offers a forged config: older, the first, or conflicting |
//! | `recover 2` | recovers the chain from one member's data (M3) |
//! | `recover 2 lossy` | the same with a version target (V3), on a node that may lack writes; the oracle continues from its rows |
//! | `unsplit [to 1,3\|nobody]` | undoes a shard's latest split, as a forced thaw does (P9) |
//! | `min-copies 2 [here] [to …]` | sets the floor of all chains, or of this one (F1); the script follows F4 |
//! | `learn 3 [off]` | starts or stops following as a learner |
//! | `delete 3 EPOCH` | allows a node to delete its replica (M5) |
//! | `clock 1 PPM` | sets a clock's drift; use before `nodes` |
//! | `sessions 2 4` | limits each shard's sessions and slots |
//! | `at 1 put k v [@session/slot/no]` | submits a request: `put del incr append cas open close` |
//! | `at 1 open by=alice` | submits any request as a user instead of anonymously (E2) |
//! | `at 1 batch put a v + incr n 1 + …` | submits an atomic batch (see below) |
//! | `at 1 transaction put a v + range c..f + …` | submits a batch that may span shards |
//! | `at 1 turn write a + read a + range c..f + age MS + hold MS` | asks for a turn |
//! | `at 1 use 3,4` | sends the batch of these turns, if granted: it adds `+` to each written key |
//! | `at 1 renew 3` | renews that turn, if granted |
//! | `at 1 stamp a` | asks for the stamp of a key (Q9) |
//! | `at 1 use 3 put b` | puts a key of any shard on the condition of that stamp, if granted |
//! | `written 5` | requires that the changes of transaction #5 were applied |
//! | `routes 1 keep\|pin\|follow` | keeps a node's routes until it asks for one; for good; not at all |
//! | `rows 1 late\|prompt` | reads the rows of transactions at the next `apply`; at once |
//! | `rows 1 held`, `rows 1 now` | reads them only on command; gives that command |
//! | `completed 3`, `settled` | requires an outcome of transaction #3; that no lock or decision remains |
//! | `at 1 raise FLOOR [ELAPSED_MS]` | raises the shard's versions (V1, X2) |
//! | `at 1 load a v VERSION [TTL_MS] + …` | loads rows with their versions (V2) |
//! | `mode open\|standby\|read-only` | changes the mode of the shard's replicas |
//! | `at 1 mirror LIMIT a v VERSION [TTL_MS] + b + …` | replaces and deletes rows of a standby (V4) |
//! | `deliver 1->2 [N\|all]` | delivers messages |
//! | `break 1->2` | breaks a stream and drops its messages |
//! | `persist 1`, `hold 1`, `release 1` | syncs the log; syncs without the completion; delivers it |
//! | `apply 1 [lazy]` | runs the engine, with a flush unless `lazy` |
//! | `apply 1 first BATCHES` | applies and flushes only the oldest batches |
//! | `engine 1 MS` | lets the engine run only once in that time; 0 ends the fault |
//! | `crash 1 [keep [WRITES]]` | cuts the power, and optionally keeps unsynced writes |
//! | `crash 1 torn SEED` | cuts the power during a write; SEED selects the surviving sectors |
//! | `kill 1`, `restart 1 [damaged]` | kills the process; starts it, optionally with a corrupt log |
//! | `give-up-suffix` | makes restarted replicas give up the records that they would adopt (L6) |
//! | `empty 1`, `rollback 1 SEQ`, `trim 1 SEQ` | replaces the disk; rolls it back; trims the log |
//! | `destroy 1` | cuts the power and replaces the disk, even if it has the last copy |
//! | `stateless 1` | deletes a stopped node's engine, and keeps its log |
//! | `backup 1`, `restore 1`, `swap 1-2` | copies the disk; restores that copy; swaps two disks |
//! | `fail 1 sync\|write\|read` | fails the next such call; the process exits, except on a read |
//! | `hang 1` | hangs the disk until `release 1` |
//! | `lie 1 lost\|misplaced` | acknowledges the next write, but loses or misplaces it |
//! | `flip 1 SEED`, `wipe 1 SEED` | flips a written bit; zeroes a written sector |
//! | `pause 1`, `resume 1` | stops a process (SIGSTOP); continues it |
//! | `full 1 [tight\|spent]`, `room 1` | fills the disk, optionally with little or no reserve (D1); frees it |
//! | `settings 1 LEASE_MS ROUND_MS` | changes the lease settings |
//! | `partition 1-2`, `oneway 1->2`, `heal 1-2` | partitions or heals the network |
//! | `tick MS` | advances time and fires timers |
//! | `stabilize`, `run MS` | delivers, syncs and applies until idle; `run` also advances time |
//! | `admit 2 k`, `answer 2`, `read 2 k` | begins a read; finishes it; does both |
//! | `admit 2 a..f [ROWS] [reverse]`, `read 2 a..f …` | the same for a page of a scan |
//! | `await 2 k`, `continue 2` | runs a read that may wait for a commit or a lock; tries it again |
//! | `stale 2 k` | runs a stale read |
//! | `watch 2 SEQ [KEY]` | prints the changes that a watch of the shard or of a key gets after SEQ |
//! | `status` | prints a status table |
//! | `shards d,k` | as the first command, splits the key space into shards 1, 2 and 3 |
//! | `split k [to 1,3\|nobody]` | splits a shard at a key (P1); the child gets the next shard number |
//! | `s2 merge [to 1,3\|nobody]` | plans the merge of a shard into its left neighbor (J1) |
//! | `s2 merged [to …]`, `s2 cancel [to …]` | retires the shard (J8); cancels the plan (J7) |
//! | `s2 thaw [to …]` | lists both shards above all merged configs, as restored masters do (J7) |
//! | `s2 config 1,2` | runs a command on another shard; requests and reads are routed by key |
//!
//! A batch also takes `if a VERSION|absent|present`, `live a v MS` (a put with a TTL), `ttl a MS`,
//! `keep a v` (a put that keeps the TTL), `append a v` and `read a`. Changes after `else` are
//! applied if a condition fails. In a transaction, `range c..f` requires that the range has only
//! keys that an `if` names, and `no-wait` fails it at a stuck lock. `growing` and `freeing` let it
//! use the reserve of a full disk or quota.

mod merges;
pub(super) mod request_syntax;
pub(super) mod transcript;

use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::ChainPhase;
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::op::Command;
use catena_proto::standby::ClusterMode;
use catena_wal::Fault;

use self::request_syntax::{parse_range, parse_request};
use super::checks::oracle::Violation;
use super::cluster::owners::split_caller;
use super::cluster::reads::{ReadResponse, StaleReadResponse};
use super::cluster::shards::FIRST;
use super::cluster::world::{SETTINGS, Space, World};
use super::disk::log_device::Corruption;
use crate::replica::{Input, Mutant, ReplicaSettings};

/// Offset of a misplaced write, in bytes: a few sectors, within the same segment.
const MISPLACED_BY: i64 = 1024;

/// The result of running a script.
#[derive(Clone, Debug)]
pub struct ScriptResult {
    /// The script's comments and commands, with their output.
    pub transcript: String,
    /// The first violated rule, if any.
    pub violation: Option<Violation>,
}

/// The error for a script line that is not a valid command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "line {line}: `{text}` is not a scenario command; chainnode/src/sim/script/mod.rs lists the commands"
)]
pub struct ScriptError {
    line: usize,
    text: String,
}

/// Runs a script. Any output lines in `text` are ignored and regenerated.
///
/// # Errors
/// [`ScriptError`] for an invalid command.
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

/// Runs one command, given without its `> ` prefix.
///
/// # Errors
/// [`ScriptError`] for an invalid command.
pub fn execute(world: &mut World, command: &str) -> Result<(), ScriptError> {
    let played = address(world, command).and_then(|(shard, words)| {
        world.within(shard, |world| {
            network(world, &words)
                .or_else(|| processes(world, &words))
                .or_else(|| disks(world, &words))
                .or_else(|| configs(world, &words))
                .or_else(|| clients(world, &words))
                .or_else(|| world.play_session_limits(&words))
                .or_else(|| world.play_transactions(&words))
                .or_else(|| world.play_turns(&words))
                .or_else(|| world.play_stamps(&words))
                .or_else(|| world.play_merges(&words))
                .or_else(|| world.play_floors(&words))
        })
    });
    world.collect_violations();
    played.ok_or_else(|| ScriptError {
        line: 1,
        text: command.to_owned(),
    })
}

/// Returns the shard that a command addresses, and the command's words. Client commands are routed
/// by key. Returns `None` if the shard does not exist.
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
        [
            "at",
            n,
            "put" | "del" | "incr" | "append" | "cas" | "load",
            key,
            ..,
        ]
        | ["at", n, "batch" | "turn", _, key, ..]
        | ["admit" | "read" | "stale" | "await", n, key, ..] => {
            world.shard_at(number(n).unwrap_or(0), key.as_bytes())
        }
        ["at", n, "transaction", ..] => match parse_request(split_caller(&words[2..]).0) {
            Some((_, Command::Transaction(transaction))) => {
                world.shard_at(number(n).unwrap_or(0), &transaction.home_key())
            }
            _ => FIRST,
        },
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
                world.log("  does not stabilize");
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
                // A running process cannot be started.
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
        ["mode", name] => {
            let mode = match *name {
                "open" => ClusterMode::Open,
                "standby" => ClusterMode::Standby,
                "read-only" => ClusterMode::ReadOnly,
                _ => return None,
            };
            world.oracle.set_mode(mode);
            for n in Vec::from_iter(world.nodes.keys().copied()) {
                world.step(n, Input::Settings(ReplicaSettings { mode, ..SETTINGS }));
            }
        }
        ["settings", n, lease_ms, round_ms] => {
            let settings = ReplicaSettings {
                lease_ms: lease_ms.parse().ok()?,
                round_ms: round_ms.parse().ok()?,
                mode: world.oracle.mode,
                ..SETTINGS
            };
            let n = number(n)?;
            world.each(|world| world.step(n, Input::Settings(settings)));
        }
        ["full", n] => world.fill(number(n)?, Space::Full),
        ["full", n, "tight"] => world.fill(number(n)?, Space::Tight),
        ["full", n, "spent"] => world.fill(number(n)?, Space::Spent),
        ["room", n] => world.fill(number(n)?, Space::Free),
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
        ["apply", n, "first", batches] => {
            world.apply_some(number(n)?, batches.parse().ok()?, true);
        }
        ["engine", n, ms] => world.slow_engine(number(n)?, Duration::from_millis(number(ms)?)),
        ["give-up-suffix"] => {
            for n in Vec::from_iter(world.nodes.keys().copied()) {
                world.each(|world| world.step(n, Input::GiveUpSuffix));
            }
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
        ["stateless", n] => {
            let n = number(n).filter(|n| !world.is_up(*n))?;
            world.each(|world| world.node(n).disk.lose_state());
        }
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

/// Parses the end of a command that creates a config: the nodes to which it is offered.
pub(super) fn recipients(world: &World, words: &[&str]) -> Option<Vec<u64>> {
    match words {
        [] => Some(world.nodes.keys().copied().collect()),
        ["to", "nobody"] => Some(Vec::new()),
        ["to", nodes] => list(nodes),
        _ => None,
    }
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
        ["config", members, to @ ..] => {
            let to = recipients(world, to)?;
            world.configure(&list(members)?, ChainPhase::Serving, &to);
        }
        ["split", key, to @ ..] => world.split_at(key.as_bytes(), &recipients(world, to)?)?,
        ["recover", n] => world.recover(number(n)?)?,
        ["recover", n, "lossy"] => world.recover_with_loss(number(n)?)?,
        ["unsplit", to @ ..] => world.unsplit(&recipients(world, to)?)?,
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
        ["learn", n] => world.learn(number(n)?),
        _ => return world.play_deletion(words),
    }
    Some(())
}

fn clients(world: &mut World, words: &[&str]) -> Option<()> {
    match words {
        ["at", n, request @ ..] => {
            let (request, caller) = split_caller(request);
            let (id, command) = parse_request(request)?;
            // Print the request number before its effects.
            world.log(&format!("  #{}", world.next_request()));
            world.submit_as(caller, number(n)?, id, command);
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
        ["await", n, key] => {
            let response = world.await_read(number(n)?, key.as_bytes());
            show_read(world, response);
        }
        ["continue", n] => {
            let response = world.continue_read(number(n)?);
            show_read(world, response);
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
        ["watch", n, after, key @ ..] if key.len() <= 1 => {
            world.show_watch(number(n)?, Seq::new(number(after)?), key.first().copied());
        }
        ["status"] => status(world),
        _ => return None,
    }
    Some(())
}

/// Admits a read of `k`, or a scan of `a..f [ROWS] [reverse]`.
fn admit(world: &mut World, n: u64, what: &[&str]) -> Option<Result<(), String>> {
    let (key, rest) = what.split_first()?;
    let Some(range) = parse_range(key) else {
        return rest.is_empty().then(|| world.admit(n, key.as_bytes()));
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
    let response = world.finish_read(n);
    show_read(world, response);
}

fn show_read(world: &mut World, response: Result<ReadResponse, String>) {
    let line = match response {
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
            let state = if node.is_up { "no replica" } else { "down" };
            lines.push(format!("  {n:<4}  {state}"));
            continue;
        };
        let s = replica.status(world.now);
        let why = if s.why.is_empty() {
            String::new()
        } else {
            format!("  ({})", s.why)
        };
        let withheld = if replica.withholds_records() {
            format!("  withholds after {}", replica.disclosed())
        } else {
            String::new()
        };
        let yes = |b: bool| if b { "yes" } else { "no" };
        lines.push(format!(
            "  {n:<4}  {:<6}  {:<4}  {:<4}  {:<7}  {:<6}  {:<7}  {}{withheld}{why}",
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
