//! The start of an attempt on contended rows: its turn at the head, which delivers those rows.

use bytes::Bytes;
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
        if !self.may_take_turn || self.asked_after == Some(self.conflicts) {
            return false;
        }
        let units = &self.units[..self.count];
        let is_increment = |unit: &Unit| {
            matches!(unit, Unit::Call(call) if call.increment().is_some())
                && unit.first_row() == units[0].first_row()
        };
        match self.conflicts {
            0 if !self.expects_rivals => false,
            // Overwrites cannot conflict.
            0 if units.iter().all(Unit::is_overwrite) => false,
            ..CONFLICTS_OF_INCREMENTS => !units.iter().all(is_increment),
            _ => true,
        }
    }

    /// Waits for a turn on the rows that the units name, and on those of the batch that failed.
    pub(super) async fn take_turn(&mut self) -> Result<(), Failure> {
        let (mut claim, work) = std::mem::take(&mut self.lost);
        for unit in &self.units[..self.count] {
            unit.visit_rows(&mut |row, effect| {
                if effect != Effect::Read {
                    claim.writes.insert(row.clone());
                }
                if effect != Effect::Overwrite {
                    claim.reads.insert(row.clone());
                }
            });
        }
        let deadline = self.deadline.max(Instant::now() + GRACE);
        let taking = (self.contender).take_turn(self.client, &claim, work, deadline);
        self.turn = taking.await;
        self.work_began = Instant::now();
        match &self.turn {
            Some(turn) => self.has_met_rival |= self.loader.replace_by(turn)?,
            // The rows are as old as the wait, and the next conflict asks again.
            None => self.loader.clear(),
        }
        self.asked_after = Some(self.conflicts);
        Ok(())
    }

    /// Reads the exact TTLs of rows. In a turn, each shard gets its own batch: one across shards
    /// would take locks, and wait for that very turn.
    pub(super) async fn load_ttls(&mut self, rows: &[Bytes]) -> Result<(), Failure> {
        let (store, has_turn) = (&self.executor.store, self.turn.is_some());
        let is_together =
            |one: &Bytes, next: &Bytes| !has_turn || store.locate(one) == store.locate(next);
        for rows in Vec::from_iter(rows.chunk_by(is_together)) {
            self.loader.load_from_head(rows).await?;
        }
        Ok(())
    }
}
