//! The guard's decisions on when to stop a command, without clocks or processes.

use std::time::Duration;

use rustix::process::Signal;

/// Interval at which SIGKILL is repeated, for processes that were forked in the meantime.
pub(super) const KILL_INTERVAL: Duration = Duration::from_millis(10);

/// The times at which processes get SIGTERM and SIGKILL, in nanoseconds since boot.
#[derive(Debug)]
pub(super) struct Schedule {
    pub(super) held_until: u64,
    grace: u64,
    /// The end of the grace period, once the stop has begun. A late renewal does not cancel it.
    kill_at: Option<u64>,
    is_sigterm_sent: bool,
    /// True if the stop began before the command had ended.
    pub(super) is_interrupted: bool,
}

impl Schedule {
    pub(super) const fn new(held_until: u64, grace: u64) -> Self {
        Self {
            held_until,
            grace,
            kill_at: None,
            is_sigterm_sent: false,
            is_interrupted: false,
        }
    }

    pub(super) fn interrupt(&mut self, now: u64) {
        self.is_interrupted |= self.kill_at.is_none();
        self.kill_at.get_or_insert(now.saturating_add(self.grace));
    }

    /// Begins to stop the processes that the command left behind, which would outlive the lock.
    pub(super) fn on_command_exit(&mut self, now: u64) {
        self.is_interrupted |= now >= self.held_until;
        self.kill_at.get_or_insert(now.saturating_add(self.grace));
    }

    /// Returns the signal that is due for all processes, and the time until the next may be.
    pub(super) fn poll(&mut self, now: u64) -> (Option<Signal>, Duration) {
        let sigterm_at = self.held_until.saturating_sub(self.grace);
        if now >= sigterm_at {
            self.interrupt(now);
        }
        let Some(kill_at) = self.kill_at.map(|at| at.min(self.held_until)) else {
            return (None, Duration::from_nanos(sigterm_at - now));
        };
        if now >= kill_at {
            return (Some(Signal::KILL), KILL_INTERVAL);
        }
        let is_first = !std::mem::replace(&mut self.is_sigterm_sent, true);
        let signal = is_first.then_some(Signal::TERM);
        (signal, Duration::from_nanos(kill_at - now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ns(nanos: u64) -> Duration {
        Duration::from_nanos(nanos)
    }

    #[test]
    fn sigterm_comes_one_grace_period_before_the_deadline_and_kill_at_the_deadline() {
        let mut schedule = Schedule::new(100, 20);
        assert_eq!(schedule.poll(10), (None, ns(70)));
        schedule.held_until = 150;
        assert_eq!(schedule.poll(80), (None, ns(50)));
        assert_eq!(schedule.poll(135), (Some(Signal::TERM), ns(15)));
        assert_eq!(schedule.poll(140), (None, ns(10)));
        assert_eq!(schedule.poll(150).0, Some(Signal::KILL));
        assert!(schedule.is_interrupted);
    }

    #[test]
    fn there_is_no_grace_period_after_a_pause_beyond_the_deadline() {
        assert_eq!(Schedule::new(100, 20).poll(500).0, Some(Signal::KILL));
        let mut schedule = Schedule::new(100, 20);
        schedule.on_command_exit(500);
        assert!(schedule.is_interrupted);
    }

    #[test]
    fn stopping_leftover_processes_keeps_the_exit_status() {
        let mut schedule = Schedule::new(100, 20);
        schedule.on_command_exit(10);
        assert_eq!(schedule.poll(10), (Some(Signal::TERM), ns(20)));
        assert_eq!(schedule.poll(90).0, Some(Signal::KILL));
        assert!(!schedule.is_interrupted);
    }
}
