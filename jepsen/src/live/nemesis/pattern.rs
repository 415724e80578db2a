//! Patterns of failed connections, and which chains can still serve under one. This module does no
//! I/O, and knows nothing of what the masters observe.
//!
//! Host N has node N and master N, if they exist. A connection is named by the host that dials and
//! the process that listens, so the two directions of a link fail independently. A host always
//! reaches itself.

use std::collections::BTreeSet;
use std::fmt;

use catena_master::control::limits::out_of_service_max;
use catena_proto::rng::Rng;

use super::Topology;
use crate::live::testbed::{Link, Member, NetFault, Peer};

/// Number of zones. Their hosts alternate, so each of three masters has its own.
const ZONES: u64 = 3;
/// An arbitrary pattern fails one in this many connections: from a few to half of them.
const FAILING_ONE_IN: [u64; 3] = [8, 4, 2];

/// Returns the name of the zone of host `host`.
#[must_use]
pub fn zone_of(host: u64) -> String {
    format!("zone-{}", host % ZONES)
}

const fn host_of(member: Member) -> u64 {
    let (Member::Master(host) | Member::Node(host)) = member;
    host
}

/// A set of failed connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pattern {
    topology: Topology,
    /// The dialing host and the listening process of each failed connection.
    failed: BTreeSet<(u64, Member)>,
    /// The processes that the clients cannot dial either.
    hidden: Vec<Member>,
    description: String,
}

impl Pattern {
    /// Draws one link, one port, one zone, or arbitrary connections. Returns `None` if there is
    /// only one host.
    pub(super) fn draw(topology: &Topology, rng: &mut Rng) -> Option<Self> {
        let all: Vec<_> = connections(topology).collect();
        let (from, to) = rng.pick(&all)?;
        Some(match rng.below(5) {
            0 => Self::link(topology, from, host_of(to), rng.one_in(2)),
            1 => Self::port(topology, to),
            2 => Self::zone(topology, &zone_of(from)),
            _ => {
                let one_in = rng.pick(&FAILING_ONE_IN)?;
                let failed = all.into_iter().filter(|_| rng.one_in(one_in));
                Self::of(topology, failed.chain([(from, to)]))
            }
        })
    }

    fn of(topology: &Topology, failed: impl IntoIterator<Item = (u64, Member)>) -> Self {
        let failed: BTreeSet<_> = failed.into_iter().collect();
        let names = failed.iter().map(|(from, to)| format!("{from} -> {to}"));
        Self {
            topology: topology.clone(),
            description: format!("from hosts {}", Vec::from_iter(names).join(", ")),
            failed,
            hidden: Vec::new(),
        }
    }

    /// Fails the connections from host `a` to both ports of host `b`, and back if `is_mutual`.
    fn link(topology: &Topology, a: u64, b: u64, is_mutual: bool) -> Self {
        let failed = connections(topology).filter(|(from, to)| {
            let hosts = (*from, host_of(*to));
            hosts == (a, b) || (is_mutual && hosts == (b, a))
        });
        let arrow = if is_mutual { "<->" } else { "->" };
        Self {
            description: format!("host {a} {arrow} host {b}"),
            ..Self::of(topology, failed)
        }
    }

    /// Closes the port of `member` to the other hosts and the clients.
    fn port(topology: &Topology, member: Member) -> Self {
        let failed = connections(topology).filter(|(_, to)| *to == member);
        Self {
            hidden: vec![member],
            description: format!("the port of {member} is closed"),
            ..Self::of(topology, failed)
        }
    }

    /// Partitions the hosts of `zone` from the other hosts and the clients.
    fn zone(topology: &Topology, zone: &str) -> Self {
        let is_inside = |host: u64| zone_of(host) == zone;
        let failed =
            connections(topology).filter(|(from, to)| is_inside(*from) != is_inside(host_of(*to)));
        let mut hidden = topology.members();
        hidden.retain(|member| is_inside(host_of(*member)));
        Self {
            hidden,
            description: format!("{zone} is partitioned"),
            ..Self::of(topology, failed)
        }
    }

    /// Returns the testbed's faults for this pattern.
    pub(super) fn net_faults(&self) -> Vec<NetFault> {
        let members = self.topology.members();
        let between_hosts = self.failed.iter().flat_map(|(host, to)| {
            let dialers = members.iter().filter(|from| host_of(**from) == *host);
            dialers.map(|from| Link::new(*from, *to))
        });
        let from_clients = self.hidden.iter().map(|to| Link::new(Peer::Clients, *to));
        let links = between_hosts.chain(from_clients);
        links.map(NetFault::Block).collect()
    }

    /// Returns true if the neighbors among `members` can dial each other.
    pub(super) fn links(&self, members: &[u64]) -> bool {
        let dials = |from: u64, to: u64| self.dials(from, Member::Node(to));
        let mut neighbors = members.windows(2);
        neighbors.all(|pair| dials(pair[0], pair[1]) && dials(pair[1], pair[0]))
    }

    /// Returns true if the masters can keep a working subchain of the in-sync `members`. If the
    /// current `leader` loses its majority, that must hold for each possible successor.
    pub(super) fn can_serve(&self, members: &[u64], leader: u64) -> bool {
        let masters = &self.topology.masters;
        let has_majority = |master: &u64| self.followers(*master).count() * 2 > masters.len();
        let mut leaders: Vec<u64> = masters.iter().copied().filter(has_majority).collect();
        if leaders.contains(&leader) {
            leaders = vec![leader];
        }
        !leaders.is_empty()
            && leaders
                .iter()
                .all(|leader| self.has_subchain(members, *leader))
    }

    fn dials(&self, host: u64, to: Member) -> bool {
        !self.failed.contains(&(host, to))
    }

