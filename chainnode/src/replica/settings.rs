//! The settings of a replica, and the intervals of lease rounds that follow from them.

use std::time::Duration;

use catena_proto::limits;
use catena_proto::standby::ClusterMode;

use super::epoch::lease::Activity;

/// The settings of a replica. They may change at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaSettings {
    /// Lease duration (L in the lease rules), in milliseconds; at most the protocol's maximum,
    /// `L_max`.
    pub lease_ms: u32,
    /// Time between lease rounds, in milliseconds.
    pub round_ms: u32,
    /// Longest value that the head logs in full after an append, in bytes. Longer values are logged
    /// as deltas.
    pub whole_bytes: usize,
    /// The mode of the node. In any but the open one, log time stands still (X2).
    pub mode: ClusterMode,
}

/// Maximum factor by which an idle chain lengthens its leases, which never exceed `L_max`.
const STRETCH_MAX: u32 = 4;

impl ReplicaSettings {
    /// Returns the interval between lease rounds (R1).
    ///
    /// Without writes, a round cannot share a network frame with records, so the interval doubles,
    /// provided that a second round still falls well within the lease of the first.
    pub(super) fn round_every(&self, activity: Activity) -> Duration {
        let (lease, round) = (u64::from(self.lease_ms), u64::from(self.round_ms.max(1)));
        let is_busy = activity == Activity::Busy;
        let rounds = if !is_busy && 5 * round <= lease { 2 } else { 1 };
        Duration::from_millis(rounds * round * u64::from(self.stretch(activity)))
    }

    /// Returns the lease duration of the next round, in milliseconds.
    pub(super) fn lease_ms(&self, activity: Activity) -> u32 {
        self.lease_ms * self.stretch(activity)
    }

    /// Returns the factor by which an idle chain lengthens its leases and round intervals. If a
    /// member fails meanwhile, the next request may wait up to `L_max`, but an idle chain rarely
    /// gets one.
    fn stretch(&self, activity: Activity) -> u32 {
        match activity {
            Activity::Busy | Activity::Quiet => 1,
            Activity::Idle => {
                let longest = u32::try_from(limits::LEASE_MAX.as_millis()).unwrap_or(u32::MAX);
                (longest / self.lease_ms.max(1)).clamp(1, STRETCH_MAX)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_less_active_chain_runs_fewer_rounds_as_far_as_its_lease_allows() {
        use Activity::{Busy, Idle, Quiet};
        let intervals = |lease_ms, round_ms| {
            let settings = ReplicaSettings {
                lease_ms,
                round_ms,
                whole_bytes: 0,
                mode: ClusterMode::Open,
            };
            [Busy, Quiet, Idle].map(|activity| {
                let every = settings.round_every(activity).as_millis();
                (settings.lease_ms(activity), every)
            })
        };
        assert_eq!(intervals(500, 100), [(500, 100), (500, 200), (2000, 800)]);
        assert_eq!(intervals(499, 100), [(499, 100), (499, 100), (1996, 400)]);
        // L_max is a constant of the protocol.
        assert_eq!(
            intervals(1500, 100),
            [(1500, 100), (1500, 200), (1500, 200)]
        );
        assert!(
            intervals(500, 0)[0].1 > 0,
            "a zero interval would make the timer spin"
        );
    }
}
