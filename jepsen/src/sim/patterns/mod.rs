//! Runs in which connections fail in a pattern, and stay failed. The masters must make every chain
//! serve that can, and then leave it alone.
//!
//! Three hosts with a node and a master each have twelve connections: from each host to the two
//! ports of each other one. The first seeds enumerate all 4,096 patterns for each of the three
//! positions of the leader. Later seeds draw patterns among up to nine hosts in three zones, which
//! may change.

pub(super) mod checks;

use std::collections::BTreeSet;

use catena_proto::rng::Rng;

use super::config_source::list;

/// The hosts that run a master. They are in different zones.
const MASTER_HOSTS: u64 = 3;
const ZONES: u64 = 3;
const HOSTS_MAX: u64 = 9;
/// The number of patterns among three hosts, and of the seeds that enumerate them.
const PATTERNS: u64 = 1 << 12;
const ENUMERATED: u64 = MASTER_HOSTS * PATTERNS;
/// The time after which a new cluster serves and its leader's grace period is over.
const START_MS: u64 = 3_500;
/// The longest time without a write after one connection, link or zone has failed.
const SINGLE_FAULT_MS: u64 = 2_500;
/// The same for any pattern. At worst the leader steps down after 1.5 s, nodes find a relay to the
/// next one 1.5 s later, it watches their links for 2 s, and then a lease has to expire.
const ANY_PATTERN_MS: u64 = 6_000;
/// The time after which the leader no longer acts on reports about the previous pattern.
const EVIDENCE_MS: u64 = 3_000;

/// A connection: the host that dials, and the host and port that it dials.
type Connection = (u64, u64, &'static str);

/// Returns the script of a seed.
pub(super) fn script(seed: u64) -> Vec<String> {
    let mut script = if seed < ENUMERATED {
        enumerated(seed / PATTERNS, seed % PATTERNS)
    } else {
        drawn(&mut Rng::new(seed))
    };
    script.push("end".to_owned());
    script
}

fn connections(hosts: u64) -> impl Iterator<Item = Connection> {
    let pairs = (1..=hosts).flat_map(move |from| (1..=hosts).map(move |to| (from, to)));
    let all = pairs.flat_map(|(from, to)| ["node", "master"].map(|port| (from, to, port)));
    all.filter(|(from, to, port)| from != to && (*port == "node" || *to <= MASTER_HOSTS))
}

fn start(hosts: u64, replicas: u64, leader: u64) -> Vec<String> {
    vec![
        format!("nodes {}", list(&Vec::from_iter(1..=hosts))),
        format!("masters {MASTER_HOSTS} {replicas} {ZONES}"),
        format!("hosts {}", list(&Vec::from_iter(1..=MASTER_HOSTS))),
        format!("lead {leader}"),
        format!("run {START_MS}"),
        // Any subchain that works must serve, also one of a single member.
        "op min-copies 1".to_owned(),
        // Chains under load have the usual, short leases.
        "serves 500".to_owned(),
    ]
}

/// Returns the commands that change the failed connections from `before` to `after`.
fn change(before: &BTreeSet<Connection>, after: &BTreeSet<Connection>) -> Vec<String> {
    let healed = before.difference(after).map(|link| ("unblock", link));
    let failed = after.difference(before).map(|link| ("block", link));
    let commands = healed.chain(failed);
    commands
        .map(|(verb, (from, to, port))| format!("{verb} {from}->{to} {port}"))
        .collect()
}

fn enumerated(leader: u64, pattern: u64) -> Vec<String> {
    let bits = connections(MASTER_HOSTS).enumerate();
    let failed = bits.filter(|(bit, _)| pattern >> bit & 1 == 1);
    let failed: BTreeSet<Connection> = failed.map(|(_, connection)| connection).collect();
    let links = failed.iter().map(|(a, b, _)| (a.min(b), a.max(b)));
    let ports = failed.iter().map(|(_, to, port)| (to, port));
    let is_single = BTreeSet::from_iter(links).len() <= 1 || BTreeSet::from_iter(ports).len() <= 1;
    let bound = if is_single {
        SINGLE_FAULT_MS
    } else {
        ANY_PATTERN_MS
    };
    let mut script = start(MASTER_HOSTS, MASTER_HOSTS, leader);
    script.extend(change(&BTreeSet::new(), &failed));
    script.extend([format!("serves {bound}"), "settles".to_owned()]);
    script
}

fn drawn(rng: &mut Rng) -> Vec<String> {
    let hosts = MASTER_HOSTS + rng.below(HOSTS_MAX - MASTER_HOSTS + 1);
    let replicas = if hosts >= 5 && rng.one_in(4) { 5 } else { 3 };
    let mut script = Vec::from_iter(rng.pick(&["shards m", "shards b,m"]).map(str::to_owned));
    script.retain(|_| !rng.one_in(3));
    script.extend(start(hosts, replicas, rng.below(MASTER_HOSTS)));
    let (mut failed, mut is_settled) = (BTreeSet::new(), true);
    for left in (0..=rng.below(3)).rev() {
        let mut next = draw_pattern(hosts, rng);
        if rng.one_in(3) {
            next.extend(&failed);
        }
        script.extend(change(&failed, &next));
        failed = next;
        if left > 0 && rng.one_in(2) {
            script.push(format!("run {}", 100 + rng.below(4_000)));
            is_settled = false;
            continue;
        }
        if !std::mem::replace(&mut is_settled, true) {
            script.push(format!("run {EVIDENCE_MS}"));
        }
        script.extend([format!("serves {ANY_PATTERN_MS}"), "settles".to_owned()]);
    }
    script
}

/// Draws one or two faults, such as a zone that is cut off or a closed port.
fn draw_pattern(hosts: u64, rng: &mut Rng) -> BTreeSet<Connection> {
    let zone = |host: u64| (host - 1) % ZONES;
    let mut failed = BTreeSet::new();
    for _ in 0..=rng.below(2) {
        let (a, b) = (1 + rng.below(hosts), 1 + rng.below(hosts));
        let (kind, one_in) = (rng.below(6), 2 + rng.below(10));
        let (is_mutual, only_port) = (rng.one_in(2), rng.pick(&["node", "master", "", ""]));
        let separates = |from: u64, to: u64| match kind {
            0 => zone(to) == zone(a) && zone(from) != zone(a),
            1 => zone(from) == zone(a) && zone(to) == zone(b),
            2 => to == a,
            3 => from == a,
            _ => (from, to) == (a, b),
        };
        failed.extend(connections(hosts).filter(|(from, to, port)| match kind {
            5 => rng.one_in(one_in),
            _ => {
                (separates(*from, *to) || (is_mutual && separates(*to, *from)))
                    && only_port.is_some_and(|only| only.is_empty() || only == *port)
            }
        }));
    }
    failed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_seeds_are_all_different_patterns() {
        assert_eq!(1 << connections(MASTER_HOSTS).count(), PATTERNS);
        let scripts: BTreeSet<Vec<String>> = (0..ENUMERATED).map(script).collect();
        assert_eq!(scripts.len(), 12_288);
    }
}
