//! The reserve that a transaction asks for after a refusal for space, and the units that get none.

use catena_client::Reserve;

use super::Transaction;
use super::step::Room;
use crate::store::failure::Failure;
use crate::transaction::Unit;

/// Returns the reserve that the units of both `one` and `other` may use.
const fn stricter(one: Reserve, other: Reserve) -> Reserve {
    match (one, other) {
        (Reserve::Growing, _) | (_, Reserve::Growing) => Reserve::Growing,
        (Reserve::Taking(one), Reserve::Taking(other)) => Reserve::Taking(one + other),
        (Reserve::Freeing, reserve) | (reserve, Reserve::Freeing) => reserve,
    }
}

impl Transaction<'_> {
    /// Returns the positions of the units that the last run has made write.
    pub(super) fn writers(&self) -> impl Iterator<Item = usize> {
        (0..self.space.len()).filter(|at| self.space[*at].has_written)
    }

    fn reserve_of(&self, at: usize) -> Option<Reserve> {
        let space = &self.space[at];
        match (&self.units[at], space.reserve()) {
            // Together with its pop, it adds nothing.
            (Unit::Call(call), _) if call.is_put_back => Some(Reserve::Freeing),
            // A disk frees nothing before a compaction. Consumers would otherwise empty their queues
            // while they can write nothing down, and a put-back would find no room.
            (Unit::Call(call), Some(Reserve::Freeing)) if call.may_block() => {
                Some(Reserve::Taking(space.freed_bytes()))
            }
            (_, reserve) => reserve,
        }
    }

    /// Returns the reserve that all writers of the last run may use, if there is one.
    pub(super) fn common_reserve(&self) -> Option<Reserve> {
        let reserves = self.writers().map(|at| self.reserve_of(at));
        reserves.reduce(|one, other| Some(stricter(one?, other?)))?
    }

    pub(super) fn next_room(&self) -> Option<Room> {
        if self.room == Room::Ordinary && self.common_reserve().is_some() {
            return Some(Room::Reserve);
        }
        // A notification must not keep a command from freeing space.
        let may_free = matches!(&self.space[..], [space] if !space.adds_data());
        Some(Room::WithoutNotifications)
            .filter(|room| may_free && self.has_notifications && self.room < *room)
    }

    /// Returns the positions of the units that add data which `failure` refuses, and that have no
    /// further reserve.
    pub(super) fn refused_units(&self, failure: &Failure) -> Vec<usize> {
        let Some(prefix) = failure.full_prefix() else {
            return Vec::new();
        };
        let is_refused = |at: &usize| {
            let (space, reserve) = (&self.space[*at], self.reserve_of(*at));
            let lacks_reserve = reserve.is_none() || reserve == self.reserve;
            (lacks_reserve && space.adds_data_to(&prefix)) || space.moves_into(&prefix)
        };
        self.writers().filter(is_refused).collect()
    }

    /// Replaces each unit that adds refused data with its error reply.
    pub(super) fn fail_writers(&mut self, failure: &Failure) {
        for at in self.refused_units(failure) {
            self.units[at] = Unit::Ready(self.executor.fail(&self.units[at], failure));
        }
    }
}
