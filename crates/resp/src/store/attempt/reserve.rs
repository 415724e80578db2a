//! An attempt's part in reservations: it takes one if it keeps losing, and waits for that of another.

use std::time::Duration;

use tokio::time::Instant;

use super::Transaction;
use crate::store::failure::Failure;
use crate::store::reservation::{RESERVATION_MAX, Seen};
use crate::transaction::Commit;

/// Conflicts and time after which a group reserves its rows. Tickets and pauses are much cheaper,
/// and settle the races of a fast group before that.
const CONFLICTS_BEFORE_RESERVING: u32 = 2;
const TIME_BEFORE_RESERVING: Duration = Duration::from_millis(250);

impl Transaction<'_> {
    pub(super) fn should_reserve(&self) -> bool {
        self.conflicts >= CONFLICTS_BEFORE_RESERVING
            && self.reservation.is_none()
            && !self.lost_rows.is_empty()
            && self.since.elapsed() >= TIME_BEFORE_RESERVING
    }

    /// Tries to reserve the rows of the batch that failed, and then reads them again.
    pub(super) async fn reserve(&mut self) -> Result<(), Failure> {
        let rows = std::mem::take(&mut self.lost_rows);
        self.reservation = self.executor.resources.reservations.take(&rows).await;
        if self.reservation.is_none() {
            return Ok(());
        }
        self.stop_queuing();
        self.loader.clear();
        self.loader.load(rows).await
    }

    /// Returns the reservation of another transaction for which `commit` must wait.
    pub(super) fn reservation_against(&self, commit: &Commit) -> Option<Seen> {
        let has_waited = Instant::now() >= self.since + RESERVATION_MAX;
        if commit.changes.is_empty() || self.reservation.is_some() || has_waited {
            return None;
        }
        let written = commit.changes.iter().map(|change| &change.key);
        self.executor.resources.reservations.covering(written)
    }

    /// Waits for that transaction, which outdates the rows of this one.
    pub(super) async fn give_way(&mut self, seen: Seen) {
        self.stop_queuing();
        self.loader.clear();
        let reservations = &self.executor.resources.reservations;
        reservations.wait(seen, self.since + RESERVATION_MAX).await;
    }
}
