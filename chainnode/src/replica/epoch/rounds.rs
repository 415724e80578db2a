//! The head's round timer, whose interval follows the chain's activity (rule R1).

use std::time::Duration;

use catena_proto::ids::Seq;
use catena_proto::time::Mono;

use crate::replica::io::Activity;
use crate::replica::{Outputs, Replica, Timer};

/// A chain is idle after this long without reads or writes.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// The head's record of its chain's use. It selects lease lengths, all of which are safe.
#[derive(Clone, Debug)]
pub(in crate::replica) struct Usage {
    /// The end of the log when the head last armed the round timer.
    last_at_round: Seq,
    /// The time of the last read or write that the head has noticed.
    used_at: Mono,
}

impl Usage {
    pub(in crate::replica) const fn new(now: Mono) -> Self {
        Self {
            last_at_round: Seq::ZERO,
            used_at: now,
        }
    }

    fn is_idle(&self, now: Mono) -> bool {
        now.since(self.used_at) >= IDLE_AFTER
    }
}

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
            let activity = self.activity(now);
            if activity == Activity::Busy {
                self.usage.used_at = now;
            }
            self.usage.last_at_round = self.log.last();
            let at = now.next(self.settings.round_every(activity));
            self.timers.arm(Timer::Round, at, out);
        }
    }

    fn starts_rounds(&self) -> bool {
        self.is_head() && self.serving_phase() && !self.is_fenced()
    }

    pub(in crate::replica) fn activity(&self, now: Mono) -> Activity {
        // A write that waits for a hung member must not wait for a long lease after its removal.
        let is_waiting = self.commit() < self.log.last();
        if self.log.last() != self.usage.last_at_round {
            Activity::Busy
        } else if is_waiting || !self.usage.is_idle(now) {
            Activity::Quiet
        } else {
            Activity::Idle
        }
    }

    /// Records a request or an epoch change. An idle chain then gets shorter leases, so its next
    /// round is brought forward.
    pub(in crate::replica) fn record_activity(&mut self, now: Mono, out: &mut Outputs) {
        let was_idle = self.usage.is_idle(now);
        self.usage.used_at = now;
        if was_idle && self.starts_rounds() {
            let at = now.next(self.settings.round_every(Activity::Quiet));
            self.timers.arm(Timer::Round, at, out);
        }
    }
}
