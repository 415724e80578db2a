//! The number of replicas that `INFO` reports.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{DATABASE_ROWS, WAIT_TIMEOUT};
use crate::Store;

/// Minimum time between two requests for the routes, whose size grows with the cluster.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The last result, and the time at which it was requested.
#[derive(Debug, Default)]
pub(super) struct Replicas(Mutex<Option<(usize, Instant)>>);

impl Replicas {
    /// Returns the number of members beside the head in the shortest chain of any database.
    pub(super) async fn count(&self, store: &Store) -> usize {
        if let Some((count, requested)) = &mut *self.0.lock() {
            if requested.elapsed() < REFRESH_INTERVAL {
                return *count;
            }
            *requested = Instant::now();
        }
        let refresh = async {
            let client = store.client().await.ok()?;
            // A client that sends nothing to a chain would not notice its changes.
            client.learn_all_routes().await.ok()?;
            let chains = client.chains().into_iter();
            let chains = chains.filter(|chain| chain.range.overlap(&DATABASE_ROWS).is_some());
            let members = chains.map(|chain| chain.members.len()).min()?;
            Some(members.saturating_sub(1))
        };
        let refreshed = timeout(WAIT_TIMEOUT, Box::pin(refresh)).await;
        let mut last = self.0.lock();
        if let Ok(Some(count)) = refreshed {
            *last = Some((count, Instant::now()));
        }
        last.map_or(0, |(count, _)| count)
    }
}
