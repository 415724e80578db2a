//! The time for which a holder may trust its lock, judged on its own clocks alone.
//!
//! The row's TTL starts when the head executes a write, which is after the holder sent it. A lease
//! that counts from the sending, less a margin, therefore ends before the row can expire.

use std::time::Duration;

/// The share of the TTL that a holder gives up: a twentieth. Two clocks drift apart by at most
/// 0.2 %, and log time is rounded to 1 ms. The rest is time to stop work after the notice.
const MARGIN_DIVISOR: u32 = 20;
/// Renewals per TTL. With three, a renewal may take well over half of the TTL.
pub(crate) const RENEWALS_PER_TTL: u32 = 3;

/// Returns the time from the end of a lease to the earliest expiry of its row.
pub(crate) fn margin(ttl: Duration) -> Duration {
    ttl / MARGIN_DIVISOR
}

/// The reason why a lock was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockLoss {
    /// No renewal succeeded in time: the cluster was unavailable, or this process was paused.
    #[error("it was not renewed in time")]
    Expired,
    /// Another client deleted the lock's key, or shortened its TTL.
    #[error("its key was removed")]
    Removed,
    /// The lock's key has another value.
    #[error("its key was overwritten")]
    Replaced,
}

impl LockLoss {
    /// Returns a stable code for scripts.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Removed => "removed",
            Self::Replaced => "replaced",
        }
    }
}

/// A reading of both local clocks, each from an arbitrary origin.
///
/// The portable monotonic clock stops while the machine is suspended, and the wall clock can be set
/// back. The one that has advanced further counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub(crate) monotonic: Duration,
    pub(crate) wall: Duration,
}

impl Reading {
    fn since(self, earlier: Self) -> Duration {
        let monotonic = self.monotonic.saturating_sub(earlier.monotonic);
        monotonic.max(self.wall.saturating_sub(earlier.wall))
    }
}

/// The lease of one acquisition. A loss is final.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    ttl: Duration,
    /// The time at which the last successful write was sent.
    sent: Reading,
    loss: Option<LockLoss>,
}

impl Lease {
    /// Starts a lease with a confirmation that was sent at `sent` and acknowledged by `now`.
    /// Returns `None` if half of the TTL has passed, which leaves too little time to renew.
    pub(crate) fn start(ttl: Duration, sent: Reading, now: Reading) -> Option<Self> {
        let loss = None;
        (now.since(sent) < ttl / 2).then_some(Self { ttl, sent, loss })
    }

    /// Returns the time for which the lock is certain to be held, which is never zero.
    pub(crate) fn remaining(&mut self, now: Reading) -> Result<Duration, LockLoss> {
        let length = self.ttl - margin(self.ttl);
        let remaining = length.saturating_sub(now.since(self.sent));
        if remaining.is_zero() {
            self.loss.get_or_insert(LockLoss::Expired);
        }
        self.loss.map_or(Ok(remaining), Err)
    }

    /// Returns the time until the next renewal is due. A lost lock must not be renewed.
    pub(crate) fn renewal_due_in(&mut self, now: Reading) -> Result<Duration, LockLoss> {
        self.remaining(now)?;
        Ok((self.ttl / RENEWALS_PER_TTL).saturating_sub(now.since(self.sent)))
    }

    /// Handles the success of a renewal that was sent at `sent`. `ttl_found` is the TTL that the
    /// row had left at the head, if the response includes it.
    ///
    /// The head accepts a write to a row that is overdue but not yet removed. Such a renewal, like
    /// one that is acknowledged after the lease has ended, does not count.
    pub(crate) fn on_renewed(&mut self, now: Reading, sent: Reading, ttl_found: Option<Duration>) {
        if ttl_found == Some(Duration::ZERO) {
            self.on_lost(now, LockLoss::Expired);
        } else if self.remaining(now).is_ok() {
            self.sent = sent;
        }
    }

