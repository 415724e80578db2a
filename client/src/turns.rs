//! Whose turn it is to take a request: among the members of a chain, or the connections to a node.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::limits::{TURN_REQUESTS, TURN_REQUESTS_MAX};

/// Turns change every so many requests, and rather between two frames: half a frame costs nearly as much as a whole one.
#[derive(Debug, Default)]
pub(crate) struct Turns(AtomicU32);

impl Turns {
    /// The place of the one that takes the next request; 0 if there is no choice.
    pub(crate) fn next<T>(&self, among: &[T], is_gathering: impl FnOnce(&T) -> bool) -> usize {
        if among.len() <= 1 {
            return 0;
        }
        let place = |count: u32| (count / TURN_REQUESTS_MAX) as usize % among.len();
        let mut count = self.0.load(Ordering::Relaxed);
        let taken = count % TURN_REQUESTS_MAX;
        if taken >= TURN_REQUESTS && !is_gathering(&among[place(count)]) {
            count = count.wrapping_add(TURN_REQUESTS_MAX - taken);
        }
        // Two threads may count as one: it is only a matter of spreading.
        self.0.store(count.wrapping_add(1), Ordering::Relaxed);
        place(count)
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
                assert_eq!(turns.next(&[false, true, false], |gathers| *gathers), place);
            }
        }
    }
}
