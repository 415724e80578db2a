//! Whose turn it is to take a request: among the members of a chain, or the connections to a node.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::limits::{BACKLOG_STEP, STAY_MS, TURN_REQUESTS, TURN_REQUESTS_MAX};

/// A place and the requests of its turn share one number: the latter are its lowest bits.
const TAKEN_BITS: u32 = 16;

/// Turns change every so many requests, and rather between two frames: half a frame costs nearly as much as a whole one.
#[derive(Debug, Default)]
pub(crate) struct Turns(AtomicU32);

impl Turns {
    /// The place of the one that takes the next request; 0 if there is no choice. When a turn is over, `after` is told
    /// whose it was and says whose the next one is, counted in a circle.
    pub(crate) fn next<T>(
        &self,
        among: &[T],
        is_gathering: impl FnOnce(&T) -> bool,
        after: impl FnOnce(usize) -> usize,
    ) -> usize {
        if among.len() <= 1 {
            return 0;
        }
        let turn = self.0.load(Ordering::Relaxed);
        let mut place = (turn >> TAKEN_BITS) as usize % among.len();
        let mut taken = turn % (1 << TAKEN_BITS);
        if taken >= TURN_REQUESTS_MAX || (taken >= TURN_REQUESTS && !is_gathering(&among[place])) {
            (place, taken) = (after(place) % among.len(), 0);
        }
        // Two threads may count as one: it is only a matter of spreading.
        let turn = ((place as u32) << TAKEN_BITS) | (taken + 1);
        self.0.store(turn, Ordering::Relaxed);
        place
    }
}

/// Which member of a chain has the next turn: the one with the least backlog ("least outstanding requests"). Among equals
/// reads stay with one for a moment and then go on to the next. Figures: `docs/decisions/048-reads-follow-the-backlog.md`.
#[derive(Debug, Default)]
pub(crate) struct Stay {
    /// When the present member was chosen, in milliseconds since the client's start.
    since_ms: AtomicU64,
}

impl Stay {
    /// The place of the member that follows the one at `last`. `backlog` is `None` for one that is not to be asked.
    pub(crate) fn after<T>(
        &self,
        last: usize,
        among: &[T],
        now_ms: u64,
        backlog: impl Fn(&T) -> Option<usize>,
    ) -> usize {
        let is_over = now_ms >= self.since_ms.load(Ordering::Relaxed) + STAY_MS;
        let first = last + usize::from(is_over);
        let steps = |place: &usize| {
            backlog(&among[*place]).map_or(usize::MAX, |requests| requests / BACKLOG_STEP)
        };
        let places = (first..first + among.len()).map(|place| place % among.len());
        let next = places.min_by_key(steps).unwrap_or(last);
        if next != last {
            self.since_ms.store(now_ms, Ordering::Relaxed);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_lasts_longer_while_a_frame_gathers_but_not_for_ever() {
        let turns = Turns::default();
        let (short, long) = (TURN_REQUESTS, TURN_REQUESTS_MAX);
        for (place, requests) in [(0, short), (1, long), (2, short), (0, short)] {
            for _ in 0..requests {
                let next = turns.next(&[false, true, false], |gathers| *gathers, |last| last + 1);
                assert_eq!(next, place);
            }
        }
    }

    /// Whose turns follow that of the first member, at these moments.
    fn chosen(backlogs: [Option<usize>; 3], at_ms: [u64; 4]) -> [usize; 4] {
        let (stay, mut last) = (Stay::default(), 0);
        at_ms.map(|now_ms| {
            last = stay.after(last, &backlogs, now_ms, |backlog| *backlog);
            last
        })
    }

    const SELDOM: [u64; 4] = [100, 200, 300, 400];

    #[test]
    fn members_that_keep_up_follow_each_other_after_a_stay() {
        let backlogs = [Some(BACKLOG_STEP - 1), Some(0), Some(1)];
        assert_eq!(chosen(backlogs, SELDOM), [1, 2, 0, 1]);
        let often = [STAY_MS - 1, STAY_MS, 2 * STAY_MS - 1, 2 * STAY_MS];
        assert_eq!(chosen(backlogs, often), [0, 1, 1, 2]);
    }

    #[test]
    fn a_member_that_lags_is_left_at_once_and_passed_over() {
        let backlogs = [Some(BACKLOG_STEP), Some(0), Some(0)];
        assert_eq!(chosen(backlogs, [0; 4]), [1; 4]);
        assert_eq!(chosen(backlogs, SELDOM), [1, 2, 1, 2]);
    }

    #[test]
    fn a_member_that_is_away_does_not_count_as_idle() {
        assert_eq!(chosen([Some(900), None, Some(900)], SELDOM), [2, 0, 2, 0]);
        assert_eq!(chosen([None; 3], SELDOM), [1, 2, 0, 1]);
    }
}
