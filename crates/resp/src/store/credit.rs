//! The rule for who may write in the two margins of a full quota or disk. It only decides.
//!
//! A worker must record a job after its pop, or the job is lost. The margins are bounded, so nobody
//! else may fill them: writes there are paid with credit, which the steps of workers earn. Jobs may
//! still leave more than they free. Their pops then wait, before the second margin is full.

use catena_client::internal::Reserve;

/// The credit of a new connection, and of one after a step. It lets a worker start, and record some
/// jobs that another node has popped.
const OWN_BYTES_MIN: u64 = 64 << 10;
/// The credit that can be saved up, beside that of [`SAVED_JOBS_MAX`] jobs. What was freed long ago
/// has been filled again.
const SAVED_BYTES_MAX: u64 = 256 << 10;
const SAVED_JOBS_MAX: u64 = 16;
/// The credit of a blocking pop beyond its element. A job's record has an ID and a time too.
const POP_BONUS_BYTES: u64 = 512;
/// The net growth in the second margin at which pops wait. The rest is for the jobs that have begun,
/// and for other nodes.
const OVERDRAFT_BYTES_MAX: u64 = 128 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Margin {
    First,
    Second,
}

/// The purpose of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A step that adds nothing overall.
    Freeing { is_blocking_pop: bool },
    /// A step that adds more than it removes.
    Growing { acknowledges: bool },
    Bookkeeping {
        /// True if a connection may write it before its first step.
        is_registration: bool,
    },
    /// A write of a running job, on any connection: its retry, a further job or its result.
    Output { is_push: bool },
    /// A push that may be an output or a producer's.
    PossibleOutput,
    /// Any other new data, such as an enqueue.
    Data,
    /// A write that needs no margin, such as a delete.
    Other,
}

impl Role {
    pub(super) const REGISTRATION: Self = Self::Bookkeeping {
        is_registration: true,
    };
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) role: Role,
    /// The bytes that it frees if its role is [`Role::Freeing`], and otherwise those that it adds.
    pub(super) bytes: u64,
    /// True if a job or a worker depends on it, so that it cannot wait for credit.
    pub(super) is_urgent: bool,
}

/// The credit of one connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Credit {
    /// The bytes for bookkeeping.
    bytes: u64,
    /// The bytes that its last step has freed. It may fill them with anything, to requeue a job.
    freed_bytes: u64,
    /// The part of those that has repaid an overdraft. Filling the rest again is no growth.
    repaid_bytes: u64,
    has_stepped: bool,
    /// True if it has run out of credit since its last step, and so is taken for a producer.
    is_barred: bool,
}

impl Default for Credit {
    fn default() -> Self {
        Self {
            bytes: OWN_BYTES_MIN,
            freed_bytes: 0,
            repaid_bytes: 0,
            has_stepped: false,
            is_barred: false,
        }
    }
}

/// The credit that one user's connections to a listener share in one database.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pool {
    /// The bytes for bookkeeping, which blocking pops have earned.
    bytes: u64,
    /// The bytes for the output of jobs in the second margin, which all steps have freed.
    output_bytes: u64,
    /// The bytes that blocking pops have freed, less those that jobs have pushed in the first margin.
    /// Possible outputs take only these, so that producers cannot fill that margin.
    unreplaced_bytes: i64,
    /// The bytes that workers have added in the second margin, and not freed again.
    overdraft_bytes: u64,
}

impl Pool {
    /// Returns true if blocking pops must wait for room in the first margin.
    pub(super) const fn is_overdrawn(&self) -> bool {
        self.overdraft_bytes > OVERDRAFT_BYTES_MAX
    }

    pub(super) const fn on_room_in_first_margin(&mut self) {
        self.overdraft_bytes = 0;
    }

    fn replace(&mut self, bytes: u64) {
        let debt_max = SAVED_BYTES_MAX.cast_signed();
        self.unreplaced_bytes = (self.unreplaced_bytes - bytes.cast_signed()).max(-debt_max);
    }
}

const fn earn(credit: &mut u64, bytes: u64) {
    if *credit < SAVED_BYTES_MAX + SAVED_JOBS_MAX * bytes {
        *credit += bytes;
    }
}

impl Credit {
    /// Pays for a write in `margin`, and returns the reserve that its batch asks for. Returns `None`
    /// if the write may not use that margin.
    pub(super) fn pay(&mut self, pool: &mut Pool, write: Write, margin: Margin) -> Option<Reserve> {
        // Without credit, it is no overdraft either. Pops must go on, because they make room.
        let reserve = match margin {
            Margin::First => Reserve::Growing,
            Margin::Second => Reserve::Freeing,
        };
        self.charge(pool, write, margin)
            .or(write.is_urgent.then_some(reserve))
    }

