//! The model of the lease rules R1 to R4.
//!
//! The head sends a lease *round* down the chain and back. A member that receives a round opens a
//! *window*: the period of its lease, if the round completes. It also *promises* to respect the
//! leases of the other members. On entering a newer epoch, it is in a *lease wait* until its
//! promises have expired or its peers have announced that epoch.

use super::mutation::Mutation;
use super::rules::Rules;
use super::state::{EPOCHS, ROUNDS, State, Windows, window, windows_of};

impl Rules {
    /// R1: the head starts a lease round, which counts as its own receipt of that round.
    pub(super) fn start_round(self, state: &mut State, head: u8) {
        let epoch = state.node(head).epoch;
        let round = state.rounds_started() + 1;
        state.rounds[usize::from(round) - 1] = epoch;
        Self::open_window(state, head, round);
        Self::promise(state, head, epoch);
        if let Some(below) = self.live_successor(state, head) {
            state.node_mut(below).round_in = round;
        }
    }

    /// R1, R2: a member receives a lease round from upstream. It forwards the round only the first
    /// time, on its current link.
    pub(super) fn on_round_down(self, state: &mut State, node: u8) {
        let round = std::mem::take(&mut state.node_mut(node).round_in);
        let epoch = state.round_epoch(round);
        let first = round > state.node(node).seen;
        if first {
            Self::open_window(state, node, round);
        }
        Self::promise(state, node, epoch);
        if !first {
            return;
        }
        if state
            .config(epoch)
            .members()
            .last()
            .is_some_and(|tail| tail.node == node)
        {
            state.node_mut(node).round_out = round;
        } else if let Some(below) = self.live_successor(state, node) {
            state.node_mut(below).round_in = round;
        }
    }

    /// R1: a member receives a lease round back from downstream. At the head, this completes the
    /// round.
    pub(super) fn on_round_up(self, state: &mut State, from: u8, to: u8) {
        let round = std::mem::take(&mut state.node_mut(from).round_out);
        let epoch = state.round_epoch(round);
        if !self.is(Mutation::PromiseOnlyDown) {
            Self::promise(state, to, epoch);
        }
        let head = state.config(epoch).position(to) == Some(0);
        let node = state.node_mut(to);
        if head {
            node.complete = node.complete.max(round);
        } else if node.linked {
            node.round_out = round;
        }
    }

    /// R2: opens the node's lease window when it first receives `round`. Promises that were made
    /// earlier do not cover the new window.
    fn open_window(state: &mut State, node: u8, round: u8) {
        state.node_mut(node).seen = round;
        Self::close_windows(state, window(node, round));
        state.windows |= window(node, round);
    }

    /// R1: records the node's promise to respect every lease that can result from a window that is
    /// now open in `epoch`.
    fn promise(state: &mut State, node: u8, epoch: u8) {
        let of_epoch = (1..=ROUNDS as u8).filter(|round| state.round_epoch(*round) == epoch);
        let mask = of_epoch.fold(0, |mask, round| {
            (0..state.nodes.len() as u8).fold(mask, |mask, id| mask | window(id, round))
        });
        let open = state.windows & mask;
        state.node_mut(node).promises[usize::from(epoch)] = open;
    }

    /// Closes the lease windows in `closed`, and removes them from the promises of all nodes.
    pub(super) fn close_windows(state: &mut State, closed: Windows) {
        state.windows &= !closed;
        for node in &mut state.nodes {
            node.promises
                .iter_mut()
                .for_each(|promise| *promise &= !closed);
            node.forgotten_promises &= !closed;
        }
    }

    /// Returns the lease windows whose end some node waits for. Closing any other window would
    /// enable no step.
    pub(super) fn awaited_windows(self, state: &State) -> Windows {
        let waits = state
            .nodes
            .iter()
            .filter(|node| node.up)
            .fold(0, |mask, node| {
                let waiting = (0..=EPOCHS).filter(|epoch| node.waiting_for[*epoch] != 0);
                let mask = waiting.fold(mask, |mask, epoch| mask | node.promises[epoch]);
                if node.restart_wait {
                    mask | node.forgotten_promises
                } else {
                    mask
                }
            });
        // M4: a node is appended only after it has been up for longer than L_max.
        let spares = (0..self.bounds.nodes).filter(|id| {
            state.newest < self.bounds.epochs && state.config(state.newest).position(*id).is_none()
        });
        spares.fold(waits, |mask, id| mask | state.node(id).forgotten_promises)
    }

