//! The path of a lease round from the head to the tail and back, and the timer that starts it (rule
//! R1). `lease` and `promises` have the state that a round changes.

use catena_proto::config::Role;
use catena_proto::ids::LinkId;
use catena_proto::limits;
use catena_proto::message::Round;
use catena_proto::time::Mono;

use super::lease::{Source, lease_of, promise_until};
use super::usage::Activity;
use crate::replica::{Mutant, Outputs, Replica, Timer};

impl Replica {
    /// Handles the head's round timer: starts a lease round (R1), closes idle sessions and expires
    /// keys.
    pub(in crate::replica) fn on_round_timer(&mut self, now: Mono, out: &mut Outputs) {
        if !self.starts_rounds() {
            return;
        }
        self.start_round(now);
        self.poll_merge(now, out);
        if self.write_refusal().is_none() {
            self.close_idle_sessions(now, out);
            self.poll_expiry(now, out);
        }
    }

    /// Arms the round timer. Rounds of all shards are aligned in time, so that they share frames
    /// (R1).
    pub(in crate::replica) fn arm_round(&mut self, now: Mono, out: &mut Outputs) {
        if self.starts_rounds() && !self.timers.is_armed(Timer::Round) {
            let activity = self.usage.begin_interval(now, self.commit(), self.last());
            let at = now.next(self.settings.round_every(activity));
            self.timers.arm(Timer::Round, at, out);
        }
    }

    fn starts_rounds(&self) -> bool {
        self.is_head() && self.serving_phase() && !self.is_fenced()
    }

    /// Records a request or an epoch change. An idle chain then gets shorter leases, so its next
    /// round is brought forward.
    pub(in crate::replica) fn record_activity(&mut self, now: Mono, out: &mut Outputs) {
        let was_idle = self.usage.on_use(now);
        if was_idle && self.starts_rounds() {
            let at = now.next(self.settings.round_every(Activity::Quiet));
            self.timers.arm(Timer::Round, at, out);
        }
    }

    /// R1: the head starts a lease round on the current link.
    pub(in crate::replica) fn start_round(&mut self, now: Mono) {
        // A solo member needs no lease. Without a link, a round could not complete, and its promise
        // would only delay the next epoch (R3).
        if self.role() != Some(Role::Head) || self.down.live_successor().is_none() {
            return;
        }
        let activity = self.usage.activity(now, self.commit(), self.last());
        let configured_ms = self.settings.lease_ms(activity);
        // The longest interval between two rounds of an active chain, plus half for jitter.
        let renewal = self.settings.round_every(Activity::Quiet) * 3 / 2;
        let lease_ms = self.lease.length_ms(configured_ms, renewal);
        if self.has_mutant(Mutant::PromisesToSilentMember) {
            self.lease.on_response();
        }
        let round = self.lease.start(now, self.id.incarnation, lease_ms);
        self.promise(now, round);
        if self.has_mutant(Mutant::LeaseBeforeCompletion) {
            self.lease.complete(round);
        }
        self.down.forward_round(round);
    }

    /// Handles a round that returns from the successor.
    pub(in crate::replica) fn on_round_up(&mut self, now: Mono, round: Round) {
        // R4: a restarted member assumes that it has promised at most `L_max`.
        if lease_of(round) > limits::LEASE_MAX {
            return;
        }
        // R2: the members downstream count their leases from their own sightings, which were later
        // than ours on the way down. This second promise covers them.
        self.promise(now, round);
        match self.lease.source_of(round) {
            // This head started the round, so every member has seen it.
            Some(Source::ThisHead) => {
                self.lease.on_return(now, round);
                // The chain responds again, but its last round granted no lease. Reads need not
                // wait for the timer.
                if self.lease.is_probing() {
                    self.start_round(now);
                }
            }
            Some(Source::Link(_)) => self.return_round(round),
            None => {}
        }
    }

    /// Handles a lease round from upstream (R1): promises to respect its lease and, if the round is
    /// new here, forwards it to the successor or, at the tail, sends it back upstream.
    pub(in crate::replica) fn on_round_down(&mut self, now: Mono, round: Round, via: LinkId) {
        if lease_of(round) > limits::LEASE_MAX {
            return;
        }
        // R1: the promise comes before the round moves on, so a complete round proves that every
        // member has promised.
        self.promise(now, round);
        if !self.lease.on_down(now, round, via) {
            return;
        }
        if self.has_mutant(Mutant::LeaseBeforeCompletion) {
            self.lease.complete(round);
        }
        match self.role() {
            Some(Role::Middle) => self.down.forward_round(round),
            Some(Role::Tail) => self.return_round(round),
            Some(Role::Head | Role::Solo) | None => {}
        }
    }

    /// Returns a round upstream, on the link on which it arrived.
    fn return_round(&mut self, round: Round) {
        if let Some(Source::Link(via)) = self.lease.source_of(round)
            && let Some(up) = &mut self.up
        {
            up.return_round(round, via);
        }
    }

    /// Records this replica's promise to respect the lease that `round` grants to the members of
    /// this epoch (R1).
    fn promise(&mut self, now: Mono, round: Round) {
        if let Some(chain) = self.config.chain() {
            self.promises.make(chain, promise_until(now, round));
        }
    }
}
