//! A replica's promises to respect the read leases of its peers (rules R1, R4).

use catena_proto::config::ChainConfig;
use catena_proto::ids::{Epoch, NodeId};
use catena_proto::limits;
use catena_proto::time::Mono;

/// A promise to respect the leases of all members of one epoch, until a deadline.
#[derive(Clone, Debug)]
struct Promise {
    epoch: Epoch,
    peers: Vec<NodeId>,
    until: Mono,
}

impl Promise {
    fn new(chain: &ChainConfig, until: Mono) -> Self {
        Self {
            epoch: chain.epoch,
            peers: chain.members.iter().map(|member| member.node).collect(),
            until,
        }
    }

    fn leases(&self) -> impl Iterator<Item = (NodeId, Mono)> {
        self.peers.iter().map(|peer| (*peer, self.until))
    }
}

#[derive(Clone, Debug)]
pub(in crate::replica) struct Promises {
    /// The promises of this process: at most one for each epoch, oldest first.
    made: Vec<Promise>,
    /// R4: the longest promise that an earlier process may have made, in the epoch on disk.
    forgotten: Option<Promise>,
    started: Mono,
}

impl Promises {
    /// Starts at `started`, when no earlier process could make a promise any more.
    pub(in crate::replica) fn new(started: Mono, on_disk: Option<&ChainConfig>) -> Self {
        // R4: promises are not persisted, which would cost a sync in each round. A start assumes
        // the longest one instead.
        let until = started.plus(limits::LEASE_MAX);
        Self {
            made: Vec::new(),
            forgotten: on_disk.map(|chain| Promise::new(chain, until)),
            started,
        }
    }

    pub(in crate::replica) const fn started(&self) -> Mono {
        self.started
    }

    /// Promises the members of `chain` to respect their leases until `until` at least.
    pub(super) fn make(&mut self, chain: &ChainConfig, until: Mono) {
        match self
            .made
            .last_mut()
            .filter(|last| last.epoch == chain.epoch)
        {
            // R1: rounds differ in length, and a short one must not end the promise of an earlier
            // one.
            Some(last) => last.until = last.until.max(until),
            None => self.made.push(Promise::new(chain, until)),
        }
    }

    pub(in crate::replica) fn expire(&mut self, now: Mono) {
        self.made.retain(|promise| promise.until > now);
    }

    /// Returns the holder and the end of each lease promised in an epoch before `epoch`.
    pub(super) fn before(&self, epoch: Epoch) -> impl Iterator<Item = (NodeId, Mono)> {
        let older = self.made.iter().filter(move |made| made.epoch < epoch);
        older.flat_map(Promise::leases)
    }

    /// Returns the holder and the end of each lease that an earlier process may have promised.
    pub(super) fn forgotten(&self, now: Mono) -> impl Iterator<Item = (NodeId, Mono)> {
        let valid = self.forgotten.iter().filter(move |made| now < made.until);
        valid.flat_map(Promise::leases)
    }

    /// Returns the end of the forgotten promises, if the process started in `epoch`.
    pub(super) fn forgotten_until(&self, epoch: Epoch) -> Option<Mono> {
        let forgotten = self.forgotten.as_ref()?;
        (forgotten.epoch == epoch).then_some(forgotten.until)
    }

    /// Breaks the promises of all epochs but `kept`. Only mutants do that.
    pub(super) fn break_except(&mut self, kept: Option<Epoch>) {
        self.made.retain(|promise| Some(promise.epoch) == kept);
    }
}
