//! The choice of the members with which a blocked chain goes on.
//!
//! A write passes from each member to the next and back, so a chain works if every two neighbors
//! reach each other. Removals keep the order (M1), and a chain has at most seven members, so all
//! subsequences are simply tried. In the chain 1, 2, 3:
//!
//! | fault | working subchains | chosen |
//! |---|---|---|
//! | node 1 cannot be dialed | 2, 3 | 2, 3 |
//! | the link 1–2 is broken | 1, 3 and 2, 3 | the one whose members have fewer other faults |
//! | the link 1–3 is broken | 1, 2, 3 | no change |
//! | all links are broken | each member alone | one that can be dialed |

use std::cmp::Reverse;

use catena_proto::ids::NodeId;

/// The leader's knowledge of a member that has no fault of its own.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    pub(super) is_in_sync: bool,
    /// True if the member's report can show that the chain keeps its data (M2).
    pub(super) is_anchor: bool,
    /// True if the member's port is closed, so that clients could not use it as the only member.
    pub(super) is_closed: bool,
    /// True if no peer reaches the member, so that only a probe shows whether it can be dialed.
    pub(super) is_probed: bool,
    /// The number of peers and masters that the member has no link with, in one direction or the
    /// other.
    pub(super) unreachable: usize,
    /// The number of peers and masters that cannot dial the member.
    pub(super) unreachable_inbound: usize,
    /// True if the member is slow, penalized, full or shutting down.
    pub(super) is_impaired: bool,
}

/// The state of the link between two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Link {
    Working,
    /// The link works now, but keeps failing.
    Unreliable,
    /// The link is down, but not for long enough to remove a member.
    Doubtful,
    Failed,
}

/// The merits of a subchain, in order of importance. Copies come first, so a subchain that has enough
/// of them for the floor beats every one that has not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    in_sync: usize,
    length: usize,
    doubtful_links: Reverse<usize>,
    unreliable_links: Reverse<usize>,
    probed: Reverse<usize>,
    unreachable: Reverse<usize>,
    unreachable_inbound: Reverse<usize>,
    impaired: Reverse<usize>,
    /// A bit per member, the highest for the head. Keeping the head spares clients a new route.
    positions: u32,
}

/// Returns true if no link between neighbors has failed.
pub(super) fn works(members: &[NodeId], link: impl Fn(NodeId, NodeId) -> Link) -> bool {
    let mut neighbors = members.windows(2);
    neighbors.all(|pair| link(pair[0], pair[1]) != Link::Failed)
}

/// Returns the best subsequence of `candidates` that works, or `None` if there is none.
pub(super) fn choose(
    candidates: &[Candidate],
    link: impl Fn(NodeId, NodeId) -> Link,
) -> Option<Vec<NodeId>> {
    let subchain = |positions: u32| {
        let bits = (0..candidates.len()).rev().map(|at| positions >> at & 1);
        let kept = candidates.iter().zip(bits).filter(|(_, bit)| *bit == 1);
        kept.map(|(member, _)| *member).collect::<Vec<_>>()
    };
    let scores = (1..1 << candidates.len()).filter_map(|positions| {
        let members = subchain(positions);
        let count = |holds: fn(&Candidate) -> bool| members.iter().filter(|m| holds(m)).count();
        let sum = |of: fn(&Candidate) -> usize| Reverse(members.iter().map(of).sum());
        let links = members.windows(2).map(|p| link(p[0].node, p[1].node));
        let links: Vec<Link> = links.collect();
        // These are conditions and not merits: such a subchain would give up copies, and still have
        // no data, commit nothing or be out of the clients' reach.
        let is_usable = count(|m| m.is_anchor) > 0
            && !links.contains(&Link::Failed)
            && !matches!(members[..], [only] if only.is_closed);
        is_usable.then(|| Score {
            in_sync: count(|m| m.is_in_sync),
            length: members.len(),
            doubtful_links: Reverse(links.iter().filter(|l| **l == Link::Doubtful).count()),
            unreliable_links: Reverse(links.iter().filter(|l| **l == Link::Unreliable).count()),
            probed: Reverse(count(|m| m.is_probed)),
            unreachable: sum(|m| m.unreachable),
            unreachable_inbound: sum(|m| m.unreachable_inbound),
            impaired: Reverse(count(|m| m.is_impaired)),
            positions,
        })
    });
    let best = subchain(scores.max()?.positions);
    Some(best.iter().map(|member| member.node).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: u64) -> Vec<Candidate> {
        let member = |node| Candidate {
            node: NodeId::new(node),
            is_in_sync: true,
            is_anchor: true,
            is_closed: false,
            is_probed: false,
            unreachable: 0,
            unreachable_inbound: 0,
            is_impaired: false,
        };
        (1..=count).map(member).collect()
    }

    fn chosen(members: &[Candidate], faults: &[(u64, u64, Link)]) -> Option<Vec<u64>> {
        let link = |a: NodeId, b: NodeId| {
            let fault = faults.iter().find(|f| (f.0, f.1) == (a.get(), b.get()));
            fault.map_or(Link::Working, |fault| fault.2)
        };
        Some(choose(members, link)?.iter().map(|n| n.get()).collect())
    }

    #[test]
    fn the_longest_subchain_wins_and_ties_keep_the_head() {
        let failed = |a, b| (a, b, Link::Failed);
        assert_eq!(chosen(&members(3), &[failed(1, 3)]), Some(vec![1, 2, 3]));
        assert_eq!(chosen(&members(3), &[failed(1, 2)]), Some(vec![1, 3]));
        let faults = [failed(2, 3), failed(2, 4)];
        assert_eq!(chosen(&members(5), &faults), Some(vec![1, 3, 4, 5]));
    }

    #[test]
    fn doubtful_links_and_other_faults_break_ties() {
        let faults = [(1, 2, Link::Failed), (1, 3, Link::Doubtful)];
        assert_eq!(chosen(&members(3), &faults), Some(vec![2, 3]));
        let changes: [fn(&mut Candidate); 5] = [
            |head| head.is_probed = true,
            |head| head.is_in_sync = false,
            |head| head.unreachable = 1,
            |head| head.unreachable_inbound = 1,
            |head| head.is_impaired = true,
        ];
        for change in changes {
            let mut members = members(3);
            change(&mut members[0]);
            assert_eq!(chosen(&members, &faults[..1]), Some(vec![2, 3]));
        }
    }

    #[test]
    fn a_subchain_needs_an_anchor_and_a_lone_member_an_open_port() {
        let (mut members, faults) = (members(2), [(1, 2, Link::Failed)]);
        members[0].is_closed = true;
        assert_eq!(chosen(&members, &faults), Some(vec![2]));
        members[1].is_anchor = false;
        assert_eq!(chosen(&members, &faults), None);
    }
}
