//! The start of an attempt on a contended row: its ticket, and the rows that it runs on.

use bytes::Bytes;
use futures::future::join;

use super::Transaction;
use crate::limits::GROUP_OPS_MAX;
use crate::store::failure::Failure;
use crate::transaction::Unit;

impl Transaction<'_> {
    /// Reads the rows that the units name, and takes a ticket meanwhile if one is contended.
    pub(super) async fn load_rows(&mut self) -> Result<(), Failure> {
        match self.row_to_queue_for() {
            Some(row) => Box::pin(self.load_with_ticket(row)).await,
            None => self.load_named_rows().await,
        }
    }

    fn row_to_queue_for(&self) -> Option<Bytes> {
        let (sequencer, units) = (
            &self.executor.resources.sequencer,
            &self.units[..self.count],
        );
        if !self.may_queue
            || self.ticket.is_some()
            || units.iter().all(Unit::is_read)
            || !sequencer.is_connected()
            || units.iter().map(Unit::ops).sum::<usize>() > GROUP_OPS_MAX
        {
            return None;
        }
        let mut rows = Vec::from_iter(&self.conflicting_row);
        for unit in units {
            unit.visit_rows(&mut |row, _| rows.push(row));
        }
        sequencer.contended_row(rows)
    }

    async fn load_with_ticket(&mut self, row: Bytes) -> Result<(), Failure> {
        if self.conflicts == 0 {
            // A forecast needs a read, and the rows of the last commit are probably outdated.
            self.loader.clear();
        }
        let sequencer = &self.executor.resources.sequencer;
        let (taken, loaded) = join(sequencer.take(row), self.load_named_rows()).await;
        loaded?;
        let Some((ticket, forecast)) = taken else {
            self.stop_queuing();
            return Ok(());
        };
        (self.ticket, self.has_queued) = (Some(ticket), true);
        // After a conflict, the forecast may build on this group's own failed batch. A read at the
        // head follows the batches of all earlier holders, so it starts a correct series.
        let outdated = match self.conflicts {
            0 => forecast.replace(&mut self.loader.rows),
            _ => self.loader.rows.keys().cloned().collect(),
        };
        self.loader.load_from_head(&outdated).await
    }

    /// Continues without tickets, and so without further forecasts.
    pub(super) fn stop_queuing(&mut self) {
        (self.ticket, self.may_queue, self.has_queued) = (None, false, false);
    }
}
