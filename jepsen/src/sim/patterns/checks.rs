//! The script commands `serves` and `settles`, which judge the masters while connections fail. They
//! derive what is possible from the actual network, not from what the masters have observed.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_chainnode::sim::ScriptError;
use catena_master::control::limits::out_of_service_max;
use catena_proto::ids::ShardId;
use catena_proto::time::Mono;

use crate::check::operation::Outcome;
use crate::sim::cluster::Cluster;
use crate::sim::config_source::members;
use crate::sim::masters::Masters;

const POLL_MS: u64 = 50;
/// The time for which `serves` goes on after its bound, to see that the chains keep serving.
const FOLLOW_UP_MS: u64 = 1_000;
/// The time without a new config after which a cluster has settled. It outlasts the wait for a lost
/// member, and the one for a stuck learner.
const QUIET: Duration = Duration::from_secs(15);
/// The time for each spare to be tried in turn.
const SETTLED_WITHIN: Duration = Duration::from_secs(150);

const SERVES: &str = "a chain with a working subchain serves within the bound";
const LONGEST: &str = "a chain keeps its longest working subchain";
const DIALABLE: &str = "a chain never shrinks to a member that cannot be dialed";
const SETTLES: &str = "the chains stop changing while the network does not";

/// A client that writes to one shard without a pause.
struct Writer {
    shard: ShardId,
    worker: usize,
    members: Vec<u64>,
    /// The length of the longest subchain that works and can reach the masters; zero if none does.
    possible: usize,
    written_at: Mono,
}

/// Executes `serves MS`: writes to every shard, and checks that none that could serve goes without a
/// write for longer than `bound_ms`.
pub(in crate::sim) fn serves(cluster: &mut Cluster, bound_ms: u64) -> Result<(), ScriptError> {
    let (now, mut writers) = (cluster.now, Vec::new());
    for shard in cluster.shards() {
        writers.push(Writer {
            shard,
            worker: cluster.clients.add_client(now),
            members: cluster.at(shard, |world| members(world)),
            possible: cluster.at(shard, longest_working_subchain),
            written_at: now,
        });
    }
    for _ in 0..(bound_ms + FOLLOW_UP_MS) / POLL_MS {
        for writer in &mut writers {
            writer.write(cluster)?;
            let bound = Duration::from_millis(bound_ms);
            if let Some((rule, what)) =
                cluster.at(writer.shard, |cluster| writer.violation(cluster, bound))
            {
                let (shard, before) = (writer.shard, &writer.members);
                report(
                    cluster,
                    rule,
                    &format!("shard {shard} of {before:?} {what}"),
                );
                return Ok(());
            }
        }
        cluster.advance(POLL_MS, true);
    }
    Ok(())
}

impl Writer {
    fn write(&mut self, cluster: &mut Cluster) -> Result<(), ScriptError> {
        if !cluster.clients.idle().contains(&self.worker) {
            return Ok(());
        }
        let last = cluster.clients.last_outcome(self.worker);
        if matches!(last, Some(Outcome::Ok(_))) {
            self.written_at = cluster.now;
        }
        let start = cluster.at(self.shard, |world| world.range().start);
        let (key, now) = (String::from_utf8_lossy(&start), cluster.now.as_millis());
        cluster.execute(&format!("client {} put {key}_load {now}", self.worker))
    }

    fn violation(&self, cluster: &Cluster, bound: Duration) -> Option<(&'static str, String)> {
        let (now, possible) = (members(cluster), self.possible);
        if self.possible > 0 && cluster.now.since(self.written_at) > bound {
            return Some((SERVES, format!("is {now:?}, and {possible} could serve")));
        }
        if now.len() < possible {
            return Some((LONGEST, format!("is {now:?}, but {possible} could serve")));
        }
        let is_dialable = |only: u64| {
            cluster.nodes.keys().any(|n| dials(cluster, *n, only))
                || (cluster.masters.as_ref())
                    .is_some_and(|masters| masters.can_probe(cluster, only))
        };
        match now[..] {
            [only] if self.members.len() > 1 && !is_dialable(only) => {
                Some((DIALABLE, format!("is {now:?}")))
            }
            _ => None,
        }
    }
}

fn dials(cluster: &Cluster, from: u64, to: u64) -> bool {
    from != to && !cluster.is_partitioned(from, to)
}

/// Returns the length of the longest subsequence of the current shard's in-sync members in which all
/// can reach the masters, and neighbors reach each other.
fn longest_working_subchain(cluster: &Cluster) -> usize {
    let Some(masters) = &cluster.masters else {
        return 0;
    };
    let (in_contact, chain) = (masters.nodes_in_contact(cluster), members(cluster));
    let in_sync: BTreeSet<u64> = masters.in_sync(cluster.shard()).collect();
    let is_able = |n: &&u64| in_contact.contains(n) && in_sync.contains(n);
    let able: Vec<u64> = chain.iter().filter(is_able).copied().collect();
    // The length of the longest one that ends with each member.
    let mut lengths: Vec<usize> = Vec::new();
    for last in &able {
        let before = able.iter().zip(&lengths);
        let linked =
            before.filter(|(n, _)| dials(cluster, **n, *last) && dials(cluster, *last, **n));
        lengths.push(1 + linked.map(|(_, length)| *length).max().unwrap_or(0));
    }
    let longest = lengths.into_iter().max().unwrap_or(0);
    // A single copy needs a leader that is not cut off itself, and a port that someone can dial.
    let nodes = cluster.nodes.len();
    let is_known_open = |only: &u64| {
        masters.can_probe(cluster, *only) || chain.iter().any(|n| dials(cluster, *n, *only))
    };
    let allows_one = nodes - in_contact.len() <= out_of_service_max(nodes);
    if longest > 1 || (allows_one && able.iter().any(is_known_open)) {
        longest
    } else {
        0
    }
}

/// Executes `settles`: waits until the config has not changed for some time, and then checks that the
/// chains serve without a pause.
pub(in crate::sim) fn settles(cluster: &mut Cluster) -> Result<(), ScriptError> {
    let position = |cluster: &Cluster| cluster.masters.as_ref().map(Masters::position);
    let (began, mut changed_at) = (cluster.now, cluster.now);
    while cluster.now.since(changed_at) < QUIET {
        let before = position(cluster);
        cluster.advance(10 * POLL_MS, true);
        if position(cluster) != before {
            changed_at = cluster.now;
        }
        if changed_at.since(began) > SETTLED_WITHIN {
            report(cluster, SETTLES, &format!("after {SETTLED_WITHIN:?}"));
            return Ok(());
        }
    }
    serves(cluster, 10 * POLL_MS)
}

fn report(cluster: &mut Cluster, rule: &'static str, what: &str) {
    let events = cluster.masters.as_ref().map(Masters::recent_events);
    let (now, events) = (cluster.now.as_millis(), events.unwrap_or_default());
    let what = format!("at {now} ms: {what}\n{events}");
    cluster.oracle.report_violation(rule, what);
}
