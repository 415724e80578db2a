//! Waiting for the read leases of older epochs to expire (rules R3 and R4).
//!
//! A member that enters a newer epoch must not let that epoch commit while a peer may still serve
//! reads in an older one, under a lease that this member promised to respect. Released names call
//! such a wait a "debt". Leases: Gray and Cheriton, SOSP 1989.

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, NodeId};
use catena_proto::time::Mono;

use super::promises::Promises;
use crate::replica::log::meta_writes::MetaWrites;
use crate::replica::mutant::ActiveMutant;
use crate::replica::timers::Timers;
use crate::replica::{Event, Meta, Mutant, Outputs, Timer};

/// The peers whose old leases may still be valid, each with its deadline.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) struct LeaseWaits {
    waits: Vec<(NodeId, Mono)>,
    /// Deadline of a wait for peers that were forgotten in a restart (R4). Only time ends it.
    unknown_peers_until: Mono,
}

impl LeaseWaits {
    /// Starts to wait for each peer of an older epoch whose lease this replica has promised to
    /// respect, if that promise is still valid (R3).
    pub(super) fn enter_epoch(
        &mut self,
        now: Mono,
        me: NodeId,
        (old_epoch, chain): (Epoch, &ChainConfig),
        promises: &mut Promises,
        mutant: ActiveMutant,
    ) {
        if mutant.is(Mutant::DebtForgottenAtSecondChange) {
            self.waits.clear();
            promises.break_except(Some(old_epoch));
        }
        promises.expire(now);
        let removed_only = mutant.is(Mutant::DebtToRemovedOnly);
        if !mutant.is(Mutant::NoDebt) {
            for (peer, until) in promises.before(chain.epoch) {
                // R3: a peer that stays a member counts too. It may not know the new epoch yet, and
                // would serve reads from a log that no longer gets every write.
                if peer != me && (!removed_only || chain.position(peer).is_none()) {
                    self.add(peer, until);
                }
            }
            if removed_only {
                promises.break_except(None);
            }
            // R4: promises made before this process started may still be valid.
            if !mutant.is(Mutant::DebtForgottenByRestart) {
                for (peer, until) in promises.forgotten(now).filter(|(peer, _)| *peer != me) {
                    self.add(peer, until);
                }
            }
        }
    }

    pub(in crate::replica) fn add(&mut self, to: NodeId, until: Mono) {
        match self.waits.iter_mut().find(|(node, _)| *node == to) {
            Some((_, old)) => *old = (*old).max(until),
            None => self.waits.push((to, until)),
        }
    }

    pub(super) fn add_unknown_peers(&mut self, until: Mono) {
        self.unknown_peers_until = self.unknown_peers_until.max(until);
    }

    /// Ends the wait for a peer that announced our epoch or a newer one, and so serves no older
    /// one.
    pub(super) fn clear_peer(&mut self, peer: NodeId) {
        self.waits.retain(|(node, _)| *node != peer);
    }

    /// R3: drops expired waits.
    pub(in crate::replica) fn advance(
        &mut self,
        now: Mono,
        timers: &mut Timers,
        out: &mut Outputs,
    ) {
        self.expire(now);
        if let Some(at) = self.next_end() {
            timers.arm(Timer::Debt, at, out);
        }
    }

    /// Persists in `Meta::paid` that no wait is left in `epoch`, once that is so.
    pub(in crate::replica) fn mark_paid(
        &self,
        epoch: Epoch,
        meta: &mut MetaWrites,
        out: &mut Outputs,
    ) {
        // Only for the current epoch: a newer one that is being persisted has its own lease waits.
        let is_unmarked = |meta: &Meta| meta.chain.epoch == epoch && meta.paid != epoch;
        if self.is_empty() && epoch > Epoch::ZERO && meta.newest().is_some_and(is_unmarked) {
            // R4: a restart in this epoch then needs no lease wait.
            meta.change(out, |meta| meta.paid = epoch);
            out.events.push(Event::DebtsPaid { epoch });
        }
    }

    /// Drops the waits whose deadline has passed.
    fn expire(&mut self, now: Mono) {
        self.waits.retain(|(_, until)| *until > now);
        if self.unknown_peers_until <= now {
            self.unknown_peers_until = Mono::ZERO;
        }
    }

    pub(in crate::replica) const fn is_empty(&self) -> bool {
        self.waits.is_empty() && self.unknown_peers_until.as_nanos() == 0
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = NodeId> {
        self.waits.iter().map(|(node, _)| *node)
    }

    /// Returns the earliest deadline.
    pub(in crate::replica) fn next_end(&self) -> Option<Mono> {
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
    fn a_wait_ends_by_announcement_or_time_and_for_unknown_peers_by_time_only() {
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
