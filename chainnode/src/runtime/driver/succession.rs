//! Lets the successive holders of a turn share one group of records.
//!
//! Each holder's batch arrives alone, a round trip after the one before, and cannot wait in the
//! batcher: the next turn begins only once it is in the replica's log. A group for each would cost
//! every member a frame and an fsync, and that work would delay the next holder. So the driver keeps
//! the group from the disk and the peers while another holder is about to add to it.

use std::time::Duration;

use catena_proto::time::Mono;

/// The longest delay of a group: some round trips inside a data center.
const DELAY_MAX: Duration = Duration::from_millis(4);

/// The group that waits for further holders.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// The time at which the group leaves; `None` if none waits.
    until: Option<Mono>,
    /// The number of the group's entries for the log.
    entries: usize,
}

impl Succession {
    /// Notes a step that has added `entries` for the log, and has granted a turn.
    pub(super) fn on_handover(&mut self, now: Mono, entries: usize) {
        self.until.get_or_insert(now.plus(DELAY_MAX));
        self.entries += entries;
    }

    /// Returns true if the round, which now has `entries` for the log, keeps waiting. Any entry
    /// without a handover ends the wait, so other writes and the last holder are not delayed.
    pub(super) fn keeps(&mut self, now: Mono, entries: usize, is_urgent: bool) -> bool {
        let keeps =
            self.until.is_some_and(|until| now < until) && entries == self.entries && !is_urgent;
        if !keeps {
            *self = Self::default();
        }
        keeps
    }

    pub(super) const fn next_at(&self) -> Option<Mono> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_waits_only_for_further_holders_and_not_for_long() {
        let at = Mono::from_millis;
        for (now_ms, entries, is_urgent, keeps) in [
            (3, 2, false, true),
            (4, 2, false, false),
            (3, 3, false, false),
            (3, 2, true, false),
        ] {
            let mut succession = Succession::default();
            succession.on_handover(at(0), 1);
            succession.on_handover(at(2), 1);
            assert_eq!(succession.keeps(at(now_ms), entries, is_urgent), keeps);
            assert_eq!(succession.next_at(), keeps.then_some(at(4)));
        }
    }
}
