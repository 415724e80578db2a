//! The cost of a connection's commands, by which heavy connections wait beside light ones.
//!
//! A command does not show how much it will read or compute. So that work is measured, and charged
//! with the connection's next command of the same kind, which is likely to cost as much.

use std::sync::atomic::{AtomicUsize, Ordering};

use catena_shares::internal::{REQUEST_COST, Slot};
use parking_lot::Mutex;

use super::Executor;
use super::queues::Worker;
use crate::feed::OwnCommits;
use crate::limits::RETRY_TIMEOUT;
use crate::transaction::Unit;

/// The cost of a row that is read, beside its bytes.
const ROW_COST: usize = REQUEST_COST / 8;
/// The assumed cost of a connection's first pass over a database.
const FIRST_PASS_COST: usize = 512 * REQUEST_COST;

/// The commands whose costs predict each other.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Read,
    Write,
    Script,
    /// One step of `SCAN`.
    Scan,
    /// A pass over a database, such as `KEYS`.
    Pass,
}

/// The work that has been done for one connection, or for one group of a lane.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    cost: AtomicUsize,
    /// The hash of a script whose last run was slow.
    pub(super) slow_script: Mutex<Option<String>>,
    pub(crate) commits: OwnCommits,
    pub(super) worker: Mutex<Worker>,
}

impl Meter {
    pub(super) fn add(&self, cost: usize) {
        self.cost.fetch_add(cost, Ordering::Relaxed);
    }

    pub(super) fn add_rows(&self, rows: usize, bytes: usize) {
        self.add(rows * ROW_COST + bytes);
    }

    pub(super) fn take(&self) -> usize {
        self.cost.swap(0, Ordering::Relaxed)
    }
}

/// The measured cost of a connection's last command of each [`Kind`].
#[derive(Debug)]
pub(super) struct Costs([usize; Kind::Pass as usize + 1]);

impl Default for Costs {
    fn default() -> Self {
        Self([0, 0, 0, 0, FIRST_PASS_COST])
    }
}

impl Costs {
    /// Waits until commands may run whose arguments have this `cost`. Returns `None` at the time
    /// limit.
    pub(super) async fn begin(&self, executor: &Executor, kind: Kind, cost: usize) -> Option<Slot> {
        let (throttle, cost) = (&executor.resources.throttle, cost + self.0[kind as usize]);
        throttle
            .enter_within(executor.party, cost, RETRY_TIMEOUT)
            .await
    }

    pub(super) fn end(&mut self, executor: &Executor, kind: Kind) {
        self.0[kind as usize] = executor.meter.take();
    }
}

/// Returns the kind of `units` and the cost of their arguments. If they only read, `reads_max` of
/// them start at once.
pub(super) fn classify(units: &[Unit], reads_max: Option<usize>) -> (Kind, usize) {
    let cost = match reads_max {
        Some(reads_max) => units.len().min(reads_max) * REQUEST_COST,
        None => cost_of(units),
    };
    let kind = match reads_max {
        _ if units.iter().any(|unit| unit.first_script().is_some()) => Kind::Script,
        Some(_) => Kind::Read,
        None => Kind::Write,
    };
    (kind, cost)
}

/// Returns the cost of the arguments of `units`.
pub(super) fn cost_of(units: &[Unit]) -> usize {
    units.iter().map(|unit| REQUEST_COST + unit.bytes()).sum()
}
