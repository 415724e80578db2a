//! The end of a run: everything is healed, and then the chain must be whole, equal, and serve.
//!
//! It is one command of a script, `end`, so that what shows only here can be replayed and shrunk as well.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_chainnode::sim::Node;
use catena_proto::config::{ChainPhase, Member};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::report::Standing;

use super::cluster::Cluster;
use super::config_source;
use super::faults;
use super::master_faults;
use super::masters::Masters;
use crate::check::operation::Outcome as Seen;

/// Time that a healed chain has to be in sync on all members: debts of a restart (`L_max`), then catching up.
const IN_SYNC_WITHIN_MS: u64 = 5_000;
/// Time that masters have to make the chain whole again: the damping of a flapping node, and copying.
const WHOLE_WITHIN_MS: u64 = 300_000;
const WHOLE_LOOK_MS: u64 = 1_000;
/// Time that removed replicas have to delete their data once every chain is whole.
const DELETED_WITHIN_MS: u64 = 10_000;
/// The usual settings.
const LEASE_MS: u64 = 500;
const ROUND_MS: u64 = 100;
/// Time that a new client has for its first write on a chain that is in sync: it finds its way, and opens a session.
const WRITE_WITHIN_MS: u64 = 1_000;

/// Time that nodes have to find the masters, and to tell them what they hold.
const TOLD_WITHIN_MS: u64 = 10_000;

const LIVENESS: &str = "liveness after healing";
/// By itself, so that nobody takes a script that never had a chain for a shorter one that shows the same.
const NOBODY_LEFT: &str = "a member with data is left after healing";

/// A rule is broken, and the oracle knows it: nothing after that proves anything.
struct Broken;

type Held = Result<(), Broken>;