    fn charge(&mut self, pool: &mut Pool, write: Write, margin: Margin) -> Option<Reserve> {
        let (Write { role, bytes, .. }, is_first) = (write, margin == Margin::First);
        let mut growth_bytes = bytes;
        match role {
            Role::Freeing { .. } => return Some(Reserve::Freeing),
            Role::Output { is_push: true } if is_first => pool.replace(bytes),
            Role::Output { .. } if is_first => {}
            Role::PossibleOutput if is_first && bytes.cast_signed() <= pool.unreplaced_bytes => {
                pool.replace(bytes)
            }
            Role::Output { .. } => {
                // It takes only what was freed, so it must not make pops wait.
                pool.output_bytes = pool.output_bytes.checked_sub(bytes)?;
                return Some(Reserve::Freeing);
            }
            Role::Growing { acknowledges } if is_first || acknowledges => self.has_stepped = true,
            Role::Bookkeeping { .. } | Role::PossibleOutput | Role::Data
                if bytes <= self.freed_bytes =>
            {
                growth_bytes = bytes.min(self.repaid_bytes);
                self.repaid_bytes -= growth_bytes;
                self.freed_bytes -= bytes;
            }
            Role::Bookkeeping { is_registration } if !self.is_barred => {
                // Anyone can open new connections, so their credit ends with the first margin.
                let is_valid = self.has_stepped || is_first && is_registration;
                let own_bytes = if is_valid { self.bytes.min(bytes) } else { 0 };
                pool.bytes = pool.bytes.checked_sub(bytes - own_bytes)?;
                self.bytes -= own_bytes;
            }
            _ => return None,
        }
        if is_first {
            return Some(Reserve::Growing);
        }
        if self.has_stepped {
            pool.overdraft_bytes += growth_bytes;
        }
        Some(Reserve::Freeing)
    }

    /// Credits a committed step.
    pub(super) fn on_step(&mut self, pool: &mut Pool, Write { role, bytes, .. }: Write) {
        (self.has_stepped, self.is_barred, self.freed_bytes) = (true, false, 0);
        self.bytes = self.bytes.max(OWN_BYTES_MIN);
        if let Role::Freeing { is_blocking_pop } = role {
            self.freed_bytes = bytes;
            earn(&mut self.bytes, bytes);
            // A retry is a little longer than its job.
            let bonus_bytes = if is_blocking_pop { POP_BONUS_BYTES } else { 0 };
            earn(&mut pool.output_bytes, bytes + bonus_bytes);
            self.repaid_bytes = bytes.min(pool.overdraft_bytes);
            pool.overdraft_bytes -= self.repaid_bytes;
            if is_blocking_pop {
                earn(&mut pool.bytes, bytes + POP_BONUS_BYTES);
                if pool.unreplaced_bytes < (SAVED_BYTES_MAX + SAVED_JOBS_MAX * bytes).cast_signed()
                {
                    pool.unreplaced_bytes += bytes.cast_signed();
                }
            }
        }
    }

    /// Records that bookkeeping has needed no margin, so that an earlier shortage is over.
    pub(super) fn on_ordinary_room(&mut self) {
        (self.bytes, self.is_barred) = (self.bytes.max(OWN_BYTES_MIN), false);
    }

    /// Records that bookkeeping was refused.
    pub(super) const fn on_refused(&mut self) {
        self.is_barred = true;
    }
}

#[cfg(test)]
mod tests {
    use super::Margin::{First, Second};
    use super::*;

    const POP: Role = Role::Freeing {
        is_blocking_pop: true,
    };

    const REGISTRATION: Role = Role::REGISTRATION;
    const PUSH: Role = Role::Output { is_push: true };

    const fn write(role: Role, bytes: u64) -> Write {
        Write {
            role,
            bytes,
            is_urgent: false,
        }
    }

    /// Returns the bytes that a connection adds until it is refused.
    fn flood(credit: &mut Credit, pool: &mut Pool, role: Role, margin: Margin) -> u64 {
        let paid = (0..10_000).map_while(|_| credit.pay(pool, write(role, 1024), margin));
        let bytes = paid.count() as u64 * 1024;
        credit.on_refused();
        bytes
    }

