//! The timers that a replica has asked its driver for.

use catena_proto::limits;
use catena_proto::time::Mono;

use super::{Outputs, Timer};

/// The earliest time for which each [`Timer`] has been requested since it last fired.
#[derive(Clone, Debug, Default)]
pub(super) struct Timers([Option<Mono>; 4]);

impl Timers {
    /// Sets a timer unless it is already set to fire earlier.
    pub(super) fn arm(&mut self, timer: Timer, at: Mono, out: &mut Outputs) {
        let armed = &mut self.0[timer as usize];
        if armed.is_none_or(|old| at < old) {
            *armed = Some(at);
            out.timers.push((timer, at));
        }
    }

    pub(super) fn arm_retry(&mut self, now: Mono, out: &mut Outputs) {
        self.arm(Timer::Retry, now.plus(limits::RETRY_INTERVAL), out);
    }

    pub(super) const fn is_armed(&self, timer: Timer) -> bool {
        self.0[timer as usize].is_some()
    }

    pub(super) const fn on_fired(&mut self, timer: Timer) {
        self.0[timer as usize] = None;
    }
}
