//! The epochs that a replica and its peers know of each other (rules C3, C5).

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::ids::{Epoch, NodeId};
use catena_proto::limits;
use catena_proto::message::Body;
use catena_proto::time::Mono;

use super::in_force::InForce;
use crate::replica::Outputs;

/// Minimum interval between two `Refuse` messages to one peer for the same epoch.
const REFUSE_EVERY: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Announcements {
    /// The newest epoch that each peer is known to have persisted. It never decreases.
    peer_epochs: BTreeMap<NodeId, Epoch>,
    /// The peers that have not confirmed our epoch since we entered it: sorted, distinct, and
    /// without this node.
    unconfirmed: Vec<NodeId>,
    /// The time after which all leases of older epochs are over, so that no peer needs ours.
    until: Mono,
    /// The epoch and the time of the last `Refuse` to each peer.
    refused: BTreeMap<NodeId, (Epoch, Mono)>,
}

impl Announcements {
    /// Begins to announce a new epoch to `peers`.
    pub(in crate::replica) fn begin(&mut self, now: Mono, own: NodeId, mut peers: Vec<NodeId>) {
        peers.sort();
        peers.dedup();
        peers.retain(|peer| *peer != own);
        self.unconfirmed = peers;
        self.until = now.plus(limits::LEASE_MAX);
    }

    pub(in crate::replica) fn stop(&mut self) {
        self.unconfirmed.clear();
    }

    pub(in crate::replica) fn unconfirmed(&self) -> &[NodeId] {
        &self.unconfirmed
    }

    /// Returns true if a peer has yet to respond, and may still hold an old lease.
    pub(in crate::replica) fn is_due(&self, now: Mono) -> bool {
        !self.unconfirmed.is_empty() && now < self.until
    }

    /// Records that `peer` has persisted `epoch`. Returns true if that was unknown, and `epoch` is
    /// at least our epoch `own`.
    pub(in crate::replica) fn record(&mut self, peer: NodeId, epoch: Epoch, own: Epoch) -> bool {
        let known = self.peer_epochs.entry(peer).or_insert(Epoch::ZERO);
        let confirms = epoch > *known && epoch >= own;
        *known = epoch.max(*known);
        if confirms {
            self.unconfirmed.retain(|other| *other != peer);
        }
        confirms
    }

    /// Returns the peers that have persisted `epoch` or a newer one.
    pub(super) fn peers_in(&self, epoch: Epoch) -> impl Iterator<Item = NodeId> {
        let known = self.peer_epochs.iter();
        known.filter_map(move |(peer, known)| (*known >= epoch).then_some(*peer))
    }

    /// C3: sends the config in force to a peer that is in another epoch.
    pub(in crate::replica) fn refuse(
        &mut self,
        now: Mono,
        to: NodeId,
        config: &InForce,
        out: &mut Outputs,
    ) {
        let Some(chain) = config.chain() else { return };
        let epoch = chain.epoch;
        // A peer in another epoch may have many frames in flight, and one config serves for all.
        let is_recent = |&(last, at): &(Epoch, Mono)| last == epoch && now.since(at) < REFUSE_EVERY;
        if self.refused.get(&to).is_some_and(is_recent) {
            return;
        }
        self.refused.insert(to, (epoch, now));
        config.send(to, Body::Refuse(Box::new(chain.clone())), out);
    }
}
