//! The timer that repeats a replica's messages until they have a response.

use catena_proto::limits;
use catena_proto::message::Body;
use catena_proto::time::Mono;

use super::receiver::UpLink;
use crate::replica::{Outputs, Replica, Timer};

impl Replica {
    /// Resends what has had no response: announcements, `Hello`, chunk requests, keepalives and
    /// `Follow`.
    pub(in crate::replica) fn on_retry_timer(&mut self, now: Mono, out: &mut Outputs) {
        // C5: after `L_max` no peer holds an old lease, so a dead peer does not get announcements
        // forever.
        if self.announcements.is_due(now) || !self.lease_waits.is_empty() {
            self.announce(out);
        }
        for peer in self.down.awaiting_welcome().collect::<Vec<_>>() {
            self.send_config_to_new_peer(peer, out);
            self.send_hello(now, peer, out);
        }
        self.broadcast_config(out);
        self.poll_uplink(now, out);
        self.poll_install(out);
        self.follow(now, out);
        self.log_pins.expire(now);
    }

    /// Repeats an overdue chunk request, and runs a learner's periodic checks.
    fn poll_uplink(&mut self, now: Mono, out: &mut Outputs) {
        let Some(up) = &mut self.up else { return };
        up.poll_keepalive(now);
        if up.is_learner() {
            let has_caught_up =
                !up.is_transferring() && self.catch_up.progress(now, self.log.last()).is_none();
            let (applied, commit) = (self.state.applied(), self.positions.commit());
            self.learner
                .sample_engine_lag(now, applied, commit, has_caught_up);
        }
        if up
            .transfer_mut()
            .is_some_and(|transfer| transfer.is_overdue(now))
        {
            self.request_chunk(now, out);
        }
    }

    /// M4: asks a member to be the source, if this is a learner without one.
    fn follow(&mut self, now: Mono, out: &mut Outputs) {
        if self.seeks_source()
            && !self.is_fenced()
            && self.serving_phase()
            && let Some(chain) = self.config.chain()
        {
            let source = self.learner.next_source(chain);
            let (disk, incarnation) = (self.id.disk, self.id.incarnation);
            self.send(source, Body::Follow { disk, incarnation }, out);
            self.timers
                .arm(Timer::Retry, now.plus(limits::RETRY_INTERVAL), out);
        }
    }

    /// Keeps the retry timer armed while any message may need resending.
    pub(in crate::replica) fn arm_retry(&mut self, now: Mono, out: &mut Outputs) {
        let announcing = self.announcements.is_due(now);
        let transferring = self.up.as_ref().is_some_and(UpLink::is_transferring);
        let following = self.follows_source();
        let seeking = self.seeks_source();
        // Otherwise the timer rests, so that thousands of idle replicas cost no wake-ups.
        if announcing
            || transferring
            || following
            || seeking
            || self.must_install()
            || self.is_broadcasting_config()
            || !self.lease_waits.is_empty()
            || !self.log_pins.is_empty()
            || self.down.awaiting_welcome().next().is_some()
        {
            let at = now.plus(limits::RETRY_INTERVAL);
            if !self.timers.is_armed(Timer::Retry) {
                self.timers.arm(Timer::Retry, at, out);
            }
        }
    }
}
