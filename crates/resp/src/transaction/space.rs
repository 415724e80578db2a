//! The space that each unit needs, which decides who still commits over a quota or on a full disk.

use bytes::Bytes;
use catena_client::internal::Reserve;

use super::Buffer;
use super::bookkeeping::Shape;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wrote {
    Nothing,
    /// Changes that a full disk or quota may accept, such as deletes and renewals.
    Changes,
    /// A worker's step, such as a pop, which may use this reserve.
    Step(Reserve),
    /// New data in this row, and perhaps in others.
    Data(Bytes),
}

/// The account of one unit.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// The bytes that it has written, less those that it is known to have replaced or removed.
    pub(crate) growth: i64,
    pub(crate) shape: Shape,
    /// The last row that has grown.
    grown: Option<Bytes>,
    /// The old and the new row of each key that it has renamed or moved.
    moves: Vec<(Bytes, Bytes)>,
    is_step: bool,
}

impl Space {
    /// Returns true if the unit brings a key from outside into `prefix`, where it is new data.
    pub(crate) fn moves_into(&self, prefix: &[u8]) -> bool {
        let mut moves = self.moves.iter();
        moves.any(|(from, to)| to.starts_with(prefix) && !from.starts_with(prefix))
    }
}

impl Buffer<'_> {
    /// Marks the running unit as a worker's step.
    pub(crate) const fn use_reserve(&mut self) {
        self.space.is_step = true;
    }

    /// Records that a key has moved. That needs a reserve if the rows are in different shards.
    pub(crate) fn note_move(&mut self, from: &Bytes, to: &Bytes) {
        self.use_reserve();
        self.space.moves.push((from.clone(), to.clone()));
    }

    /// Records that data of the row `key`, or of its elements, has a new size.
    pub(crate) fn note_growth(&mut self, key: &Bytes, new_bytes: usize, old_bytes: usize) {
        let growth = new_bytes as i64 - old_bytes as i64;
        self.space.growth = self.space.growth.saturating_add(growth);
        if growth > 0 {
            self.space.grown = Some(key.clone());
        }
    }

    /// Ends the account of a unit. After a refusal, it saves the search for the units that caused it.
    pub(super) fn take_wrote(&mut self, has_written: bool) -> (Wrote, Space) {
        let mut space = std::mem::take(&mut self.space);
        let is_step = space.is_step;
        let wrote = match space.grown.take().filter(|_| space.growth > 0) {
            _ if !has_written => Wrote::Nothing,
            Some(_) if is_step => Wrote::Step(Reserve::Growing),
            None if is_step => Wrote::Step(Reserve::Freeing),
            Some(row) if self.contains(&row) => Wrote::Data(row),
            _ => Wrote::Changes,
        };
        (wrote, space)
    }
}