    /// R2: returns true if the node holds a lease.
    pub(super) fn has_lease(self, state: &State, id: u8) -> bool {
        let node = state.node(id);
        (1..=ROUNDS as u8).any(|round| {
            let of_epoch =
                state.round_epoch(round) == node.epoch || self.is(Mutation::LeaseSurvivesEpoch);
            let covered = round <= node.complete
                || self.is(Mutation::LeaseBeforeCompletion)
                || (self.is(Mutation::CompletionCoversLater) && node.complete != 0);
            state.windows & window(id, round) != 0 && of_epoch && covered
        })
    }

    /// R3, R4: makes a node that enters a newer epoch wait for the leases of the previous epoch to
    /// expire.
    pub(super) fn start_lease_wait(self, state: &mut State, id: u8, epoch: u8) {
        let before = state.node(id).epoch;
        if !self.is(Mutation::LeaseSurvivesEpoch) {
            Self::close_windows(state, windows_of(id));
        }
        let newer = state.config(epoch).mask();
        let mut peers = if before == 0 {
            0
        } else {
            state.config(before).mask() & !(1 << id)
        };
        if self.is(Mutation::DebtToRemovedOnly) {
            peers &= !newer;
        }
        let node = state.node_mut(id);
        if self.is(Mutation::DebtForgottenAtSecondChange) {
            node.waiting_for = [0; EPOCHS + 1];
        }
        let at = usize::from(before);
        if node.promises[at] & !windows_of(id) != 0 && !self.is(Mutation::NoDebt) {
            node.waiting_for[at] = peers;
        }
        node.restart_wait |= node.forgotten_promises != 0;
    }

    /// R4: a crash erases the node's lease promises, so after a restart the node must assume that
    /// they all still hold.
    pub(super) fn forget_promises(self, state: &mut State, id: u8) {
        Self::close_windows(state, windows_of(id));
        let node = state.node_mut(id);
        let all = node
            .promises
            .iter()
            .fold(node.forgotten_promises, |mask, promise| mask | promise);
        node.forgotten_promises = if self.is(Mutation::DebtForgottenByRestart) {
            0
        } else {
            all
        };
        node.promises = [0; EPOCHS + 1];
        node.waiting_for = [0; EPOCHS + 1];
        node.restart_wait = node.wait_cleared != node.epoch && node.forgotten_promises != 0;
    }

    /// Ends the lease waits whose promises have expired, or whose peers have announced the epoch
    /// (R3, C5).
    pub(super) fn settle_lease_waits(state: &mut State, id: u8) {
        let own = state.node(id).epoch;
        let announced = (0..state.nodes.len() as u8)
            .filter(|peer| state.node(*peer).epoch >= own)
            .fold(0, |mask, peer| mask | 1 << peer);
        let node = state.node_mut(id);
        for epoch in 0..=EPOCHS {
            let over = node.promises[epoch] & !windows_of(id) == 0;
            node.waiting_for[epoch] = if over {
                0
            } else {
                node.waiting_for[epoch] & !announced
            };
            // A promise of an older epoch has no further effect once the node waits for no peer.
            if epoch != usize::from(own) && node.waiting_for[epoch] == 0 {
                node.promises[epoch] = 0;
            }
        }
        node.restart_wait &= node.forgotten_promises != 0;
    }

    /// Returns true if the node is waiting for old leases to expire.
    pub(super) fn is_in_lease_wait(state: &State, id: u8) -> bool {
        let node = state.node(id);
        node.restart_wait || node.waiting_for.iter().any(|waiting_for| *waiting_for != 0)
    }
}
