//! How fast a fellow is, measured by this node (FAULTS 16).
//!
//! A member that becomes slow does not say so: its own clock runs, and its own
//! queues look short to it. So its neighbours measure it. Frames carry a pulse: a
//! question, which is the sender's own time, and the fellow's question given back
//! with how long it was kept. That gives the link's way there and back, and no two
//! clocks are compared. The same question also goes through the fellow's log
//! thread, and comes back once everything that waited there before it was appended
//! and synced: so long would a record have waited.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::report::PeerLatency;
use catena_proto::time::Mono;
use catena_proto::wire;
use parking_lot::Mutex;

/// A fellow is asked this often: nine answers come in some two seconds.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// Answers that count. The middle one is reported, so that a few late ones mean nothing.
const SAMPLES: usize = 9;
/// A question that is not answered for this long counts as an answer that took as long: the log may hang.
const OVERDUE: Duration = Duration::from_secs(1);

/// The latest answers, each as how long it took.
#[derive(Debug, Default)]
struct Samples {
    took: [Duration; SAMPLES],
    count: usize,
}

impl Samples {
    const fn add(&mut self, took: Duration) {
        self.took[self.count % SAMPLES] = took;
        self.count += 1;
    }

    fn median(&self) -> Option<Duration> {
        let mut sorted = self.took;
        let sorted = &mut sorted[..self.count.min(SAMPLES)];
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}

/// A question of the fellow's that is to go back: its time, and when it was ready to.
#[derive(Clone, Copy, Debug)]
struct Echo {
    sent_at: u64,
    since: Mono,
}

impl Echo {
    fn kept_us(self, now: Mono) -> u32 {
        u32::try_from(now.since(self.since).as_micros()).unwrap_or(u32::MAX)
    }
}

#[derive(Debug, Default)]
struct State {
    sent_at: Mono,
    link: Samples,
    log: Samples,
    /// The oldest question that the fellow's log has not answered.
    log_waits_for: Option<Mono>,
    echo: Option<Echo>,
    log_echo: Option<Echo>,
}

/// Both sides of the questions between this node and one fellow.
#[derive(Debug, Default)]
pub(crate) struct RttProbe {
    state: Mutex<State>,
    /// The fellow's question that waits for this node's log: one at a time.
    at_log: AtomicU64,
}

impl RttProbe {
    /// What goes with a frame that leaves now.
    pub(crate) fn on_send(&self, now: Mono) -> Option<wire::Pulse> {
        let mut state = self.state.lock();
        let is_probe_due = now.since(state.sent_at) >= PROBE_EVERY;
        if !is_probe_due && state.echo.is_none() && state.log_echo.is_none() {
            return None;
        }
        let mut pulse = wire::Pulse::default();
        if is_probe_due {
            state.sent_at = now;
            state.log_waits_for.get_or_insert(now);
            pulse.asked = now.as_nanos();
        }
        if let Some(echo) = state.echo.take() {
            (pulse.returned, pulse.kept_us) = (echo.sent_at, echo.kept_us(now));
        }
        if let Some(echo) = state.log_echo.take() {
            (pulse.log_returned, pulse.log_kept_us) = (echo.sent_at, echo.kept_us(now));
        }
        Some(pulse)
    }

    /// A frame brought a pulse. True if its question is to go through the log.
    pub(crate) fn on_receive(&self, now: Mono, pulse: &wire::Pulse) -> bool {
        let mut state = self.state.lock();
        let took = |returned: u64, kept_us: u32| {
            let kept = Duration::from_micros(kept_us.into());
            let since = now.since(Mono::from_nanos(returned));
            since.saturating_sub(kept)
        };
        if pulse.returned > 0 {
            state.link.add(took(pulse.returned, pulse.kept_us));
        }
        if pulse.log_returned > 0 {
            let took = took(pulse.log_returned, pulse.log_kept_us);
            let link = state.link.median().unwrap_or_default();
            state.log.add(took.saturating_sub(link));
            let newest = state.sent_at;
            state.log_waits_for = (newest.as_nanos() > pulse.log_returned).then_some(newest);
        }
        if pulse.asked == 0 {
            return false;
        }
        state.echo = Some(Echo {
            sent_at: pulse.asked,
            since: now,
        });
        let idle =
            self.at_log
                .compare_exchange(0, pulse.asked, Ordering::Relaxed, Ordering::Relaxed);
        idle.is_ok()
    }

