//! The end of a run: heals all faults, then checks liveness, convergence, durability and
//! linearizability.
//!
//! This is the script command `end`, so that failures that appear only here can be replayed and
//! shrunk like any other.

use std::collections::BTreeSet;

use bytes::Bytes;
use catena_chainnode::sim::Node;
use catena_proto::config::{ChainPhase, Member};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::report::ReplicaRole;

use super::cluster::Cluster;
use super::config_source;
use super::faults;
use super::faults::masters as master_faults;
use super::masters::Masters;
use crate::check::operation::Outcome as Recorded;

/// The time for a healed chain to get in sync: the lease wait after a restart (`L_max`), then
/// catch-up.
pub(super) const IN_SYNC_WITHIN_MS: u64 = 5_000;
/// The time for the masters to restore all chains, including flap damping and state transfers.
const RESTORED_WITHIN_MS: u64 = 300_000;
/// The time after which the masters withdraw a merge that cannot go on. It delays its chains as long.
const MERGE_WAIT_MS: u64 = 300_000;
const POLL_MS: u64 = 1_000;
/// The time for removed replicas to delete their data once every chain is restored.
const DELETED_WITHIN_MS: u64 = 10_000;
/// The default lease duration in milliseconds; `ROUND_MS` is the default lease round interval.
const LEASE_MS: u64 = 500;
const ROUND_MS: u64 = 100;
/// The time for a new client's first write to a healthy chain, including discovery and opening a
/// session.
const WRITE_WITHIN_MS: u64 = 1_000;

/// The time for all transactions to end in a healthy cluster: a request waits for at most 30 s.
const SETTLED_WITHIN_MS: u64 = 35_000;

/// The time for nodes to find restored masters and report their configs.
const REPORTED_WITHIN_MS: u64 = 10_000;

pub(super) const LIVENESS: &str = "liveness after healing";
/// The rule that is reported if a chain has no member with data. It is separate from the liveness
/// rules, so that shrinking does not mistake a script that never had a chain for a shorter
/// reproduction of a liveness failure.
const NO_MEMBER_LEFT: &str = "a member with data is left after healing";

/// The error that ends the final checks once a violation has been reported to the oracle.
pub(super) struct Violated;

pub(super) type Checked = Result<(), Violated>;

