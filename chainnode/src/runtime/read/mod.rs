//! The read path: linearizable and stale gets, scans, prereads for writes, and the self-probe.
//!
//! Reads bypass the driver. They take a replica's read lock, check the overlay, read the engine and
//! check the lease again. Reads that miss the engine's memory run in the read pool.

pub(crate) mod held;
pub(crate) mod locks;
pub(crate) mod point;
pub(crate) mod preread;
pub(crate) mod probe;
pub(crate) mod range;
mod rows;

use std::sync::Arc;
use std::time::Duration;

use catena_proto::errors::{Reason, Refusal};
use catena_proto::time::Mono;

use crate::runtime::base::metrics::Metrics;
use crate::runtime::config::failpoints::Slowdown;
use crate::runtime::state::misrouted::Refusals;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::DriverInbox;
use crate::runtime::storage::Storage;
use crate::runtime::storage::corruption::CorruptRows;
use crate::runtime::storage::read_pool::{Demand, Lane, PoolError};

/// The state that reads use. Its methods are in the modules here.
pub(crate) struct ReadPath {
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) topology: Arc<Topology>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) corruption: Arc<CorruptRows>,
    pub(crate) refusals: Refusals,
    pub(crate) slowdown: Slowdown,
}

/// The retry delay suggested to a client whose read finds the read pool's queue full.
const RETRY_AFTER: Duration = Duration::from_millis(50);

impl ReadPath {
    /// Runs a client's read in the pool.
    pub(crate) async fn in_pool<T: Send + 'static>(
        self: &Arc<Self>,
        lane: Lane,
        demand: Demand,
        deadline: Mono,
        read: impl FnOnce(&Self) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let reads = Arc::clone(self);
        let done = self
            .storage
            .read_pool
            .run(lane, demand, deadline, move || read(&reads));
        done.await.unwrap_or_else(|why| {
            let refusal = match why {
                PoolError::Full => {
                    Refusal::new(Reason::Overloaded, why.to_string()).retry_after(RETRY_AFTER)
                }
                PoolError::Deadline => Refusal::new(Reason::Deadline, why.to_string()),
                PoolError::Aborted => Refusal::new(Reason::NotReady, why.to_string()),
            };
            self.metrics.record_refusal(refusal.reason.as_str());
            Err(refusal)
        })
    }
}
