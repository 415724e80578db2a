//! The order of pushes when the rate limit may not allow them all.

use std::collections::{BTreeSet, VecDeque};

use catena_proto::ids::NodeId;

use super::push_tracker::DuePush;

/// The number of pushes after which one for routing gets a turn, so that no node's routes fall
/// behind without bound.
const OVERTAKEN_MAX: u8 = 3;
const ROUTING: usize = Priority::Routing as usize;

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
    /// The number of pushes that have overtaken those for routing since their last turn.
    overtaken: u8,
}

#[derive(Debug, Default)]
struct Turns {
    due: VecDeque<Due>,
    served_last: NodeId,
}

impl PushOrder {
    /// Starts a step. `due` is ordered by node ID.
    pub(super) fn fill(&mut self, due: Vec<Due>, priority: impl Fn(&Due) -> Priority) {
        self.turns.iter_mut().for_each(|turns| turns.due.clear());
        for push in due {
            self.turns[priority(&push) as usize].due.push_back(push);
        }
        for Turns { due, served_last } in &mut self.turns {
            due.rotate_left(due.partition_point(|(node, _)| node <= served_last));
        }
    }

    /// Returns the index of the priority whose turn it is.
    fn current(&self) -> Option<usize> {
        let forced = (self.overtaken >= OVERTAKEN_MAX).then_some(ROUTING);
        let mut order = forced.into_iter().chain(0..self.turns.len());
        order.find(|index| !self.turns[*index].due.is_empty())
    }

    /// Returns the next push. It keeps its turn until [`Self::advance`], also into the next step.
    pub(super) fn peek(&self) -> Option<Due> {
        self.turns[self.current()?].due.front().cloned()
    }

    pub(super) fn advance(&mut self) {
        let Some(index) = self.current() else {
            return;
        };
        let overtakes = index != ROUTING && !self.turns[ROUTING].due.is_empty();
        self.overtaken = if overtakes { self.overtaken + 1 } else { 0 };
        let turns = &mut self.turns[index];
        if let Some((node, _)) = turns.due.pop_front() {
            turns.served_last = node;
        }
    }

    /// Returns the nodes that have not had their turn.
    pub(super) fn waiting(&self) -> BTreeSet<NodeId> {
        let due = self.turns.iter().flat_map(|turns| &turns.due);
        due.map(|(node, _)| *node).collect()
    }
}
