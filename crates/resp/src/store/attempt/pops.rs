//! The commit of blocking pops, whose elements are lost if no client receives them.
//!
//! An error after an unknown outcome would lose them, so their batch is retried for longer than
//! others. So would a late commit for a closed connection, so nothing is retried only for those.

use std::sync::Arc;
use std::time::Duration;

use catena_client::{Cause, Error};

use super::Transaction;
use crate::commands::Cancellation;
use crate::store::failure::Failure;
use crate::transaction::{Unit, Wrote};

/// Interval at which a slow commit checks whether its connections are closed.
const CLOSED_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Transaction<'_> {
    /// Returns, for each unit that the last run has made write, its state if it is a blocking pop.
    pub(super) fn pops(&self) -> impl Iterator<Item = Option<&Arc<Cancellation>>> {
        let units = self.units.iter().zip(&self.wrote);
        units
            .filter(|(_, wrote)| **wrote != Wrote::Nothing)
            .map(|(unit, _)| match unit {
                Unit::Call(call) => call.cancellation(),
                _ => None,
            })
    }
}

/// Waits for `commit`, unless all its writers are `pops` and their connections close.
pub(super) async fn unless_closed<T>(
    pops: Option<Vec<Arc<Cancellation>>>,
    mut commit: impl Future<Output = Result<T, Failure>> + Unpin,
) -> Result<T, Failure> {
    let Some(pops) = pops else {
        return commit.await;
    };
    while !pops.iter().all(|pop| pop.is_closed()) {
        if let Ok(result) = tokio::time::timeout(CLOSED_POLL_INTERVAL, &mut commit).await {
            return result;
        }
    }
    Err(Error::Unknown(Cause::Interrupted(
        "the connection of a pop has closed".into(),
    ))
    .into())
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