    /// Records a loss, unless the lease had already ended.
    pub(crate) fn on_lost(&mut self, now: Reading, loss: LockLoss) {
        if self.remaining(now).is_ok() {
            self.loss = Some(loss);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TTL: Duration = Duration::from_secs(3);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    const fn clocks(monotonic_ms: u64, wall_ms: u64) -> Reading {
        Reading {
            monotonic: ms(monotonic_ms),
            wall: ms(wall_ms),
        }
    }

    const fn at(millis: u64) -> Reading {
        clocks(millis, millis)
    }

    fn lease() -> Lease {
        Lease::start(TTL, at(1000), at(1100)).expect("the confirmation was prompt")
    }

    #[test]
    fn a_lease_counts_from_the_sending_of_a_write() {
        let mut lease = lease();
        assert_eq!(lease.remaining(at(1100)), Ok(ms(2750)));
        assert_eq!(lease.renewal_due_in(at(1100)), Ok(ms(900)));
        lease.on_renewed(at(3500), at(2000), Some(ms(600)));
        assert_eq!(lease.remaining(at(3500)), Ok(ms(1350)));
        assert_eq!(lease.renewal_due_in(at(3500)), Ok(ms(0)));
        assert!(Lease::start(TTL, at(1000), at(2500)).is_none());
    }

    #[test]
    fn a_renewal_does_not_revive_an_expired_lease() {
        let mut late = lease();
        late.on_renewed(at(3850), at(3800), None);
        assert_eq!(late.renewal_due_in(at(3850)), Err(LockLoss::Expired));

        let mut overdue = lease();
        overdue.on_renewed(at(2100), at(2000), Some(Duration::ZERO));
        assert_eq!(overdue.remaining(at(2100)), Err(LockLoss::Expired));
    }

    #[test]
    fn either_clock_ends_a_lease_permanently() {
        let mut suspended = lease();
        let expired = Err(LockLoss::Expired);
        assert_eq!(suspended.remaining(clocks(1200, 60_000)), expired);
        assert_eq!(suspended.remaining(at(1300)), expired);
        assert_eq!(lease().remaining(clocks(3850, 0)), expired);
    }

    #[test]
    fn the_first_cause_of_a_loss_is_kept() {
        let mut removed = lease();
        removed.on_lost(at(1200), LockLoss::Removed);
        removed.on_lost(at(1300), LockLoss::Replaced);
        assert_eq!(removed.remaining(at(9000)), Err(LockLoss::Removed));

        let mut paused = lease();
        paused.on_lost(at(9000), LockLoss::Replaced);
        assert_eq!(paused.remaining(at(9000)), Err(LockLoss::Expired));
    }

    proptest! {
            /// The holder's clock is 0.2 % slow, and the head's is rounded against the holder. Each
            /// renewal has an idle time, two network delays and a response that may be lost, in
            /// thousandths of the TTL.
            #[test]
            fn a_lease_ends_before_the_row_can_expire(
                ttl_ms in 100..60_000_u64,
                renewals in prop::collection::vec((0..500_u64, 0..400_u64, 0..400_u64, any::<bool>()), 0..12),
            ) {
                let local = |real_us: u64| {
                    let time = Duration::from_micros(real_us - real_us / 500);
                    Reading { monotonic: time, wall: time }
                };
                let expiry_after = |executed_us: u64| executed_us + (ttl_ms - 1) * 1000;
                let mut lease = Lease::start(ms(ttl_ms), local(0), local(0)).expect("no time passed");
                let (mut now, mut expiry) = (0, expiry_after(0));
                for (idle, there, back, is_acknowledged) in renewals {
                    let mut unrenewed = lease;
    prop_assert!(unrenewed.remaining(local(expiry)).is_err());
                    let sent = now + idle * ttl_ms;
                    let executed = sent + there * ttl_ms;
                    now = executed + back * ttl_ms;
                    if is_acknowledged {
                        lease.on_renewed(local(now), local(sent), None);
                    }
                    if executed < expiry {
                        expiry = expiry_after(executed);
                    } else {
                        prop_assert!(lease.remaining(local(now)).is_err());
                    }
                }
                prop_assert!(lease.remaining(local(expiry)).is_err());
            }
        }
}