/// What a look at one shard found: the broken rule, and what was seen.
type Look = Result<(), (&'static str, String)>;

/// Heals everything, and checks what must hold then. A part of a script that never made a cluster proves nothing.
pub(super) fn end(cluster: &mut Cluster) {
    let begun = match &cluster.masters {
        Some(masters) => masters.can_do_with(cluster.nodes.len()),
        None => cluster.config_count() > 0 && !cluster.nodes.is_empty(),
    };
    if begun {
        // What is broken has been told to the oracle.
        let _ = heal(cluster).and_then(|()| check(cluster));
    }
}

/// Shards that have a chain.
fn shards(cluster: &Cluster) -> Vec<ShardId> {
    let mut shards = cluster.shards();
    shards.retain(|shard| cluster.chain_of(*shard).is_some());
    shards
}

fn play(cluster: &mut Cluster, line: &str) -> Held {
    let played = cluster.execute(line);
    debug_assert!(played.is_ok(), "{played:?}");
    still_holds(cluster)
}

fn still_holds(cluster: &Cluster) -> Held {
    match cluster.oracle.violation().is_some() || cluster.foul().is_some() {
        true => Err(Broken),
        false => Ok(()),
    }
}

fn broken(cluster: &mut Cluster, rule: &'static str, what: String) -> Held {
    cluster.oracle.report_violation(rule, what);
    Err(Broken)
}

/// Wires, processes, disks: all faults end.
fn heal(cluster: &mut Cluster) -> Held {
    for (a, b) in faults::cuts(cluster) {
        play(cluster, &format!("heal {a}-{b}"))?;
    }
    let nodes: Vec<u64> = cluster.nodes.keys().copied().collect();
    for n in nodes {
        if cluster.is_up(n) {
            play(cluster, &format!("resume {n}"))?;
            play(cluster, &format!("room {n}"))?;
            play(cluster, &format!("settings {n} {LEASE_MS} {ROUND_MS}"))?;
        }
        if cluster.is_held(n) {
            play(cluster, &format!("release {n}"))?;
        }
        if !cluster.is_up(n) {
            play(cluster, &format!("restart {n}"))?;
            play(cluster, &format!("room {n}"))?;
        }
        if cluster.is_held(n) {
            play(cluster, &format!("release {n}"))?;
        }
    }
    if cluster.masters.is_some() {
        return heal_by_masters(cluster);
    }
    for shard in shards(cluster) {
        for command in cluster.at(shard, config_source::heal) {
            play(cluster, &command)?;
        }
    }
    play(cluster, &format!("run {IN_SYNC_WITHIN_MS}"))
}

/// The masters bring everything back without anybody's help: the wanted length, all in sync, every config in force.
fn heal_by_masters(cluster: &mut Cluster) -> Held {
    for command in master_faults::heal(cluster) {
        play(cluster, &command)?;
    }
    thaw(cluster)?;
    for command in master_faults::wishes_end(cluster) {
        play(cluster, &command)?;
    }
    let mut lacks = None;
    for _ in 0..WHOLE_WITHIN_MS / WHOLE_LOOK_MS {
        for shard in shards(cluster) {
            if let Some(command) = cluster.at(shard, recovery) {
                play(cluster, &command)?;
            }
        }
        play(cluster, &format!("run {WHOLE_LOOK_MS}"))?;
        lacks = cluster.lacks();
        let places_rest = cluster.masters.as_ref().is_some_and(Masters::places_rest);
        if lacks.is_none() && !places_rest {
            // Whole, and it could always be more even: what is looked at now stays where it is.
            play(cluster, "op rest")?;
        } else if lacks.is_none() {
            // What follows from the last change: leases, learners that go.
            play(cluster, &format!("run {IN_SYNC_WITHIN_MS}"))?;
            return wait_for_deletions(cluster);
        }
    }
    let story = cluster.masters.as_ref().map(|m| m.story());
    let what = format!(
        "{}\n{}{}",
        lacks.unwrap_or_default(),
        story.unwrap_or_default(),
        all_statuses(cluster)
    );
    broken(cluster, "the masters restore the wanted length", what)
}

/// M5: once every chain is whole, the removed replicas are deleted.
fn wait_for_deletions(cluster: &mut Cluster) -> Held {
    let shards = shards(cluster);
    for _ in 0..DELETED_WITHIN_MS / WHOLE_LOOK_MS {
        if shards
            .iter()
            .all(|shard| cluster.at(*shard, are_deleted).is_ok())
        {
            return Ok(());
        }
        play(cluster, &format!("run {WHOLE_LOOK_MS}"))?;
    }
    let mut shards = shards.into_iter();
    shards.try_for_each(|shard| look(cluster, shard, are_deleted))
}

/// No node outside the chain has rows, sessions or log records, unless the masters spare it.
fn are_deleted(cluster: &Cluster) -> Look {
    let commit = config_source::head(cluster).and_then(|n| replica_status(cluster, n));
    let commit = commit.map_or(Seq::ZERO, |status| status.commit);
    for (n, node) in &cluster.nodes {
        let Some(status) = replica_status(cluster, *n) else {
            continue;
        };
        let is_spared = status.fenced.is_some()
            || status.commit > commit
            || cluster
                .masters
                .as_ref()
                .is_some_and(|m| m.awaits(cluster.shard(), *n));
        let state = &node.disk.state;
        let has_data =
            !state.rows.is_empty() || !state.sessions.is_empty() || node.disk.durable() > Seq::ZERO;
        if status.standing == Standing::Outside && has_data && !is_spared {
            let what = format!("node {n} keeps its data\n{}", statuses(cluster));
            return Err(("M5: a removed replica is deleted in the end", what));
        }
    }
    Ok(())
}

/// Restored masters wait for every disk that a chain names. One that was lost never tells: an operator says so, once
/// everybody else has told.
fn thaw(cluster: &mut Cluster) -> Held {
    let waits = |cluster: &Cluster| cluster.masters.as_ref().is_some_and(Masters::is_frozen);
    if waits(cluster) {
        play(cluster, &format!("run {TOLD_WITHIN_MS}"))?;
    }
    if waits(cluster) {
        play(cluster, "op thaw")?;
        play(cluster, &format!("run {WHOLE_LOOK_MS}"))?;
    }
    Ok(())
}

/// Everything is on the disk of a former member, and on no member's: the last other one was lost before anybody could
/// know, while this one was being removed. M3 makes the chain wait; an operator looks for such a disk.
fn recovery(cluster: &Cluster) -> Option<String> {
    let chain = cluster.chain()?;
    if chain.phase == ChainPhase::Creating
        || chain.members.iter().any(|m| cluster.has_all_committed(m))
    {
        return None;
    }
    let committed = cluster.oracle.committed().last().map(|(seq, _)| *seq);
    let whole = cluster.nodes.iter().find(|(n, node)| {
        let stint = node.disk.synced_for().map(|(disk, joined_epoch)| Member {
            node: NodeId::new(**n),
            disk,
            joined_epoch,
        });
        let synced = stint.is_some_and(|member| cluster.has_all_committed(&member));
        synced && committed.is_none_or(|seq| seq <= node.disk.durable())
    });
    whole.map(|(n, _)| cluster.here(&format!("op recover {n}")))
}

/// Every chain serves, everything acknowledged is there, and replicas that are equally far are equal.
fn check(cluster: &mut Cluster) -> Held {
    let shards = shards(cluster);
    for shard in &shards {
        look(cluster, *shard, serves)?;
    }
    for shard in &shards {
        write_anew(cluster, *shard)?;
    }
    while cluster.clients.is_busy() {
        // Each operation ends in its time.
        play(cluster, "run 100")?;
    }
    for shard in &shards {
        read_all(cluster, *shard)?;
        watch_to_the_end(cluster, *shard)?;
    }
    for shard in &shards {
        look(cluster, *shard, are_equal)?;
        look(cluster, *shard, holds_committed)?;
        look(cluster, *shard, is_bounded)?;
    }
    cluster.check_history();
    still_holds(cluster)
}

fn look(cluster: &mut Cluster, shard: ShardId, at: impl FnOnce(&Cluster) -> Look) -> Held {
    match cluster.at(shard, at) {
        Ok(()) => Ok(()),
        Err((rule, what)) => broken(cluster, rule, format!("shard {shard}: {what}")),
    }
}

fn serves(cluster: &Cluster) -> Look {
    let members = config_source::members(cluster);
    let is_synced = |n: &u64| replica_status(cluster, *n).is_some_and(|s| s.synced);
    if !members.iter().any(is_synced) {
        return Err((NOBODY_LEFT, statuses(cluster)));
    }
    for n in members {
        let status = replica_status(cluster, n);
        let serves = status.as_ref().map(|s| s.in_sync && s.serving_reads);
        if serves != Some(true) {
            let what = format!("node {n} does not serve: {status:?}\n{}", statuses(cluster));
            return Err((LIVENESS, what));
        }
    }
    Ok(())
}

/// Somebody who knows nothing yet finds the chain, and writes.
fn write_anew(cluster: &mut Cluster, shard: ShardId) -> Held {
    let start = cluster.at(shard, |world| world.range().start);
    let key = format!("{}_last", String::from_utf8_lossy(&start));
    let now = cluster.now;
    let newcomer = cluster.clients.newcomer(now);
    play(cluster, &format!("client {newcomer} put {key} x"))?;
    play(cluster, &format!("run {WRITE_WITHIN_MS}"))?;
    let seen = cluster.clients.last_outcome(newcomer).cloned();
    if matches!(seen, Some(Seen::Ok(_))) {
        return Ok(());
    }
    let what = format!("a new client's write: {seen:?}");
    look(cluster, shard, |world| {
        Err((LIVENESS, format!("{what}\n{}", statuses(world))))
    })
}

/// What was acknowledged is read back at every member, key by key and in one scan: the history's checker knows what
/// that must be.
fn read_all(cluster: &mut Cluster, shard: ShardId) -> Held {
    let keys = cluster.clients.history.by_key().into_keys();
    let keys = keys.filter(|key| cluster.shard_of(key) == shard);
    let keys = keys.map(|k| String::from_utf8_lossy(k).into_owned());
    let what: Vec<String> = keys.chain(["..".to_owned()]).collect();
    for n in cluster.at(shard, |world| config_source::members(world)) {
        for what in &what {
            let before = cluster.clients.readers.answered;
            let read = cluster.at(shard, |world| world.here(&format!("read {n} {what}")));
            play(cluster, &read)?;
            if cluster.clients.readers.answered == before {
                let what = format!("node {n} refuses to read {what}");
                look(cluster, shard, |world| {
                    Err((LIVENESS, format!("{what}\n{}", statuses(world))))
                })?;
            }
        }
    }
    Ok(())
}

/// Whoever watches gets to the end, at one member or another; or begins anew, if nobody has kept what comes next.
fn watch_to_the_end(cluster: &mut Cluster, shard: ShardId) -> Held {
    let members = cluster.at(shard, |world| config_source::members(world));
    for watcher in cluster.clients.watchers.of(shard) {
        let mut is_there = false;
        for n in members.iter().chain(&members) {
            let ask = format!("watcher {watcher} {n}");
            let ask = cluster.at(shard, |world| world.here(&ask));
            play(cluster, &ask)?;
            play(cluster, "run 100")?;
            let last = |world: &Cluster| world.oracle.committed().last().map(|(seq, _)| *seq);
            let last = cluster.at(shard, last);
            is_there = cluster.clients.watchers.seen(shard, watcher) >= last;
            if is_there {
                break;
            }
        }
        if !is_there {
            let seen = cluster.clients.watchers.seen(shard, watcher);
            let what = format!("watcher {watcher} has seen {seen:?}, and no member goes on");
            look(cluster, shard, |world| {
                Err((LIVENESS, format!("{what}\n{}", statuses(world))))
            })?;
        }
    }
    Ok(())
}

/// Members, and learners that follow, hold the same rows and sessions at the same position.
fn are_equal(cluster: &Cluster) -> Look {
    let members = config_source::members(cluster);
    let Some(head) = members.first().and_then(|n| cluster.nodes.get(n)) else {
        return Ok(());
    };
    let applied = head.disk.state.progress.applied;
    let expected = digest(head);
    for (n, node) in &cluster.nodes {
        let standing = replica_status(cluster, *n).map(|s| s.standing);
        if !matches!(standing, Some(Standing::Member(_) | Standing::Learner)) {
            continue;
        }
        if node.disk.state.progress.applied != applied {
            let what = format!("node {n} is behind seq {applied}\n{}", statuses(cluster));
            return Err((LIVENESS, what));
        }
        let found = digest(node);
        if found != expected {
            let what =
                format!("node {n} and the head differ at seq {applied}: {found}, {expected}");
            return Err(("replicas are equal at equal seq", what));
        }
    }
    Ok(())
}

/// Live keys with value and version, and sessions with their results.
fn digest(node: &Node) -> String {
    let state = &node.disk.state;
    let sessions: Vec<String> = state
        .sessions
        .values()
        .map(|s| {
            let mut slots = s.slots.clone();
            slots.sort_by_key(|slot| slot.slot);
            format!("{} {:?} {slots:?}", s.session, s.used)
        })
        .collect();
    format!("{:?} {sessions:?}", state.rows)
}

/// Every record that was ever committed is in the final state, as the last word on its key says.
fn holds_committed(cluster: &Cluster) -> Look {
    let records = cluster.oracle.committed();
    let effects = records.flat_map(|(_, record)| &record.effects);
    let keys: BTreeSet<&Bytes> = effects.map(|effect| &effect.key).collect();
    let end = Seq::new(u64::MAX);
    let expected = keys
        .into_iter()
        .map(|key| (key, cluster.oracle.value(key, end)));
    let head = config_source::head(cluster).and_then(|head| cluster.nodes.get(&head));
    let Some(rows) = head.map(|node| &node.disk.state.rows) else {
        return Ok(());
    };
    let lost = { expected }.find(|(key, row)| rows.get(*key) != row.as_ref());
    lost.map_or(Ok(()), |(key, row)| {
        let what = format!("{key:?} is {:?}, committed was {row:?}", rows.get(key));
        Err(("what was committed stays", what))
    })
}

/// Nothing is kept that nobody needs any more.
fn is_bounded(cluster: &Cluster) -> Look {
    let keys = cluster.nodes.values().map(|n| n.disk.state.rows.len());
    let keys = keys.max().unwrap_or(0) + 1;
    for n in config_source::members(cluster) {
        let status = replica_status(cluster, n);
        let kept = status.filter(|s| s.pending_bytes > 0 || s.overlay_len > keys);
        if let Some(status) = kept {
            let what = format!("node {n} at rest keeps {status:?}");
            return Err(("memory is bounded", what));
        }
    }
    Ok(())
}

fn replica_status(cluster: &Cluster, n: u64) -> Option<catena_chainnode::replica::Status> {
    let replica = cluster.nodes.get(&n)?.replica.as_ref()?;
    Some(replica.status(cluster.clock(n)))
}

fn statuses(cluster: &Cluster) -> String {
    let mut text = String::new();
    for (n, node) in &cluster.nodes {
        let epoch = node
            .replica
            .as_ref()
            .and_then(|r| r.chain())
            .map(|c| c.epoch);
        let status = replica_status(cluster, *n);
        text.push_str(&format!("  node {n}, epoch {epoch:?}: {status:?}\n"));
    }
    text
}

fn all_statuses(cluster: &mut Cluster) -> String {
    let shards = cluster.shards().into_iter();
    let told = shards.map(|s| format!("shard {s}:\n{}", cluster.at(s, statuses)));
    told.collect()
}
