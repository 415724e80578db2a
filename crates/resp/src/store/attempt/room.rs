//! The margin that a transaction asks for after a refusal for space, and the credit that pays for it.

use std::iter::repeat_n;

use catena_client::internal::Reserve;
use tokio::time::Instant;

use super::Transaction;
use super::step::Room;
use crate::store::Meter;
use crate::store::credit::{Credit, Margin, Role, Write};
use crate::store::failure::Failure;
use crate::transaction::{Space, Unit, Wrote};

impl Room {
    const fn margin(self) -> Margin {
        match self {
            Self::Ordinary | Self::FirstMargin => Margin::First,
            Self::SecondMargin | Self::WithoutNotifications => Margin::Second,
        }
    }
}

impl Transaction<'_> {
    /// Returns the position and the connection of each unit that the last run has made write.
    fn writers(&self) -> impl Iterator<Item = (usize, &Meter)> {
        let senders = self.senders.iter();
        let senders = senders.flat_map(|(units, meter)| repeat_n(&**meter, *units));
        let senders = senders.chain(std::iter::repeat(&*self.executor.meter));
        let units = (0..self.wrote.len()).zip(senders);
        units.filter(|(at, _)| self.wrote[*at] != Wrote::Nothing)
    }

    fn is_bookkeeping(&self, at: usize) -> bool {
        self.space[at].shape.is_bookkeeping(&self.units[at])
    }

    fn write_of(&self, at: usize) -> Write {
        let (unit, mut bytes) = (&self.units[at], self.space[at].growth.unsigned_abs());
        let bookkeeping = || Role::Bookkeeping {
            is_registration: unit.registers(),
        };
        let role = match self.wrote[at] {
            Wrote::Step(Reserve::Freeing | Reserve::Taking(_)) => Role::Freeing {
                is_blocking_pop: matches!(unit, Unit::Call(call) if call.may_block()),
            },
            Wrote::Step(Reserve::Growing) => Role::Growing {
                acknowledges: unit.acknowledges(),
            },
            Wrote::Data(_) if unit.is_job_output() => Role::Output {
                is_push: unit.job_identity().is_some(),
            },
            Wrote::Data(_) if unit.is_possible_output() => Role::PossibleOutput,
            Wrote::Data(_) if self.is_bookkeeping(at) => bookkeeping(),
            Wrote::Data(_) => Role::Data,
            // A disk needs room for a message or an overwrite too.
            Wrote::Changes if self.is_bookkeeping(at) => {
                bytes = unit.bytes() as u64;
                bookkeeping()
            }
            Wrote::Changes | Wrote::Nothing => Role::Other,
        };
        let is_urgent = unit.is_urgent();
        Write {
            role,
            bytes,
            is_urgent,
        }
    }

    /// Returns the reserve that each writer could pay for in `room`, and its position.
    fn claims(&self, room: Room) -> Vec<(usize, Option<Reserve>)> {
        let first_row = self.units.iter().find_map(Unit::first_row);
        let mut pool = self.executor.store.0.queues.of(first_row).pool;
        let (mut payer, mut credit) = (None::<&Meter>, Credit::default());
        let mut claims = Vec::new();
        for (at, meter) in self.writers() {
            // The units of a pipeline pay from the same credit.
            if !payer.is_some_and(|payer| std::ptr::eq(payer, meter)) {
                (payer, credit) = (Some(meter), meter.worker.lock().credit);
            }
            claims.push((at, credit.pay(&mut pool, self.write_of(at), room.margin())));
        }
        claims
    }

    /// Returns the reserve that all writers of the last run may use in `room`, if there is one.
    fn common_reserve(&self, room: Room) -> Option<Reserve> {
        if room == Room::Ordinary {
            return None;
        }
        let mut reserves = self.claims(room).into_iter().map(|(_, reserve)| reserve);
        let first = reserves.next()?;
        first.filter(|_| reserves.all(|other| other == first))
    }

    /// Returns the size of the job that a unit has taken, if it exists only in the unit's reply now.
    fn job_bytes(&self, at: usize) -> Option<u64> {
        self.units[at]
            .is_plain_pop()
            .then(|| self.space[at].growth.unsigned_abs())
    }

    /// Returns true if the last run has taken a job that exists only in a reply now.
    pub(super) fn takes_jobs(&self) -> bool {
        self.writers().any(|(at, _)| self.units[at].is_plain_pop())
    }

    /// Notices the workers that record their jobs. Their registration may change nothing, or fail.
    pub(super) fn note_recorders(&self, space: &[Space]) {
        for (unit, space) in self.units.iter().zip(space) {
            if space.shape.is_bookkeeping(unit) && unit.registers() {
                let mut queue = self.executor.store.0.queues.of(unit.first_row());
                queue.on_registration(unit.record_rows());
            }
        }
    }

    /// Returns the reserve for the last run's batch. If it pops jobs that their workers will record, a
    /// full disk must have room for those records too.
    pub(super) fn choose_reserve(&self) -> Option<Reserve> {
        let common = self.common_reserve(self.room);
        let jobs = self.writers().filter_map(|(at, _)| self.job_bytes(at));
        let Some(job_bytes) = jobs.reduce(|sum, bytes| sum + bytes) else {
            return common;
        };
        // A full disk refuses the other batches anyway, unless they have asked for a reserve.
        let adds_nothing = |(at, _): (usize, _)| {
            matches!(
                self.wrote[at],
                Wrote::Changes | Wrote::Step(Reserve::Freeing)
            )
        };
        let may_pass = common == Some(Reserve::Freeing) || self.writers().all(adds_nothing);
        let queues = &self.executor.store.0.queues;
        let mut queue = queues.of(self.units.iter().find_map(Unit::first_row));
        if queue.has_recorder && may_pass {
            return Some(Reserve::Taking(
                job_bytes + queue.unrecorded.bytes(Instant::now()),
            ));
        }
        common
    }

    /// Returns the reserve that the last run's batch asks for.
    pub(super) const fn reserve(&self) -> Option<Reserve> {
        self.reserve
    }

    pub(super) fn next_room(&self) -> Option<Room> {
        let margin = match (self.room, self.reserve) {
            (Room::Ordinary, _) => Some(Room::FirstMargin),
            (Room::FirstMargin, Some(Reserve::Growing)) => Some(Room::SecondMargin),
            _ => None,
        };
        // A notification must not keep a command from freeing space.
        let may_free = matches!(
            self.wrote[..],
            [Wrote::Changes | Wrote::Step(Reserve::Freeing)]
        );
        let silent = Some(Room::WithoutNotifications)
            .filter(|room| may_free && self.has_notifications && self.room < *room);
        margin
            .filter(|room| self.common_reserve(*room).is_some())
            .or(silent)
    }

    /// Returns the positions of the units that add data which `failure` refuses, and that can pay
    /// for no further margin.
    pub(super) fn refused_units(&self, failure: &Failure) -> Vec<usize> {
        let Some(prefix) = failure.full_prefix() else {
            return Vec::new();
        };
        let claims = self.claims(match self.reserve {
            Some(_) => Room::SecondMargin,
            None => self.room,
        });
        let is_last = self.reserve == Some(Reserve::Freeing);
        let is_refused = |(at, claim): (usize, Option<Reserve>)| {
            let adds_data = matches!(&self.wrote[at], Wrote::Data(row) if row.starts_with(&prefix));
            let lacks_margin = adds_data && (is_last || claim.is_none());
            (lacks_margin || self.space[at].moves_into(&prefix)).then_some(at)
        };
        claims.into_iter().filter_map(is_refused).collect()
    }

    /// Replaces each unit that adds refused data with its error reply.
    pub(super) fn fail_writers(&mut self, failure: &Failure) {
        let refused = self.refused_units(failure);
        // A unit that has paid for the last margin lacks room, and not credit.
        let has_paid = self.reserve == Some(Reserve::Freeing);
        for (at, meter) in self.writers().filter(|_| !has_paid) {
            if refused.binary_search(&at).is_ok() && self.is_bookkeeping(at) {
                meter.worker.lock().credit.on_refused();
            }
        }
        for at in refused {
            self.units[at] = Unit::Ready(self.executor.fail(&self.units[at], failure));
        }
    }

    /// Charges and credits the writers of a batch that has committed.
    pub(super) fn settle(&self) {
        let has_used_margin = self.reserve.is_some() && self.room != Room::Ordinary;
        for (at, meter) in self.writers() {
            let is_step = matches!(self.wrote[at], Wrote::Step(_));
            if !is_step && !has_used_margin && !self.is_bookkeeping(at) {
                continue;
            }
            let write = self.write_of(at);
            if write.role == Role::REGISTRATION {
                let mut queue = self.executor.store.0.queues.of(self.units[at].first_row());
                queue.unrecorded.on_record(write.bytes);
            }
            if !is_step && !has_used_margin {
                if matches!(write.role, Role::Bookkeeping { .. }) && self.space[at].growth > 0 {
                    meter.worker.lock().credit.on_ordinary_room();
                }
                continue;
            }
            let mut queue = self.executor.store.0.queues.of(self.units[at].first_row());
            let mut worker = meter.worker.lock();
            if has_used_margin {
                let margin = self.room.margin();
                worker.credit.pay(&mut queue.pool, write, margin);
            }
            if is_step {
                worker.credit.on_step(&mut queue.pool, write);
            }
            if matches!(&self.units[at], Unit::Call(call) if call.may_block()) {
                let now = Instant::now();
                (worker.has_popped, queue.popped_at) = (true, Some(now));
                queue
                    .unrecorded
                    .on_pop(now, self.job_bytes(at).unwrap_or(0));
            }
        }
    }
}
