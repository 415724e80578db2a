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
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Answers that count. The middle one is reported, so that a few late ones mean nothing.
const ANSWERS: usize = 9;
/// A question that is not answered for this long counts as an answer that took as long: the log may hang.
const OVERDUE: Duration = Duration::from_secs(1);

/// The latest answers, each as how long it took.
#[derive(Debug, Default)]
struct Answers {
    took: [Duration; ANSWERS],
    count: usize,
}

impl Answers {
    const fn add(&mut self, took: Duration) {
        self.took[self.count % ANSWERS] = took;
        self.count += 1;
    }

    fn middle(&self) -> Option<Duration> {
        let mut held = self.took;
        let held = &mut held[..self.count.min(ANSWERS)];
        held.sort_unstable();
        held.get(held.len() / 2).copied()
    }
}

/// A question of the fellow's that is to go back: its time, and when it was ready to.
#[derive(Clone, Copy, Debug)]
struct Owed {
    asked: u64,
    since: Mono,
}

impl Owed {
    fn kept_us(self, now: Mono) -> u32 {
        u32::try_from(now.since(self.since).as_micros()).unwrap_or(u32::MAX)
    }
}

#[derive(Debug, Default)]
struct State {
    asked: Mono,
    link: Answers,
    log: Answers,
    /// The oldest question that the fellow's log has not answered.
    log_waits_for: Option<Mono>,
    owed: Option<Owed>,
    log_owed: Option<Owed>,
}

/// Both sides of the questions between this node and one fellow.
#[derive(Debug, Default)]
pub(crate) struct Pulse {
    state: Mutex<State>,
    /// The fellow's question that waits for this node's log: one at a time.
    at_log: AtomicU64,
}

impl Pulse {
    /// What goes with a frame that leaves now.
    pub(crate) fn leaves(&self, now: Mono) -> Option<wire::Pulse> {
        let mut state = self.state.lock();
        let asks = now.since(state.asked) >= ASK_EVERY;
        if !asks && state.owed.is_none() && state.log_owed.is_none() {
            return None;
        }
        let mut pulse = wire::Pulse::default();
        if asks {
            state.asked = now;
            state.log_waits_for.get_or_insert(now);
            pulse.asked = now.as_nanos();
        }
        if let Some(owed) = state.owed.take() {
            (pulse.returned, pulse.kept_us) = (owed.asked, owed.kept_us(now));
        }
        if let Some(owed) = state.log_owed.take() {
            (pulse.log_returned, pulse.log_kept_us) = (owed.asked, owed.kept_us(now));
        }
        Some(pulse)
    }

    /// A frame brought a pulse. True if its question is to go through the log.
    pub(crate) fn comes(&self, now: Mono, pulse: &wire::Pulse) -> bool {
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
            let link = state.link.middle().unwrap_or_default();
            state.log.add(took.saturating_sub(link));
            let newest = state.asked;
            state.log_waits_for = (newest.as_nanos() > pulse.log_returned).then_some(newest);
        }
        if pulse.asked == 0 {
            return false;
        }
        state.owed = Some(Owed {
            asked: pulse.asked,
            since: now,
        });
        let idle =
            self.at_log
                .compare_exchange(0, pulse.asked, Ordering::Relaxed, Ordering::Relaxed);
        idle.is_ok()
    }

    /// Everything that was before the fellow's question in this node's log is durable.
    pub(crate) fn logged(&self, now: Mono) {
        let asked = self.at_log.swap(0, Ordering::Relaxed);
        if asked > 0 {
            self.state.lock().log_owed = Some(Owed { asked, since: now });
        }
    }

    /// The stream broke: nothing that was asked comes back.
    pub(crate) fn lost(&self) {
        let mut state = self.state.lock();
        state.log_waits_for = None;
        (state.owed, state.log_owed) = (None, None);
        // The next process may be of another release.
        (state.link, state.log) = Default::default();
    }

    /// How fast the fellow is, as far as that is known.
    pub(crate) fn pace(&self, now: Mono) -> PeerLatency {
        let state = self.state.lock();
        let overdue = state.log_waits_for.map(|asked| now.since(asked));
        // Who never answers runs a release that knows no such questions.
        let overdue = overdue.filter(|waits| *waits >= OVERDUE && state.link.middle().is_some());
        PeerLatency {
            link: state.link.middle(),
            log: state.log.middle().max(overdue),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Two nodes whose clocks have nothing in common, a link that takes `way` each way, and a log that takes `log`.
    fn after_a_while(way: Duration, log: Duration) -> (PeerLatency, PeerLatency) {
        let (a, b) = (Pulse::default(), Pulse::default());
        let (clock_a, clock_b) = (Mono::from_millis(1_000), Mono::from_millis(900_000));
        for beat in 0..40 {
            let at = ms(beat * 100);
            let (to_b, to_a) = (a.leaves(clock_a.plus(at)), b.leaves(clock_b.plus(at)));
            let arrived = at + way;
            if let Some(pulse) = to_b
                && b.comes(clock_b.plus(arrived), &pulse)
            {
                b.logged(clock_b.plus(arrived + log));
            }
            if let Some(pulse) = to_a
                && a.comes(clock_a.plus(arrived), &pulse)
            {
                a.logged(clock_a.plus(arrived));
            }
        }
        (
            a.pace(clock_a.plus(ms(4_000))),
            b.pace(clock_b.plus(ms(4_000))),
        )
    }

    #[test]
    fn neighbours_measure_link_and_log_without_comparing_clocks() {
        let (of_b, of_a) = after_a_while(ms(7), ms(30));
        assert_eq!((of_b.link, of_b.log), (Some(ms(14)), Some(ms(30))));
        assert_eq!((of_a.link, of_a.log), (Some(ms(14)), Some(ms(0))));
    }

    #[test]
    fn a_log_that_does_not_answer_is_as_slow_as_it_is_silent() {
        let (a, start) = (Pulse::default(), Mono::from_millis(1_000));
        let asked = a.leaves(start).expect("a question").asked;
        // A release that knows no such questions answers none, and is not slow.
        assert_eq!(a.pace(start.plus(ms(3_000))), PeerLatency::default());
        let link_only = wire::Pulse {
            returned: asked,
            ..Default::default()
        };
        a.comes(start.plus(ms(10)), &link_only);
        assert_eq!(a.pace(start.plus(ms(500))).log, None);
        assert_eq!(a.pace(start.plus(ms(3_000))).log, Some(ms(3_000)));
        a.lost();
        assert_eq!(a.pace(start.plus(ms(3_000))), PeerLatency::default());
    }
}
