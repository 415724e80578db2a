//! The start of an attempt on contended rows: its turn at the head, which delivers those rows.

use bytes::Bytes;
use catena_client::Claim;
use tokio::time::Instant;

use super::{GRACE, Transaction};
use crate::commands::Effect;
use crate::store::failure::Failure;
use crate::transaction::Unit;

/// Conflicts after which increments of one row take a turn. Before, they try a native increment,
/// which can share a commit with those of other nodes.
const CONFLICTS_OF_INCREMENTS: u32 = 2;

impl Transaction<'_> {
    pub(super) fn should_take_turn(&self) -> bool {
        if !self.contention.may_request_turn() || self.is_pinned() {
            return false;
        }
        let units = &self.units[..self.count];
        let is_increment = |unit: &Unit| {
            matches!(unit, Unit::Call(call) if call.increment().is_some())
                && unit.first_row() == units[0].first_row()
        };
        match self.contention.conflicts() {
            // A turn holds up other writers, and most transactions never meet one.
            0 if !self.contention.expects_rivals() => false,
            // Overwrites cannot conflict.
            0 if units.iter().all(Unit::is_overwrite) => false,
            ..CONFLICTS_OF_INCREMENTS => !units.iter().all(is_increment),
            _ => true,
        }
    }

    /// Waits for a turn on the rows that the units name, and on those of the batch that failed.
    pub(super) async fn take_turn(&mut self) -> Result<(), Failure> {
        let units = &self.units[..self.count];
        let add_named_rows = |claim: &mut Claim| {
            for unit in units {
                unit.visit_rows(&mut |row, effect| {
                    if effect != Effect::Read {
                        claim.writes.insert(row.clone());
                    }
                    if effect != Effect::Overwrite {
                        claim.reads.insert(row.clone());
                    }
                });
            }
        };
        let deadline = self.limit.deadline().max(Instant::now() + GRACE);
        let request = self
            .contention
            .request_turn(self.client, deadline, add_named_rows);
        let has_met_rival = match request.await {
            Some(turn) => self.loader.replace_by(turn)?,
            None => {
                // The rows are as old as the wait, and the next conflict asks again.
                self.loader.clear();
                false
            }
        };
        self.contention.on_turn_requested(has_met_rival);
        Ok(())
    }

    /// Reads the exact TTLs of rows. In a turn, each shard gets its own batch: one across shards
    /// would take locks, and wait for that very turn.
    pub(super) async fn load_ttls(&mut self, rows: &[Bytes]) -> Result<(), Failure> {
        let (store, has_turn) = (&self.executor.store, self.contention.has_turn());
        let is_together =
            |one: &Bytes, next: &Bytes| !has_turn || store.locate(one) == store.locate(next);
        for rows in Vec::from_iter(rows.chunk_by(is_together)) {
            self.loader.load_from_head(rows).await?;
        }
        Ok(())
    }
}