    #[test]
    fn each_pop_pays_for_its_record_beside_a_flood() {
        for (margin, job_bytes) in [(First, 100), (First, 3 << 20), (Second, 100_000)] {
            let [mut popper, mut recorder, mut producer] = [Credit::default(); 3];
            let pool = &mut Pool::default();
            let first_bytes = flood(&mut producer, pool, REGISTRATION, margin);
            assert_eq!(first_bytes, if margin == First { OWN_BYTES_MIN } else { 0 });
            for _ in 0..10_000 {
                popper.on_step(pool, write(POP, job_bytes));
                assert_eq!(flood(&mut producer, pool, REGISTRATION, margin), 0);
                assert_eq!(flood(&mut Credit::default(), pool, Role::Data, margin), 0);
                let record = write(REGISTRATION, job_bytes + 300);
                assert!(recorder.pay(pool, record, margin).is_some());
            }
            assert!(!pool.is_overdrawn());
        }
    }

    #[test]
    fn a_connection_may_enqueue_only_what_its_last_step_has_freed() {
        let (mut credit, pool) = (Credit::default(), &mut Pool::default());
        credit.on_step(pool, write(POP, 9000));
        credit.on_step(pool, write(POP, 2048));
        assert_eq!(flood(&mut credit, pool, Role::Data, First), 2048);
    }

    #[test]
    fn a_job_that_is_put_back_leaves_the_overdraft_as_it_was() {
        for overdraft_bytes in [0, 1000, 2 << 20] {
            let (mut credit, mut pool) = (Credit::default(), Pool::default());
            pool.overdraft_bytes = overdraft_bytes;
            credit.on_step(&mut pool, write(POP, 1 << 20));
            assert!(
                credit
                    .pay(&mut pool, write(Role::Data, 1 << 20), Second)
                    .is_some()
            );
            assert_eq!(pool.overdraft_bytes, overdraft_bytes);
        }
    }

    #[test]
    fn outputs_take_only_freed_bytes_of_the_second_margin_and_none_of_a_record() {
        let [mut popper, mut child, mut recorder] = [Credit::default(); 3];
        let pool = &mut Pool::default();
        assert_eq!(flood(&mut child, pool, PUSH, Second), 0);
        popper.on_step(pool, write(POP, 200 << 10));
        assert_eq!(flood(&mut child, pool, PUSH, Second), 200 << 10);
        assert!(child.pay(pool, write(PUSH, 100), Second).is_some());
        let record = write(REGISTRATION, 200 << 10);
        assert!(recorder.pay(pool, record, Second).is_some());
        assert!(!pool.is_overdrawn());
    }

    #[test]
    fn possible_outputs_only_replace_popped_jobs_in_the_first_margin() {
        let [mut popper, mut child] = [Credit::default(); 2];
        let pool = &mut Pool::default();
        assert!(child.pay(pool, write(PUSH, 2048), First).is_some());
        let result = write(Role::Output { is_push: false }, 2048);
        assert!(child.pay(pool, result, First).is_some());
        popper.on_step(pool, write(POP, 5120));
        let is_blocking_pop = false;
        popper.on_step(pool, write(Role::Freeing { is_blocking_pop }, 5120));
        assert_eq!(flood(&mut child, pool, Role::PossibleOutput, Second), 0);
        assert_eq!(flood(&mut child, pool, Role::PossibleOutput, First), 3072);
    }

    #[test]
    fn an_urgent_write_needs_no_credit_and_stops_no_pop() {
        for role in [PUSH, REGISTRATION] {
            let (mut credit, pool) = (Credit::default(), &mut Pool::default());
            credit.on_step(pool, write(POP, 0));
            let mut job = write(role, 2 * OVERDRAFT_BYTES_MAX);
            assert_eq!(credit.pay(pool, job, Second), None);
            job.is_urgent = true;
            assert_eq!(credit.pay(pool, job, Second), Some(Reserve::Freeing));
            assert!(!pool.is_overdrawn());
        }
    }

    #[test]
    fn only_jobs_that_leave_more_than_they_free_make_pops_wait() {
        for (acknowledges, job_bytes, waits) in
            [(true, 40, true), (true, 600, false), (false, 40, false)]
        {
            let (mut credit, pool) = (Credit::default(), &mut Pool::default());
            let result = write(Role::Growing { acknowledges }, 600);
            for _ in 0..1000 {
                credit.on_step(pool, write(POP, job_bytes));
                assert_eq!(credit.pay(pool, result, Second).is_some(), acknowledges);
            }
            assert_eq!(pool.is_overdrawn(), waits);
        }
    }
}
