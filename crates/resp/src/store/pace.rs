//! The waits between the groups of a busy lane: pauses, which let writers on other nodes win, and
//! waits for the clients of the last group, which let all of them share the next commit.

use std::time::Duration;

use catena_proto::rng::Rng;

use super::attempt::Transacted;

/// Commits between two pauses of a lane that sees no conflict. A writer that keeps losing changes
/// nothing, so the winner cannot see it.
const COMMITS_PER_PAUSE: u32 = 16;
/// The least interval of those pauses. A timer takes a millisecond or two, however fast commits are.
const PAUSE_INTERVAL_MIN: Duration = Duration::from_millis(64);
/// The least interval of the pauses that no lane may skip. Lanes that skip theirs can leave a row at
/// different times, so that one of them is always writing it.
const REQUIRED_PAUSE_INTERVAL_MS: u64 = 256;
/// Groups after a conflict for which a lane expects more, and pauses after every commit.
const CONTENDED_GROUPS: u32 = 16;
/// The longest commit that a pause is based on. A longer one has spanned a failover.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// Time for which a lane waits for the clients of its last group: a round trip, plus the time to
/// send each reply and to receive each command.
const GATHER_TIMEOUT_MIN: Duration = Duration::from_millis(2);
const GATHER_TIMEOUT_PER_CLIENT: Duration = Duration::from_micros(50);
const GATHER_TIMEOUT_MAX: Duration = Duration::from_millis(10);
/// Groups in a row after which a lane begins to wait for them, so that a chance meeting on a key
/// delays no command.
const GROUPS_BEFORE_GATHERING: u32 = 4;
/// The most groups for which a lane does not wait, after waits that were in vain.
const GATHER_BACKOFF_MAX: u32 = 256;

/// Returns the time for which a lane waits for the clients of a group of `jobs` jobs.
pub(super) fn gather_timeout(jobs: usize) -> Duration {
    (GATHER_TIMEOUT_MIN + GATHER_TIMEOUT_PER_CLIENT * jobs as u32).min(GATHER_TIMEOUT_MAX)
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    /// The pause before the next group.
    pub(super) pause: Duration,
    /// True if a group of other rows may replace that pause.
    pub(super) is_pause_optional: bool,
    /// The number of groups that the lane has run.
    groups: u32,
    /// The Unix time at which the last one ended, in milliseconds.
    ended_ms: u64,
    contended_groups: u32,
    /// The length of the last backoff from gathering, and the rest of it, in groups.
    backoff: u32,
    backoff_left: u32,
}

impl Pace {
    /// Records a group that ended at the Unix time `now_us`.
    pub(super) fn note(&mut self, group: &Transacted, now_us: u64) {
        self.contended_groups = match group.has_conflicted {
            // An increment cannot lose, so its lane needs only the regular pauses.
            _ if group.next.is_counting => 0,
            true => CONTENDED_GROUPS,
            false => self.contended_groups.saturating_sub(1),
        };
        self.groups = self.groups.saturating_add(1);
        self.backoff_left = self.backoff_left.saturating_sub(1);
        let previous_ms = std::mem::replace(&mut self.ended_ms, now_us / 1000);
        let time = group.commit_time.unwrap_or_default().min(PAUSE_MAX);
        // Multiples of a power of two on the wall clock, so that all nodes leave one gap together.
        let interval = (time * COMMITS_PER_PAUSE / 2).max(PAUSE_INTERVAL_MIN);
        let interval_ms = (interval.as_millis() as u64).next_power_of_two();
        let has_passed = |every_ms| previous_ms / every_ms != self.ended_ms / every_ms;
        let is_due = self.groups >= COMMITS_PER_PAUSE && has_passed(interval_ms);
        self.is_pause_optional =
            is_due && !self.is_contended() && !has_passed(REQUIRED_PAUSE_INTERVAL_MS);
        self.pause = Duration::ZERO;
        if is_due || self.is_contended() {
            // The jitter keeps several nodes from falling into step.
            self.pause = time * (50 + Rng::new(now_us).below(100) as u32) / 100;
        }
    }

    pub(super) const fn is_contended(&self) -> bool {
        self.contended_groups > 0
    }

    /// Returns true if the next group should wait for the clients of the last.
    pub(super) const fn should_gather(&self) -> bool {
        self.groups >= GROUPS_BEFORE_GATHERING && self.backoff_left == 0
    }

    /// Records whether all those clients sent their next command in time.
    pub(super) fn note_gathering(&mut self, is_complete: bool) {
        if is_complete {
            self.backoff /= 2;
        } else {
            self.backoff = (4 * self.backoff).clamp(1, GATHER_BACKOFF_MAX);
            self.backoff_left = self.backoff;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commit(ms: u64) -> Transacted {
        Transacted {
            commit_time: Some(Duration::from_millis(ms)),
            ..Transacted::default()
        }
    }

    #[test]
    fn lanes_without_conflicts_pause_rarely_and_at_the_same_times() {
        let pauses = |start_ms: u64, commit_ms: u64| {
            let mut pace = Pace::default();
            let ends = (start_ms..300).step_by(commit_ms as usize);
            Vec::from_iter(ends.filter(|ms| {
                pace.note(&commit(commit_ms), ms * 1000);
                !pace.pause.is_zero()
            }))
        };
        assert_eq!(pauses(7, 1), [64, 128, 192, 256]);
        assert_eq!(pauses(60, 2), [128, 192, 256]);
        assert_eq!(pauses(0, 16), [256]);
    }

    #[test]
    fn all_lanes_keep_some_pauses_in_common() {
        for commit_ms in [1, 4, 32] {
            let mut pace = Pace::default();
            let required = (0..1100).step_by(commit_ms as usize).filter(|ms| {
                pace.note(&commit(commit_ms), ms * 1000);
                *ms >= 512 && !pace.pause.is_zero() && !pace.is_pause_optional
            });
            assert_eq!(Vec::from_iter(required), [512, 768, 1024], "{commit_ms} ms");
        }
    }

    #[test]
    fn a_lane_rarely_waits_for_clients_that_do_not_return() {
        let waits = |do_return: bool| {
            let (mut pace, mut waits) = (Pace::default(), 0);
            for _ in 0..1000 {
                pace.note(&commit(1), 0);
                if pace.should_gather() {
                    pace.note_gathering(do_return);
                    waits += 1;
                }
            }
            waits
        };
        assert_eq!((waits(true), waits(false)), (997, 8));
    }
}
