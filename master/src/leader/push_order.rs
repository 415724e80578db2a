//! The order of pushes when the rate limit may not allow them all.

use std::collections::{BTreeSet, VecDeque};

use catena_proto::ids::NodeId;

use super::push_tracker::DuePush;

/// The number of pushes that may overtake pushes of a lower priority before one of the latter is
/// sent, so that no node waits without bound.
const OVERTAKEN_MAX: u8 = 3;

type Due = (NodeId, DuePush);

/// The priority of a push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// The node lacks an earlier push, so its deadline as a stale node is running.
    Overdue,
    /// A change concerns the node.
    Concerned,
    /// The node needs the changes only for routing.
    Routing,
}

/// The turns of the nodes. Each priority resumes after the last node that it served.
#[derive(Debug, Default)]
pub(super) struct PushOrder {
    turns: [Turns; 3],
}

#[derive(Debug, Default)]
struct Turns {
    due: VecDeque<Due>,
    served_last: NodeId,
    /// The number of pushes that have overtaken these since their last turn.
    overtaken: u8,
}

impl PushOrder {
    /// Starts a step. `due` is ordered by node ID.
    pub(super) fn fill(&mut self, due: Vec<Due>, priority: impl Fn(&Due) -> Priority) {
        self.turns.iter_mut().for_each(|turns| turns.due.clear());
        for push in due {
            self.turns[priority(&push) as usize].due.push_back(push);
        }
        for Turns {
            due, served_last, ..
        } in &mut self.turns
        {
            // While the config keeps changing, the nodes with the lowest IDs would otherwise use up
            // the rate limit in every step.
            due.rotate_left(due.partition_point(|(node, _)| node <= served_last));
        }
    }

    /// Returns the index of the priority whose turn it is.
    fn current(&self) -> Option<usize> {
        let waiting = || (0..self.turns.len()).filter(|index| !self.turns[*index].due.is_empty());
        let forced = waiting().find(|index| self.turns[*index].overtaken >= OVERTAKEN_MAX);
        forced.or_else(|| waiting().next())
    }

    /// Returns the next push. It keeps its turn until [`Self::advance`], also into the next step.
    pub(super) fn peek(&self) -> Option<Due> {
        self.turns[self.current()?].due.front().cloned()
    }

    pub(super) fn advance(&mut self) {
        let Some(index) = self.current() else {
            return;
        };
        for lower in &mut self.turns[index + 1..] {
            lower.overtaken = if lower.due.is_empty() {
                0
            } else {
                lower.overtaken.saturating_add(1)
            };
        }
        let turns = &mut self.turns[index];
        turns.overtaken = 0;
        if let Some((node, _)) = turns.due.pop_front() {
            turns.served_last = node;
        }
    }

    /// Forgets how long the lower priorities have waited. Only a mutant does that.
    pub(super) fn forget_overtaking(&mut self) {
        self.turns.iter_mut().for_each(|turns| turns.overtaken = 0);
    }

    /// Returns the nodes that have not had their turn.
    pub(super) fn waiting(&self) -> BTreeSet<NodeId> {
        let due = self.turns.iter().flat_map(|turns| &turns.due);
        due.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::ConfigPosition;

    use super::*;

    #[test]
    fn no_priority_starves_while_higher_ones_are_always_due() {
        let priorities = [Priority::Overdue, Priority::Concerned, Priority::Routing];
        let (mut order, mut served) = (PushOrder::default(), [0; 3]);
        for _ in 0..50 {
            let due =
                (0..3).map(|node| (NodeId::new(node), DuePush::Since(ConfigPosition::default())));
            order.fill(due.collect(), |(node, _)| priorities[node.get() as usize]);
            let (node, _) = order.peek().expect("a push is due");
            served[node.get() as usize] += 1;
            order.advance();
        }
        assert_eq!(served, [30, 10, 10]);
    }
}
