//! The timer that repeats a replica's messages until they have a response.

use catena_proto::config::ChainPhase;
use catena_proto::message::Body;
use catena_proto::time::Mono;

use super::receiver::UpLink;
use crate::replica::{Outputs, Replica};

impl Replica {
    /// Resends what has had no response: announcements, `Hello`, chunk requests, keepalives and
    /// `Follow`.
    pub(in crate::replica) fn on_retry_timer(&mut self, now: Mono, out: &mut Outputs) {
        // C5: after `L_max` no peer holds an old lease, so a dead peer does not get announcements
        // forever.
        if self.announcements.is_due(now) || !self.lease_waits.is_empty() {
            self.announce(out);
        }
        for peer in self.links.down.awaiting_welcome().collect::<Vec<_>>() {
            self.send_config_to_new_peer(peer, out);
            self.downstream().send_hello(now, peer, out);
        }
        self.broadcast_config(out);
        self.poll_uplink(now, out);
        self.poll_install(out);
        // M4: a learner without a source asks a member to be one.
        if self.seeks_source()
            && !self.meta.is_fenced()
            && let Some(chain) = self.config.chain()
            && chain.phase == ChainPhase::Serving
        {
            let source = self.links.learner.next_source(chain);
            let (disk, incarnation) = (self.id.disk, self.id.incarnation);
            self.send(source, Body::Follow { disk, incarnation }, out);
            self.timers.arm_retry(now, out);
        }
        self.links.log_pins.expire(now);
    }

    /// Repeats an overdue chunk request, and runs a learner's periodic checks.
    fn poll_uplink(&mut self, now: Mono, out: &mut Outputs) {
        let Some(up) = &mut self.links.up else { return };
        up.poll_keepalive(now);
        if up.is_learner() {
            let has_caught_up = !up.is_transferring()
                && self.links.catch_up.progress(now, self.log.last()).is_none();
            let (applied, commit) = (self.state.applied(), self.positions.commit());
            self.links
                .learner
                .sample_engine_lag(now, applied, commit, has_caught_up);
        }
        if up
            .transfer_mut()
            .is_some_and(|transfer| transfer.is_overdue(now))
        {
            self.links.request_chunk(now, &self.config, out);
        }
    }

    /// Returns true while any message may need resending. Otherwise the timer rests, so that
    /// thousands of idle replicas cost no wake-ups.
    pub(in crate::replica) fn awaits_response(&self, now: Mono) -> bool {
        self.announcements.is_due(now)
            || self.links.up().is_some_and(UpLink::is_transferring)
            || self.follows_source()
            || self.seeks_source()
            || self.must_install()
            || self.is_broadcasting_config()
            || !self.lease_waits.is_empty()
            || !self.links.log_pins.is_empty()
            || self.links.down.awaiting_welcome().next().is_some()
    }
}
