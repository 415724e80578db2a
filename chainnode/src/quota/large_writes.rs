//! The writes that wait at a head because each needs much of the head's share of the room.
//!
//! The head has refused them, and recognizes their next attempts only by size: within a power of
//! two, one write stands for all. The sizes take turns, so that none starves another.

use super::HURRY_FACTOR;
use super::messages::LargeWrite;

/// The reports without another attempt after which a write is forgotten. They outlast the backoff of
/// an SDK.
const SILENT_REPORTS_MAX: u32 = 6 * HURRY_FACTOR;

/// The writes, oldest first, each with the number of reports since its latest attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct LargeWrites(Vec<(LargeWrite, u32)>);

const fn stands_for(write: &LargeWrite, bytes: u64) -> bool {
    write.bytes.leading_zeros() == bytes.leading_zeros()
}

impl LargeWrites {
    /// Returns the write for which the head requests room.
    pub(super) fn first(&self) -> Option<LargeWrite> {
        self.0.first().map(|(write, _)| *write)
    }

    pub(super) fn is_first(&self, bytes: u64) -> bool {
        self.first().is_some_and(|write| stands_for(&write, bytes))
    }

    pub(super) fn on_attempt(&mut self, bytes: u64, used_bytes_max: u64) {
        let with_age = |age| LargeWrite {
            bytes,
            used_bytes_max,
            age,
        };
        match self
            .0
            .iter_mut()
            .find(|(write, _)| stands_for(write, bytes))
        {
            None => self.0.push((with_age(0), 0)),
            // The first attempt after a report is that of the oldest write.
            Some((_, 0)) => {}
            Some(known) => *known = (with_age(known.0.age), 0),
        }
    }

    pub(super) fn remove(&mut self, bytes: u64) {
        self.0.retain(|(write, _)| !stands_for(write, bytes));
    }

    pub(super) fn on_report(&mut self) {
        self.0.retain_mut(|(write, silent_reports)| {
            write.age = write.age.saturating_add(1);
            *silent_reports += 1;
            *silent_reports <= SILENT_REPORTS_MAX
        });
    }
}
