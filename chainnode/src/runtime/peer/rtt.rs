//! Measurement of a peer's round-trip time (RTT) and log latency, for the detection of slow
//! members.
//!
//! A slow member cannot be relied on to notice that it is slow, so its peers measure it. A frame
//! carries a probe, which is the sender's timestamp, and echoes the peer's last probe with the time
//! for which it was held. That yields the RTT without comparing clocks. Each probe also passes
//! through the peer's log thread and is echoed again once everything queued before it is fsynced,
//! which is the latency that a record would have seen.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use catena_proto::report::PeerLatency;
use catena_proto::time::Mono;
use catena_proto::wire;
use parking_lot::Mutex;

/// Interval between probes, which fills the sample window in about two seconds.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// The size of the sample window. The median is reported, so a few outliers have no effect.
const SAMPLES: usize = 9;
/// Time after which an unanswered log probe is reported with its waiting time as the latency,
/// because the peer's log may be hung.
const OVERDUE: Duration = Duration::from_secs(1);

/// A ring buffer of the latest latencies.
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

/// A peer's probe that waits to be echoed: its timestamp, and the time since which it is ready.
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
    /// The send time of the oldest probe that the peer has not echoed through its log.
    log_waits_for: Option<Mono>,
    echo: Option<Echo>,
    log_echo: Option<Echo>,
}

/// The probe state for both directions between this node and one peer.
#[derive(Debug, Default)]
pub(crate) struct RttProbe {
    state: Mutex<State>,
    /// The timestamp of the peer's probe that is in this node's log queue, or 0 if none is. At most
    /// one is queued.
    at_log: AtomicU64,
}

impl RttProbe {
    /// Returns the probe and echoes to attach to a frame that is sent now.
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

    /// Handles the probe and echoes of a received frame. Returns true if the probe must pass
    /// through the log.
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

    /// Records that everything queued in the log before the peer's probe is durable.
    pub(crate) fn on_log_synced(&self, now: Mono) {
        let sent_at = self.at_log.swap(0, Ordering::Relaxed);
        if sent_at > 0 {
            self.state.lock().log_echo = Some(Echo {
                sent_at,
                since: now,
            });
        }
    }

    /// Resets the state after the stream broke, since no outstanding probe will be echoed.
    pub(crate) fn reset(&self) {
        let mut state = self.state.lock();
        state.log_waits_for = None;
        (state.echo, state.log_echo) = (None, None);
        // The peer's next process may run another release.
        (state.link, state.log) = Default::default();
    }

    /// Returns the peer's median RTT and log latency, where known.
    pub(crate) fn latency(&self, now: Mono) -> PeerLatency {
        let state = self.state.lock();
        let overdue = state.log_waits_for.map(|sent_at| now.since(sent_at));
        // A peer that has never echoed runs a release without probes.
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

    /// Simulates two nodes with unrelated clocks, a one-way `delay`, and a log latency of `log` on
    /// the second.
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
        let sent_at = a.on_send(start).expect("a probe").asked;
        // A release without probes echoes none, and must not count as slow.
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
