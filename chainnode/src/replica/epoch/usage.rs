//! The load on a chain as its head sees it, which selects the lease duration and the interval
//! between rounds. No rule depends on it.

use std::time::Duration;

use catena_proto::ids::Seq;
use catena_proto::time::Mono;

/// A chain is idle after this long without reads or writes.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// The load on a chain, as observed by its head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) enum Activity {
    /// There were writes since the last lease round.
    Busy,
    /// There were no writes since the last lease round.
    Quiet,
    /// There were no writes or reads for `IDLE_AFTER`.
    Idle,
}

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

    /// Returns the activity of a chain whose log ends at `last`.
    pub(in crate::replica) fn activity(&self, now: Mono, commit: Seq, last: Seq) -> Activity {
        // A write that waits for a hung member must not wait for a long lease after its removal.
        let is_waiting = commit < last;
        if last != self.last_at_round {
            Activity::Busy
        } else if is_waiting || !self.is_idle(now) {
            Activity::Quiet
        } else {
            Activity::Idle
        }
    }

    /// Begins the interval until the next round, and returns the activity of the one that has
    /// ended.
    pub(in crate::replica) fn begin_interval(
        &mut self,
        now: Mono,
        commit: Seq,
        last: Seq,
    ) -> Activity {
        let activity = self.activity(now, commit, last);
        if activity == Activity::Busy {
            self.used_at = now;
        }
        self.last_at_round = last;
        activity
    }

    /// Records a request. Returns true if the chain was idle.
    pub(in crate::replica) fn on_use(&mut self, now: Mono) -> bool {
        let was_idle = self.is_idle(now);
        self.used_at = now;
        was_idle
    }
}