    /// Returns the masters that `leader` can dial, including itself.
    fn followers(&self, leader: u64) -> impl Iterator<Item = u64> {
        let masters = self.topology.masters.iter().copied();
        masters.filter(move |master| self.dials(leader, Member::Master(*master)))
    }

    fn has_subchain(&self, members: &[u64], leader: u64) -> bool {
        let is_in_contact = |node: &&u64| {
            let mut followers = self.followers(leader);
            followers.any(|master| self.dials(**node, Member::Master(master)))
        };
        let reaches = |host: u64, node: u64| host != node && self.dials(host, Member::Node(node));
        let able = || members.iter().filter(is_in_contact).copied();
        if able().any(|a| able().any(|b| reaches(a, b) && reaches(b, a))) {
            return true;
        }
        // A single copy needs a leader that is not partitioned itself, and a port that a peer or a
        // master's probe finds open.
        let nodes = &self.topology.nodes;
        let out_of_contact = nodes.len() - nodes.iter().filter(is_in_contact).count();
        let callers = || members.iter().copied().chain(self.followers(leader));
        out_of_contact <= out_of_service_max(nodes.len())
            && able().any(|only| callers().any(|host| reaches(host, only)))
    }
}

/// Returns every connection from one host to a process on another.
fn connections(topology: &Topology) -> impl Iterator<Item = (u64, Member)> + use<> {
    let members = topology.members();
    let hosts: BTreeSet<u64> = members.iter().copied().map(host_of).collect();
    let all = members.into_iter().flat_map(move |to| {
        let hosts = hosts.clone().into_iter();
        hosts.map(move |from| (from, to))
    });
    all.filter(|(from, to)| *from != host_of(*to))
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)
    }
}

#[cfg(test)]
mod tests {
    use super::Member::{Master, Node};
    use super::*;

    const CHAIN: [u64; 3] = [1, 2, 3];

    fn hosts(count: u64) -> Topology {
        Topology {
            nodes: (1..=count).collect(),
            masters: vec![1, 2, 3],
            replicas: 3,
        }
    }

    fn failing(fails: impl Fn(u64, Member) -> bool) -> Pattern {
        let failed = connections(&hosts(3)).filter(|(from, to)| fails(*from, *to));
        Pattern::of(&hosts(3), failed)
    }

    #[test]
    fn a_failed_connection_stops_every_process_of_the_dialing_host() {
        let blocks = |from: Peer| NetFault::Block(Link::new(from, Node(2)));
        let one = Pattern::of(&hosts(4), [(1, Node(2))]).net_faults();
        assert_eq!(one, [Master(1).into(), Node(1).into()].map(blocks));
        let closed = Pattern::port(&hosts(4), Node(2)).net_faults();
        assert!(
            closed.contains(&blocks(Peer::Clients)) && closed.contains(&blocks(Node(4).into()))
        );
        assert!(!closed.contains(&blocks(Master(2).into())));
    }

    #[test]
    fn a_chain_survives_any_one_link_port_or_zone() {
        let topology = hosts(6);
        for ((from, to), leader) in
            connections(&topology).flat_map(|connection| CHAIN.map(|m| (connection, m)))
        {
            for pattern in [
                Pattern::link(&topology, from, host_of(to), false),
                Pattern::link(&topology, from, host_of(to), true),
                Pattern::port(&topology, to),
                Pattern::zone(&topology, &zone_of(from)),
            ] {
                assert!(pattern.can_serve(&CHAIN, leader), "{pattern}, {leader}");
            }
        }
        assert!(!Pattern::zone(&topology, &zone_of(1)).can_serve(&[1, 4], 2));
    }

    #[test]
    fn only_neighbors_need_a_link_and_in_both_directions() {
        let pattern = Pattern::of(&hosts(3), [(2, Node(1))]);
        assert!(!pattern.links(&[1, 2, 3]) && !pattern.links(&[3, 2, 1]));
        assert!(pattern.links(&[1, 3, 2]));
    }

    #[test]
    fn nothing_is_required_without_a_majority_of_masters() {
        assert!(!failing(|_, to| matches!(to, Master(_))).can_serve(&CHAIN, 1));
        // Only master 2 can lead, and node 1 reaches it through the follower on its own host.
        let one_way = failing(|from, to| matches!(to, Master(_)) && (from, to) != (2, Master(1)));
        assert!(one_way.can_serve(&[1, 2], 1));
        assert!(!one_way.can_serve(&[3], 1));
    }

    #[test]
    fn a_single_member_needs_an_open_port_and_a_leader_that_hears_half_of_the_nodes() {
        assert!(!failing(|_, to| matches!(to, Node(_))).can_serve(&CHAIN, 1));
        let failed = |count| connections(&hosts(count)).filter(|(_, to)| matches!(to, Node(2..)));
        assert!(Pattern::of(&hosts(3), failed(3)).can_serve(&CHAIN, 1));
        let lost = connections(&hosts(9)).filter(|(from, _)| *from > 3);
        assert!(!Pattern::of(&hosts(9), failed(9).chain(lost)).can_serve(&CHAIN, 1));
    }

    #[test]
    fn seeds_draw_every_shape_and_never_an_empty_pattern() {
        let draw = |seed| Pattern::draw(&hosts(4), &mut Rng::new(seed)).expect("four hosts");
        let drawn: Vec<Pattern> = (0..100).map(draw).collect();
        assert!(drawn.iter().all(|pattern| !pattern.failed.is_empty()));
        for shape in ["<->", "-> host", "of node", "of master", "zone-", "hosts"] {
            let is_drawn = drawn
                .iter()
                .any(|pattern| pattern.description.contains(shape));
            assert!(is_drawn, "{shape}");
        }
    }
}
