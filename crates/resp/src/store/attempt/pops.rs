//! The commit of blocking pops, and of the follow-ups with which workers record their jobs.
//!
//! An error after an unknown outcome would lose a job, so their batch is retried for longer than
//! others, and then withdrawn, unless all its clients have gone. Even then, a plain pop needs its
//! outcome, because its connection must put the element back. So does a write that holds a job,
//! which is repeated if it has failed.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use catena_client::{Cause, Error};
use tokio::time::timeout_at;

use super::{Attempt, Transaction};
use crate::commands::Cancellation;
use crate::generations::Build;
use crate::store::failure::Failure;
use crate::store::shards::Shards;
use crate::transaction::{Run, Unit, Wrote};

/// Interval at which a slow commit checks whether its connections are closed.
const CLOSED_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Counts a commit that has outlasted the time limit.
struct Overdue<'a>(&'a AtomicUsize);

impl<'a> Overdue<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Overdue<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Transaction<'_> {
    fn writing_units(&self) -> impl Iterator<Item = &Unit> {
        let units = self.units.iter().zip(&self.wrote);
        units.filter_map(|(unit, wrote)| (*wrote != Wrote::Nothing).then_some(unit))
    }

    /// Returns the states of the blocking pops and follow-ups that the last run has made write.
    pub(super) fn cancellations(&self) -> impl Iterator<Item = &Arc<Cancellation>> {
        self.writing_units().filter_map(Unit::cancellation)
    }

    /// Like [`Self::commit`], for a run with [`Self::cancellations`].
    pub(super) async fn commit_patiently(
        &mut self,
        run: Run,
        shards: &Shards,
        builds: &[Build],
    ) -> Result<Attempt, Failure> {
        let if_abandonable = |unit: &Unit| match unit {
            Unit::Call(call) if call.is_plain_pop() => None,
            _ if unit.carries_job() => None,
            _ => unit.cancellation().cloned(),
        };
        let writers = self.writing_units().map(if_abandonable).collect();
        let (executor, deadline) = (self.executor, self.limit.deadline());
        let queues = &executor.store.0.queues;
        queues.has_long_commits.store(true, Ordering::Relaxed);
        let commit = pin!(self.commit(run, shards, builds));
        let mut commit = pin!(unless_closed(writers, commit));
        if let Ok(result) = timeout_at(deadline, &mut commit).await {
            return result;
        }
        let _overdue = Overdue::new(&queues.overdue_commits);
        match commit.await {
            ended @ (Ok(Attempt::Done(_)) | Err(Failure::Sdk(Error::Unknown(_)))) => ended,
            // Other clients of the group may have given up, and sent newer commands. So the group
            // must not run again, whatever has kept its batch from taking effect.
            Ok(Attempt::Again(_)) | Err(_) => Err(Failure::Contended),
        }
    }
}

/// Waits for `commit`, unless all its `writers` can be abandoned and their connections close.
async fn unless_closed<T>(
    writers: Option<Vec<Arc<Cancellation>>>,
    mut commit: impl Future<Output = Result<T, Failure>> + Unpin,
) -> Result<T, Failure> {
    let Some(writers) = writers else {
        return commit.await;
    };
    while !writers.iter().all(|state| state.is_closed()) {
        if let Ok(result) = tokio::time::timeout(CLOSED_POLL_INTERVAL, &mut commit).await {
            return result;
        }
    }
    Err(Error::Unknown(Cause::Interrupted("the connection has closed".into())).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_commit_is_dropped_only_once_all_its_connections_are_closed() {
        let pops = vec![Arc::new(Cancellation::default()), Arc::default()];
        pops[0].cancel(true);
        pops[1].cancel(false);
        let quick = std::future::ready(Ok(()));
        assert!(unless_closed(Some(pops.clone()), quick).await.is_ok());
        let endless = Box::pin(async {
            pops[1].cancel(true);
            std::future::pending::<Result<(), Failure>>().await
        });
        assert!(unless_closed(Some(pops.clone()), endless).await.is_err());
    }
}
