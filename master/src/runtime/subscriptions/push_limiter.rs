//! Rate limiting of config pushes, in messages and bytes, with backoff under overload.

use std::num::NonZeroU32;
use std::time::Duration;

use catena_proto::time::Mono;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};

use crate::control::Observed;

/// The rate limit of config pushes per second, and its burst size. Deltas are small, but a change
/// to every chain must not cause a push storm.
const PUSHES_PER_SECOND: NonZeroU32 = NonZeroU32::new(500).expect("nonzero");
/// The rate limit of config pushes in bytes per second, and its burst size. A master's network
/// carries this easily. A larger message is allowed and uses one second's budget.
const BYTES_PER_SECOND: NonZeroU32 = NonZeroU32::new(16 << 20).expect("nonzero");

/// The time after which an acknowledgment is late. A node normally persists a push in milliseconds.
const LATE_AFTER: Duration = Duration::from_secs(2);
/// The minimum number of nodes with late acknowledgments that indicates overload. At least one in
/// `LATE_ONE_IN` nodes must also be late, since a few slow nodes are not the master's fault.
const LATE_MIN: usize = 3;
const LATE_ONE_IN: usize = 20;
/// The duration of a leader step that indicates overload, because it leaves Raft too little CPU.
const STEP_DURATION_MAX: Duration = Duration::from_millis(200);
/// The time that a step may take for each chain in addition. Fewer pushes would not shorten it.
const STEP_DURATION_PER_CHAIN: Duration = Duration::from_micros(20);
/// The minimum interval between changes of the backoff factor.
const BACKOFF_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum backoff factor. It still allows 15 pushes a second.
const BACKOFF_MAX: NonZeroU32 = NonZeroU32::new(32).expect("nonzero");

/// The factor by which pushes are slowed. It doubles with each second of overload, and halves with
/// each second without.
#[derive(Clone, Copy, Debug)]
struct Backoff {
    times: NonZeroU32,
    changed: Mono,
}

impl Backoff {
    fn update(&mut self, now: Mono, is_overloaded: bool) {
        if now.since(self.changed) < BACKOFF_INTERVAL {
            return;
        }
        self.changed = now;
        let times = if is_overloaded {
            self.times.get().saturating_mul(2)
        } else {
            self.times.get() / 2
        };
        self.times = NonZeroU32::new(times).map_or(NonZeroU32::MIN, |times| times.min(BACKOFF_MAX));
    }
}

/// Returns true if many nodes acknowledge pushes late, as on a congested network or machine.
fn are_acks_late(observed: &Observed, now: Mono) -> bool {
    let (mut nodes, mut late) = (0, 0);
    for (_, seen) in observed.nodes().filter(|(_, seen)| seen.is_connected()) {
        nodes += 1;
        let waits = seen.unanswered_since.map(|since| now.since(since));
        late += usize::from(waits.is_some_and(|waits| waits >= LATE_AFTER));
    }
    late >= LATE_MIN && late * LATE_ONE_IN >= nodes
}

/// Returns the part of a step's duration that the size of the cluster does not explain.
pub(crate) fn step_excess(took: Duration, chains: usize) -> Duration {
    took.saturating_sub(STEP_DURATION_PER_CHAIN * u32::try_from(chains).unwrap_or(u32::MAX))
}

/// A rate limiter for bytes.
pub(crate) struct ByteBudget(DefaultDirectRateLimiter);

impl ByteBudget {
    pub(crate) fn new() -> Self {
        Self(RateLimiter::direct(Quota::per_second(BYTES_PER_SECOND)))
    }

    /// Returns true, and consumes the budget, if `bytes` may be sent now.
    pub(crate) fn allows(&self, bytes: usize) -> bool {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let weight = NonZeroU32::new(bytes).unwrap_or(NonZeroU32::MIN);
        // The limiter would never allow a message that exceeds its burst size.
        let weight = weight.min(BYTES_PER_SECOND);
        matches!(self.0.check_n(weight), Ok(Ok(())))
    }
}

/// The rate limiter for config pushes.
pub(crate) struct PushLimiter {
    pushes: DefaultDirectRateLimiter,
    bytes: ByteBudget,
    backoff: Backoff,
}

impl PushLimiter {
    pub(crate) fn new(now: Mono) -> Self {
        Self {
            pushes: RateLimiter::direct(Quota::per_second(PUSHES_PER_SECOND)),
            bytes: ByteBudget::new(),
            backoff: Backoff {
                times: NonZeroU32::MIN,
                changed: now,
            },
        }
    }

    /// Updates the backoff factor. Late acknowledgments or a slow leader step indicate overload.
    pub(crate) fn adjust(&mut self, observed: &Observed, last_step: Duration, now: Mono) {
        let is_overloaded = last_step > STEP_DURATION_MAX || are_acks_late(observed, now);
        self.backoff.update(now, is_overloaded);
    }

    /// Returns true, and consumes the budget, if a push of `bytes` may be sent now.
    pub(crate) fn allows(&self, bytes: usize) -> bool {
        // The quota of a limiter is fixed, so a backoff makes each push cost more instead.
        let times = self.backoff.times;
        let bytes = bytes.saturating_mul(usize::try_from(times.get()).unwrap_or(1));
        matches!(self.pushes.check_n(times), Ok(Ok(()))) && self.bytes.allows(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_oversized_message_passes_and_uses_up_the_budget() {
        let budget = ByteBudget::new();
        assert!(budget.allows(1 << 30));
        assert!(!budget.allows(1 << 20));
        assert!(ByteBudget::new().allows(0));
    }

    #[test]
    fn backoff_doubles_under_overload_and_halves_afterward() {
        let at = Mono::from_millis;
        let mut limiter = PushLimiter::new(at(0));
        let (calm, slow) = (Duration::ZERO, STEP_DURATION_MAX * 2);
        let no_nodes = Observed::new(at(0));
        limiter.adjust(&no_nodes, slow, at(999));
        assert_eq!(limiter.backoff.times.get(), 1, "a second has not passed");
        for second in 1..10 {
            limiter.adjust(&no_nodes, slow, at(second * 1_000));
        }
        assert_eq!(limiter.backoff.times, BACKOFF_MAX);
        let left = (0..1_000).filter(|_| limiter.allows(0)).count();
        assert!(
            (15..30).contains(&left),
            "{left} of 500 pushes were allowed"
        );
        for second in 10..20 {
            limiter.adjust(&no_nodes, calm, at(second * 1_000));
        }
        assert_eq!(limiter.backoff.times.get(), 1);
    }
}
