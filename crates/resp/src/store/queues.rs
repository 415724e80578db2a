//! The listener's knowledge of the workers of job queues: their credit, and their recent pops.
//!
//! It is a hint that exists only in memory. The heads bound the margins without it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use catena_client::Batch;
use catena_client::internal::{Reserve, use_reserve};
use catena_composite::internal::Generation;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::Executor;
use super::credit::{Credit, Pool};
use super::failure::Failure;
use crate::keyspace::database_of;
use crate::limits::DATABASES;
use crate::transaction::Unit;
use crate::transaction::events::ROW_TTL;

/// Time after a blocking pop in which a write on another connection may be the record of its job.
const FOLLOW_UP_WINDOW: Duration = Duration::from_secs(5);

/// The state of one connection.
#[derive(Debug, Default)]
pub(super) struct Worker {
    pub(super) credit: Credit,
    /// True once a blocking pop has given it an element.
    pub(super) has_popped: bool,
}

/// The state of one user in one database.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) pool: Pool,
    /// The time at which a blocking pop last took an element.
    pub(super) popped_at: Option<Instant>,
}

/// The state of one user.
#[derive(Debug, Default)]
pub(super) struct Queues {
    databases: [Mutex<Queue>; DATABASES as usize],
    /// True once a commit has been allowed to outlast the time limit.
    pub(super) has_long_commits: AtomicBool,
    /// The number of commits that do so now.
    pub(super) overdue_commits: AtomicUsize,
}

impl Queues {
    pub(super) fn of(&self, row: Option<&Bytes>) -> MutexGuard<'_, Queue> {
        let database = row.and_then(|row| database_of(row)).unwrap_or_default();
        self.databases[usize::from(database.index())].lock()
    }

    pub(super) fn has_overdue_commit(&self) -> bool {
        self.overdue_commits.load(Ordering::Relaxed) > 0
    }
}

impl Executor {
    /// Returns true if `unit` may be a worker's, and may outlast the time limit.
    pub(crate) fn is_follow_up(&self, unit: &Unit) -> bool {
        let follows_pop = || {
            let popped_at = self.store.0.queues.of(unit.first_row()).popped_at;
            popped_at.is_some_and(|at| at.elapsed() < FOLLOW_UP_WINDOW)
        };
        unit.is_repeatable() && (follows_pop() || self.meter.worker.lock().has_popped)
    }

    /// Returns true if a blocking pop of `row` must wait, because its job might not be recorded.
    pub(crate) async fn lacks_room_for_job(&self, row: &Bytes) -> bool {
        let queues = &self.store.0.queues;
        if !queues.of(Some(row)).pool.is_overdrawn() {
            return false;
        }
        match Box::pin(self.probe_first_margin(row)).await {
            Ok(()) => {
                queues.of(Some(row)).pool.on_room_in_first_margin();
                false
            }
            // The pop itself reports any other error.
            Err(failure) => failure.full_prefix().is_some(),
        }
    }

    /// Writes a short-lived row behind `row`, which no command or subscriber sees.
    async fn probe_first_margin(&self, row: &Bytes) -> Result<(), Failure> {
        let client = self.store.client().await?;
        let prefix = self.store.seal().element_prefix(row, Generation::EVENTS);
        let probe = Batch::new().put_with_ttl([&prefix[..], b"probe"].concat(), "", ROW_TTL);
        client.batch(use_reserve(probe, Reserve::Growing)).await?;
        Ok(())
    }
}
