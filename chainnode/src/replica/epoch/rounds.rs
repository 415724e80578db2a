//! The path of a lease round from the head to the tail and back (rule R1). `lease` and `promises`
//! have the state that a round changes.

use catena_proto::config::Role;
use catena_proto::ids::{Incarnation, LinkId};
use catena_proto::limits;
use catena_proto::message::Round;
use catena_proto::time::Mono;

use super::in_force::InForce;
use super::lease::{Lease, Source, lease_of, promise_until};
use super::promises::Promises;
use super::usage::Activity;
use crate::replica::link::receiver::UpLink;
use crate::replica::link::sender::DownLinks;
use crate::replica::mutant::ActiveMutant;
use crate::replica::{Mutant, ReplicaSettings};

/// A member's own lease, and its promises to respect those of the others.
#[derive(Clone, Debug)]
pub(in crate::replica) struct Rounds {
    lease: Lease,
    pub(super) promises: Promises,
    mutant: ActiveMutant,
}

impl Rounds {
    pub(in crate::replica) fn new(promises: Promises, mutant: ActiveMutant) -> Self {
        Self {
            lease: Lease::default(),
            promises,
            mutant,
        }
    }

    /// R1: returns the head's next round, which it must send to its successor.
    pub(in crate::replica) fn start(
        &mut self,
        now: Mono,
        config: &InForce,
        incarnation: Incarnation,
        settings: &ReplicaSettings,
        activity: Activity,
    ) -> Round {
        // The longest interval between two rounds of an active chain, plus half for jitter.
        let renewal = settings.round_every(Activity::Quiet) * 3 / 2;
        let lease_ms = self.lease.length_ms(settings.lease_ms(activity), renewal);
        if self.mutant.is(Mutant::PromisesToSilentMember) {
            self.lease.on_response();
        }
        let round = self.lease.start(now, incarnation, lease_ms);
        self.promise(now, config, round);
        if self.mutant.is(Mutant::LeaseBeforeCompletion) {
            self.lease.complete(round);
        }
        round
    }

    /// Handles a round that returns from the successor. Returns true if this head must start
    /// another one at once.
    pub(in crate::replica) fn on_up(
        &mut self,
        now: Mono,
        config: &InForce,
        round: Round,
        up: Option<&mut UpLink>,
    ) -> bool {
        // R4: a restarted member assumes that it has promised at most `L_max`.
        if lease_of(round) > limits::LEASE_MAX {
            return false;
        }
        // R2: the members downstream count their leases from their own sightings, which were later
        // than ours on the way down. This second promise covers them.
        self.promise(now, config, round);
        if !matches!(self.lease.source_of(round), Some(Source::ThisHead)) {
            self.send_back(round, up);
            return false;
        }
        // This head started the round, so every member has seen it.
        self.lease.on_return(now, round);
        // If the last round granted no lease, reads need not wait for the timer now that the chain
        // responds again.
        self.lease.is_probing()
    }

    /// Handles a lease round from upstream (R1): promises to respect its lease and, if the round is
    /// new here, forwards it to the successor or, at the tail, sends it back upstream.
    pub(in crate::replica) fn on_down(
        &mut self,
        now: Mono,
        config: &InForce,
        (round, via): (Round, LinkId),
        up: Option<&mut UpLink>,
        down: &mut DownLinks,
    ) {
        // R4: a longer promise could outlast the wait that follows a restart.
        if lease_of(round) > limits::LEASE_MAX {
            return;
        }
        // R1: the promise comes before the round moves on, so a complete round proves that every
        // member has promised.
        self.promise(now, config, round);
        if !self.lease.on_down(now, round, via) {
            return;
        }
        if self.mutant.is(Mutant::LeaseBeforeCompletion) {
            self.lease.complete(round);
        }
        match config.role() {
            Some(Role::Middle) => down.forward_round(round),
            Some(Role::Tail) => self.send_back(round, up),
            Some(Role::Head | Role::Solo) | None => {}
        }
    }

    /// Returns a round upstream, on the link on which it arrived.
    fn send_back(&self, round: Round, up: Option<&mut UpLink>) {
        if let Some(Source::Link(via)) = self.lease.source_of(round)
            && let Some(up) = up
        {
            up.return_round(round, via);
        }
    }

    /// Records this replica's promise to respect the lease that `round` grants to the members of
    /// this epoch (R1).
    fn promise(&mut self, now: Mono, config: &InForce, round: Round) {
        if let Some(chain) = config.chain() {
            self.promises.make(chain, promise_until(now, round));
        }
    }

    pub(in crate::replica) const fn lease(&self) -> &Lease {
        &self.lease
    }

    pub(in crate::replica) const fn promises(&self) -> &Promises {
        &self.promises
    }

    /// Gives up the lease, which holds only in one epoch (R2). The promises stay.
    pub(in crate::replica) fn end_lease(&mut self) {
        self.lease = Lease::default();
    }

    /// Records at the head that a new link has opened, so that the next round has its full length.
    pub(in crate::replica) const fn on_link(&mut self) {
        self.lease.on_response();
    }

    /// Extends the lease by a round that has returned to the head (R2).
    pub(in crate::replica) fn on_completed(&mut self, round: Round) {
        self.lease.complete(round);
    }
}
