//! A node that follows a chain without being a member: its search for a source (rule M4).

use catena_proto::limits;
use catena_proto::message::Body;
use catena_proto::time::Mono;

use crate::replica::{Outputs, Replica, Timer};

/// The requests that each source gets before the next is tried, since a response may be in flight.
const ATTEMPTS_PER_SOURCE: usize = 4;

#[derive(Clone, Debug, Default)]
pub(in crate::replica) struct Learner {
    /// True if the masters want this node to follow.
    is_wanted: bool,
    /// The number of `Follow` requests sent, which selects the next source.
    attempts: usize,
}

impl Learner {
    pub(in crate::replica) const fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    pub(in crate::replica) const fn stop(&mut self) {
        self.is_wanted = false;
    }
}

impl Replica {
    pub(in crate::replica) fn on_learn(&mut self, on: bool) {
        self.learner.is_wanted = on;
        if !on && self.role().is_none() {
            self.up = None;
        }
    }

    /// Returns true for a learner without a link.
    pub(super) fn seeks_source(&self) -> bool {
        self.learner.is_wanted && self.role().is_none() && self.up.is_none()
    }

    /// Asks a member to be the source: the tail first, then the others round-robin.
    pub(super) fn follow(&mut self, now: Mono, out: &mut Outputs) {
        if !self.seeks_source() || self.is_fenced() {
            return;
        }
        let Some(chain) = self.chain().filter(|_| self.serving_phase()) else {
            return;
        };
        let members = chain.members.len();
        let from_tail = (self.learner.attempts / ATTEMPTS_PER_SOURCE) % members;
        let source = chain.members[members - 1 - from_tail].node;
        self.learner.attempts += 1;
        let (disk, incarnation) = (self.id.disk, self.id.incarnation);
        self.send(source, Body::Follow { disk, incarnation }, out);
        self.timers
            .arm(Timer::Retry, now.plus(limits::RETRY_INTERVAL), out);
    }
}
