//! Debts of leases that others may still use (rules R3 and R4).
//!
//! A member that takes a newer epoch must not let that epoch commit anything
//! while a fellow may still serve reads under an older one, on the strength of
//! this member's promise. Leases: Gray and Cheriton, SOSP 1989.

use catena_proto::ids::{Epoch, NodeId};
use catena_proto::time::Mono;

/// What was promised in one epoch, to everybody in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Promise {
    pub(super) epoch: Epoch,
    pub(super) peers: Vec<NodeId>,
    pub(super) until: Mono,
}

/// What is owed, to whom, until when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LeaseWaits {
    waits: Vec<(NodeId, Mono)>,
    /// Owed to members that a restart forgot (R4): only time pays it.
    unknown_peers_until: Mono,
}

impl LeaseWaits {
    pub(super) fn add(&mut self, to: NodeId, until: Mono) {
        match self.waits.iter_mut().find(|(node, _)| *node == to) {
            Some((_, old)) => *old = (*old).max(until),
            None => self.waits.push((to, until)),
        }
    }

    pub(super) fn add_unknown_peers(&mut self, until: Mono) {
        self.unknown_peers_until = self.unknown_peers_until.max(until);
    }

    /// The fellow announced an epoch at least as new as ours: it serves no older one.
    pub(super) fn clear_peer(&mut self, peer: NodeId) {
        self.waits.retain(|(node, _)| *node != peer);
    }

    /// Drops what has run out.
    pub(super) fn expire(&mut self, now: Mono) {
        self.waits.retain(|(_, until)| *until > now);
        if self.unknown_peers_until <= now {
            self.unknown_peers_until = Mono::ZERO;
        }
    }

    pub(super) fn clear(&mut self) {
        self.waits.clear();
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.waits.is_empty() && self.unknown_peers_until.as_nanos() == 0
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.waits.iter().map(|(node, _)| *node)
    }

    /// When the next debt runs out.
    pub(super) fn next_end(&self) -> Option<Mono> {
        let unknown_peers_until =
            (self.unknown_peers_until != Mono::ZERO).then_some(self.unknown_peers_until);
        self.waits
            .iter()
            .map(|(_, until)| *until)
            .chain(unknown_peers_until)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debts_are_paid_by_announcement_or_time_and_a_blanket_by_time_only() {
        let mut lease_waits = LeaseWaits::default();
        lease_waits.add(NodeId::new(1), Mono::from_millis(10));
        lease_waits.add(NodeId::new(1), Mono::from_millis(5));
        lease_waits.add(NodeId::new(2), Mono::from_millis(20));
        lease_waits.expire(Mono::from_millis(9));
        assert_eq!(lease_waits.next_end(), Some(Mono::from_millis(10)));
        lease_waits.clear_peer(NodeId::new(1));
        lease_waits.expire(Mono::from_millis(20));
        assert!(lease_waits.is_empty());
        lease_waits.add_unknown_peers(Mono::from_millis(30));
        lease_waits.clear_peer(NodeId::new(1));
        assert!(!lease_waits.is_empty());
        lease_waits.expire(Mono::from_millis(30));
        assert!(lease_waits.is_empty());
    }
}