    /// Everything that was before the fellow's question in this node's log is durable.
    pub(crate) fn on_log_synced(&self, now: Mono) {
        let sent_at = self.at_log.swap(0, Ordering::Relaxed);
        if sent_at > 0 {
            self.state.lock().log_echo = Some(Echo {
                sent_at,
                since: now,
            });
        }
    }

    /// The stream broke: nothing that was asked comes back.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        state.log_waits_for = None;
        (state.echo, state.log_echo) = (None, None);
        // The next process may be of another release.
        (state.link, state.log) = Default::default();
    }

    /// How fast the fellow is, as far as that is known.
    pub(crate) fn latency(&self, now: Mono) -> PeerLatency {
        let state = self.state.lock();
        let overdue = state.log_waits_for.map(|sent_at| now.since(sent_at));
        // Who never answers runs a release that knows no such questions.
        let overdue = overdue.filter(|waits| *waits >= OVERDUE && state.link.median().is_some());
        PeerLatency {
            link: state.link.median(),
            log: state.log.median().max(overdue),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Two nodes whose clocks have nothing in common, a link that takes `delay` each way, and a log that takes `log`.
    fn simulate(delay: Duration, log: Duration) -> (PeerLatency, PeerLatency) {
        let (a, b) = (RttProbe::default(), RttProbe::default());
        let (clock_a, clock_b) = (Mono::from_millis(1_000), Mono::from_millis(900_000));
        for step in 0..40 {
            let at = ms(step * 100);
            let (to_b, to_a) = (a.on_send(clock_a.plus(at)), b.on_send(clock_b.plus(at)));
            let arrived = at + delay;
            if let Some(pulse) = to_b
                && b.on_receive(clock_b.plus(arrived), &pulse)
            {
                b.on_log_synced(clock_b.plus(arrived + log));
            }
            if let Some(pulse) = to_a
                && a.on_receive(clock_a.plus(arrived), &pulse)
            {
                a.on_log_synced(clock_a.plus(arrived));
            }
        }
        (
            a.latency(clock_a.plus(ms(4_000))),
            b.latency(clock_b.plus(ms(4_000))),
        )
    }

    #[test]
    fn link_and_log_latency_are_measured_without_comparing_clocks() {
        let (of_b, of_a) = simulate(ms(7), ms(30));
        assert_eq!((of_b.link, of_b.log), (Some(ms(14)), Some(ms(30))));
        assert_eq!((of_a.link, of_a.log), (Some(ms(14)), Some(ms(0))));
    }

    #[test]
    fn overdue_log_probe_counts_as_its_waiting_time() {
        let (a, start) = (RttProbe::default(), Mono::from_millis(1_000));
        let sent_at = a.on_send(start).expect("a question").asked;
        // A release that knows no such questions answers none, and is not slow.
        assert_eq!(a.latency(start.plus(ms(3_000))), PeerLatency::default());
        let link_only = wire::Pulse {
            returned: sent_at,
            ..Default::default()
        };
        a.on_receive(start.plus(ms(10)), &link_only);
        assert_eq!(a.latency(start.plus(ms(500))).log, None);
        assert_eq!(a.latency(start.plus(ms(3_000))).log, Some(ms(3_000)));
        a.reset();
        assert_eq!(a.latency(start.plus(ms(3_000))), PeerLatency::default());
    }
}
