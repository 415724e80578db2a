//! The timer that repeats a replica's unanswered messages.

use catena_proto::limits;
use catena_proto::time::Mono;

use super::uplink::UpLink;
use crate::replica::{Outputs, Replica, Timer};

impl Replica {
    /// Resends unanswered messages: announcements, `Hello`, chunk requests, keepalives and
    /// `Follow`.
    pub(in crate::replica) fn on_retry_timer(&mut self, now: Mono, out: &mut Outputs) {
        if self.announcements.is_due(now) || !self.lease_waits.is_empty() {
            self.announce(out);
        }
        for peer in self.down.unanswered().collect::<Vec<_>>() {
            self.introduce_chain(peer, out);
            self.send_hello(now, peer, out);
        }
        self.spread_config(out);
        self.retry_chunk_request(now, out);
        self.send_keepalive(now);
        self.watch_engine(now);
        self.follow(now, out);
        self.log_pins.expire(now);
    }

    /// Keeps the retry timer armed while any message may need resending.
    pub(in crate::replica) fn arm_retry(&mut self, now: Mono, out: &mut Outputs) {
        let announcing = self.announcements.is_due(now);
        let transferring = self.up.as_ref().is_some_and(UpLink::is_transferring);
        let following = self.up.as_ref().is_some_and(|up| up.learner);
        let seeking = self.seeks_source();
        if announcing
            || transferring
            || following
            || seeking
            || self.is_spreading_config()
            || !self.lease_waits.is_empty()
            || !self.log_pins.is_empty()
            || self.down.unanswered().next().is_some()
        {
            let at = now.plus(limits::RETRY_INTERVAL);
            if !self.timers.is_armed(Timer::Retry) {
                self.timers.arm(Timer::Retry, at, out);
            }
        }
    }
}