/// The result of checking one shard. The error is the violated rule and the details.
type ShardCheck = Result<(), (&'static str, String)>;

/// Heals all faults and runs the final checks. Does nothing if the script, for example a shrunk
/// one, never created a cluster.
pub(super) fn end(cluster: &mut Cluster) {
    let begun = match &cluster.masters {
        Some(masters) => masters.has_enough_nodes(cluster.nodes.len()),
        None => cluster.config_count() > 0 && !cluster.nodes.is_empty(),
    };
    if begun {
        // A violation has already been reported to the oracle.
        let _ = heal(cluster).and_then(|()| check(cluster));
    }
}

/// Returns the shards that have a chain.
fn shards(cluster: &Cluster) -> Vec<ShardId> {
    let mut shards = cluster.shards();
    shards.retain(|shard| cluster.chain_of(*shard).is_some());
    shards
}

pub(super) fn play(cluster: &mut Cluster, line: &str) -> Checked {
    let played = cluster.execute(line);
    debug_assert!(played.is_ok(), "{played:?}");
    check_oracle(cluster)
}

fn check_oracle(cluster: &Cluster) -> Checked {
    if cluster.oracle.violation().is_some() || cluster.invalid_step().is_some() {
        Err(Violated)
    } else {
        Ok(())
    }
}

pub(super) fn violate(cluster: &mut Cluster, rule: &'static str, what: String) -> Checked {
    cluster.oracle.report_violation(rule, what);
    Err(Violated)
}

/// Ends all network, process and disk faults.
fn heal(cluster: &mut Cluster) -> Checked {
    for (a, b) in faults::partitions(cluster) {
        play(cluster, &format!("heal {a}-{b}"))?;
    }
    let nodes: Vec<u64> = cluster.nodes.keys().copied().collect();
    for n in nodes {
        play(cluster, &format!("engine {n} 0"))?;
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
    super::merges::end_pending(cluster)?;
    if cluster.has_splits() || cluster.has_merges() {
        heal_by_script(cluster, true)?;
    }
    heal_by_script(cluster, false)?;
    refill_by_script(cluster)
}

/// Appends members to the chains that are below their floors, one to each at a time (M1).
fn refill_by_script(cluster: &mut Cluster) -> Checked {
    for _ in 0..cluster.nodes.len() {
        let config_count = cluster.config_count();
        for shard in shards(cluster) {
            let refill = |world: &Cluster| faults::floors::refills(world).into_iter().next();
            if let Some(command) = cluster.at(shard, refill) {
                play(cluster, &command)?;
            }
        }
        if cluster.config_count() == config_count {
            break;
        }
        play(cluster, &format!("run {IN_SYNC_WITHIN_MS}"))?;
    }
    Ok(())
}

fn heal_by_script(cluster: &mut Cluster, spares_splits: bool) -> Checked {
    for shard in shards(cluster) {
        for command in cluster.at(shard, |cluster| config_source::heal(cluster, spares_splits)) {
            play(cluster, &command)?;
        }
    }
    play(cluster, &format!("run {IN_SYNC_WITHIN_MS}"))
}

/// Waits until the masters have restored the desired state: chains at full length and in sync, and
/// every config in effect.
fn heal_by_masters(cluster: &mut Cluster) -> Checked {
    for command in master_faults::heal(cluster) {
        play(cluster, &command)?;
    }
    thaw(cluster)?;
    for command in master_faults::reset_operator_state(cluster) {
        play(cluster, &command)?;
    }
    let mut divergence = None;
    let has_merge = cluster.masters.as_ref().is_some_and(Masters::wants_merge);
    let limit_ms = RESTORED_WITHIN_MS + if has_merge { MERGE_WAIT_MS } else { 0 };
    for poll in 0..limit_ms / POLL_MS {
        // A merge, unlike a repair, waits for a node that was penalized after the first reset. It
        // also needs placement, if repairs have left its chains in different orders.
        let is_merging = cluster.masters.as_ref().is_some_and(Masters::wants_merge);
        if is_merging && poll == RESTORED_WITHIN_MS / POLL_MS / 2 {
            play(cluster, "op wake")?;
            for command in master_faults::reset_operator_state(cluster) {
                play(cluster, &command)?;
            }
        }
        for shard in shards(cluster) {
            if let Some(command) = cluster.at(shard, recovery) {
                play(cluster, &command)?;
            }
        }
        play(cluster, &format!("run {POLL_MS}"))?;
        divergence = cluster.divergence();
        let is_placement_paused = cluster
            .masters
            .as_ref()
            .is_some_and(Masters::is_placement_paused);
        if divergence.is_none() && !is_placement_paused {
            // Placement might keep rebalancing; pause it so that the checks see a stable cluster.
            play(cluster, "op rest")?;
        } else if divergence.is_none() {
            // Let the effects of the last change settle: leases, and learners that are dropped.
            play(cluster, &format!("run {IN_SYNC_WITHIN_MS}"))?;
            return wait_for_deletions(cluster);
        }
    }
    let events = cluster.masters.as_ref().map(|m| m.recent_events());
    let what = format!(
        "{}\n{}{}",
        divergence.unwrap_or_default(),
        events.unwrap_or_default(),
        all_statuses(cluster)
    );
    violate(cluster, "the masters restore the replication factor", what)
}

/// M5: waits until the removed replicas are deleted, once every chain is restored.
fn wait_for_deletions(cluster: &mut Cluster) -> Checked {
    let shards = shards(cluster);
    for _ in 0..DELETED_WITHIN_MS / POLL_MS {
        if shards
            .iter()
            .all(|shard| cluster.at(*shard, are_deleted).is_ok())
        {
            return Ok(());
        }
        play(cluster, &format!("run {POLL_MS}"))?;
    }
    let mut shards = shards.into_iter();
    shards.try_for_each(|shard| check_shard(cluster, shard, are_deleted))
}

/// Checks that no non-member has rows, sessions or log records, unless the masters let it keep
/// them.
fn are_deleted(cluster: &Cluster) -> ShardCheck {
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
                .is_some_and(|m| m.needs_replica(cluster.shard(), *n));
        let state = &node.disk.state;
        let has_rows = !rows(cluster, node).is_empty() || node.disk.has_staged_copy();
        let has_data = has_rows || !state.sessions.is_empty() || node.disk.durable() > Seq::ZERO;
        if status.standing == ReplicaRole::Outside && has_data && !is_spared {
            let what = format!("node {n} keeps its data\n{}", statuses(cluster));
            return Err(("M5: a removed replica is eventually deleted", what));
        }
    }
    Ok(())
}

/// Makes restored masters stop waiting for node reports (`catena master thaw`). They wait for every
/// disk that a chain names, and a lost disk never reports, so an operator ends the wait after all
/// other nodes have reported.
fn thaw(cluster: &mut Cluster) -> Checked {
    let waits = |cluster: &Cluster| cluster.masters.as_ref().is_some_and(Masters::is_frozen);
    if waits(cluster) {
        play(cluster, &format!("run {REPORTED_WITHIN_MS}"))?;
    }
    if waits(cluster) {
        play(cluster, "op thaw")?;
        play(cluster, &format!("run {POLL_MS}"))?;
    }
    Ok(())
}

/// Returns the operator command that recovers a chain from a former member, if only such a node has
/// all committed records. This happens when the last other copy is lost, still undetected, while
/// the node is being removed; M3 then makes the chain wait for an operator.
fn recovery(cluster: &Cluster) -> Option<String> {
    let chain = cluster.chain()?;
    // The lost disk may have had the only copy of withheld records.
    if cluster.has_destroyed_disk() {
        return Some(cluster.for_current_shard("op recover suggested"));
    }
    if chain.phase == ChainPhase::Creating
        || chain.members.iter().any(|m| cluster.has_all_committed(m))
    {
        return None;
    }
    let committed = cluster.oracle.committed().last().map(|(seq, _)| *seq);
    let complete = cluster.nodes.iter().find(|(n, node)| {
        let member_entry = node.disk.synced_for().map(|(disk, joined_epoch)| Member {
            node: NodeId::new(**n),
            disk,
            joined_epoch,
        });
        let synced = member_entry.is_some_and(|member| cluster.has_all_committed(&member));
        synced && committed.is_none_or(|seq| seq <= node.disk.durable())
    });
    complete.map(|(n, _)| cluster.for_current_shard(&format!("op recover {n}")))
}

/// Checks that every chain serves, no acknowledged write is lost, and replicas at the same position
/// are equal.
fn check(cluster: &mut Cluster) -> Checked {
    let shards = shards(cluster);
    for shard in &shards {
        check_shard(cluster, *shard, serves)?;
    }
    if cluster.has_transactions() {
        finish_transactions(cluster, &shards)?;
    }
    for shard in &shards {
        write_with_new_client(cluster, *shard)?;
    }
    while cluster.clients.is_busy() {
        // Terminates, because every operation has a timeout.
        play(cluster, "run 100")?;
    }
    for shard in &shards {
        read_all(cluster, *shard)?;
        if !cluster.has_lost_writes() {
            watch_to_the_end(cluster, *shard)?;
        }
    }
    for shard in &shards {
        check_shard(cluster, *shard, are_equal)?;
        check_shard(cluster, *shard, holds_committed)?;
        check_shard(cluster, *shard, is_bounded)?;
    }
    if !cluster.has_lost_writes() {
        cluster.check_history();
    }
    check_oracle(cluster)
}

fn check_shard(
    cluster: &mut Cluster,
    shard: ShardId,
    at: impl FnOnce(&Cluster) -> ShardCheck,
) -> Checked {
    match cluster.at(shard, at) {
        Ok(()) => Ok(()),
        Err((rule, what)) => violate(cluster, rule, format!("shard {shard}: {what}")),
    }
}

pub(super) fn serves(cluster: &Cluster) -> ShardCheck {
    let members = config_source::members(cluster);
    let is_synced = |n: &u64| replica_status(cluster, *n).is_some_and(|s| s.synced);
    if !members.iter().any(is_synced) {
        return Err((NO_MEMBER_LEFT, statuses(cluster)));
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

/// Checks that all transactions end, and that a new one over all shards completes.
fn finish_transactions(cluster: &mut Cluster, shards: &[ShardId]) -> Checked {
    for n in Vec::from_iter(cluster.nodes.keys().copied()) {
        play(cluster, &format!("routes {n} follow"))?;
    }
    for _ in 0..SETTLED_WITHIN_MS / POLL_MS {
        if cluster.unsettled().is_none() {
            break;
        }
        play(cluster, &format!("run {POLL_MS}"))?;
    }
    play(cluster, "settled")?;
    let put = |shard: &ShardId| {
        let start = cluster.at(*shard, |world| world.range().start);
        format!("put {}_all x", String::from_utf8_lossy(&start))
    };
    let puts = Vec::from_iter(shards.iter().map(put)).join(" + ");
    let head = shards
        .first()
        .and_then(|home| cluster.at(*home, |world| config_source::head(world)));
    let (head, request) = (head.unwrap_or(1), cluster.next_request());
    play(cluster, &format!("at {head} transaction {puts}"))?;
    play(cluster, &format!("run {WRITE_WITHIN_MS}"))?;
    play(cluster, &format!("completed {request}"))?;
    play(cluster, "settled")
}

/// Checks that a client without routes finds the chain and writes to it.
fn write_with_new_client(cluster: &mut Cluster, shard: ShardId) -> Checked {
    let start = cluster.at(shard, |world| world.range().start);
    let key = format!("{}_last", String::from_utf8_lossy(&start));
    let now = cluster.now;
    let worker = cluster.clients.add_client(now);
    play(cluster, &format!("client {worker} put {key} x"))?;
    play(cluster, &format!("run {WRITE_WITHIN_MS}"))?;
    let seen = cluster.clients.last_outcome(worker).cloned();
    if matches!(seen, Some(Recorded::Ok(_))) {
        return Ok(());
    }
    let what = format!("a new client's write: {seen:?}");
    check_shard(cluster, shard, |world| {
        Err((LIVENESS, format!("{what}\n{}", statuses(world))))
    })
}

/// Reads every key at every member, individually and in one scan. The linearizability check
/// verifies the results later.
fn read_all(cluster: &mut Cluster, shard: ShardId) -> Checked {
    let keys = cluster.clients.history.by_key().into_keys();
    let keys = keys.filter(|key| cluster.shard_of(key) == shard);
    let keys = keys.map(|k| String::from_utf8_lossy(k).into_owned());
    let what: Vec<String> = keys.chain(["..".to_owned()]).collect();
    for n in cluster.at(shard, |world| config_source::members(world)) {
        for what in &what {
            let before = cluster.clients.readers.responses;
            let read = cluster.at(shard, |world| {
                world.for_current_shard(&format!("read {n} {what}"))
            });
            play(cluster, &read)?;
            if cluster.clients.readers.responses == before {
                let what = format!("node {n} refuses to read {what}");
                check_shard(cluster, shard, |world| {
                    Err((LIVENESS, format!("{what}\n{}", statuses(world))))
                })?;
            }
        }
    }
    Ok(())
}

/// Checks that every watcher gets the last change of its keys at some member, starting over if its
/// position was trimmed everywhere.
fn watch_to_the_end(cluster: &mut Cluster, shard: ShardId) -> Checked {
    let members = cluster.at(shard, |world| config_source::members(world));
    for watcher in cluster.clients.watchers.of(shard) {
        let mut is_there = false;
        for n in members.iter().chain(&members) {
            let command = format!("watcher {watcher} {n}");
            let command = cluster.at(shard, |world| world.for_current_shard(&command));
            play(cluster, &command)?;
            play(cluster, "run 100")?;
            is_there = cluster.at(shard, |cluster| {
                cluster.clients.watchers.is_at_end(cluster, watcher)
            });
            if is_there {
                break;
            }
        }
        if !is_there {
            let seen = cluster.clients.watchers.position(shard, watcher);
            let what = format!("watcher {watcher} is stuck at {seen:?} on every member");
            check_shard(cluster, shard, |world| {
                Err((LIVENESS, format!("{what}\n{}", statuses(world))))
            })?;
        }
    }
    Ok(())
}

/// Checks that members and learners have the same rows and sessions at the same position.
fn are_equal(cluster: &Cluster) -> ShardCheck {
    let members = config_source::members(cluster);
    let Some(head) = members.first().and_then(|n| cluster.nodes.get(n)) else {
        return Ok(());
    };
    let applied = head.disk.state.progress.applied;
    let expected = digest(cluster, head);
    for (n, node) in &cluster.nodes {
        let standing = replica_status(cluster, *n).map(|s| s.standing);
        if !matches!(
            standing,
            Some(ReplicaRole::Member(_) | ReplicaRole::Learner)
        ) {
            continue;
        }
        if node.disk.state.progress.applied != applied {
            let what = format!("node {n} is behind seq {applied}\n{}", statuses(cluster));
            return Err((LIVENESS, what));
        }
        let found = digest(cluster, node);
        if found != expected {
            let what =
                format!("node {n} and the head differ at seq {applied}: {found}, {expected}");
            return Err(("replicas are equal at equal seq", what));
        }
    }
    Ok(())
}

/// Returns a node's rows of the current shard.
fn rows<'a>(cluster: &Cluster, node: &'a Node) -> Vec<(&'a Bytes, &'a (Bytes, Seq))> {
    let (range, all) = (cluster.range(), node.disk.state.rows.iter());
    all.filter(|(key, _)| range.contains(key)).collect()
}

/// Formats a node's rows with values and versions, and its sessions with their results.
fn digest(cluster: &Cluster, node: &Node) -> String {
    let state = &node.disk.state;
    let sessions: Vec<String> = state
        .sessions
        .values()
        .map(|s| {
            let mut slots = s.slots.clone();
            slots.sort_by_key(|slot| slot.slot);
            format!("{} {:?} {:?} {slots:?}", s.session, s.owner, s.used)
        })
        .collect();
    format!("{:?} {sessions:?}", rows(cluster, node))
}

/// Checks that each key in the final state reflects the last committed record that changed it.
fn holds_committed(cluster: &Cluster) -> ShardCheck {
    let head = config_source::head(cluster).and_then(|head| cluster.nodes.get(&head));
    let Some(rows) = head.map(|node| &node.disk.state.rows) else {
        return Ok(());
    };
    let mut keys: BTreeSet<&Bytes> = cluster.oracle.keys().chain(rows.keys()).collect();
    // The checks of a child cover the keys that were split off.
    keys.retain(|key| cluster.range().contains(key));
    let end = Seq::new(u64::MAX);
    let expected = keys
        .into_iter()
        .map(|key| (key, cluster.oracle.value(key, end)));
    let lost = { expected }.find(|(key, row)| rows.get(*key) != row.as_ref());
    lost.map_or(Ok(()), |(key, row)| {
        let what = format!("{key:?} is {:?}, but {row:?} was committed", rows.get(key));
        Err(("committed writes are never lost", what))
    })
}

/// Checks that an idle member holds no staged copy, no pending writes and no oversized overlay.
fn is_bounded(cluster: &Cluster) -> ShardCheck {
    let keys = cluster.nodes.values().map(|n| n.disk.state.rows.len());
    let keys = keys.max().unwrap_or(0) + 1;
    for n in config_source::members(cluster) {
        if cluster
            .nodes
            .get(&n)
            .is_some_and(|node| node.disk.has_staged_copy())
        {
            return Err((
                "F5: a staged copy is deleted",
                format!("node {n} keeps one"),
            ));
        }
        let status = replica_status(cluster, n);
        let kept = status.filter(|s| s.pending_bytes > 0 || s.overlay_len > keys);
        if let Some(status) = kept {
            let what = format!("idle node {n} still holds {status:?}");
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

pub(super) fn all_statuses(cluster: &mut Cluster) -> String {
    let shards = cluster.shards().into_iter();
    let texts = shards.map(|s| format!("shard {s}:\n{}", cluster.at(s, statuses)));
    texts.collect()
}
