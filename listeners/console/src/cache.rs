//! The only link between browsers and the collector: the latest result, and the demand for a newer
//! one.

use bytes::Bytes;
use catena_daemon::clock;
use catena_proto::time::Mono;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The result of one collection.
#[derive(Clone, Debug)]
pub(crate) struct Collected {
    /// The JSON document.
    pub(crate) json: Bytes,
    /// The time at which the collection ended.
    pub(crate) at: Mono,
}

#[derive(Debug, Default)]
pub(crate) struct Cache {
    latest: Mutex<Option<Collected>>,
    /// Wakes the collector. It holds at most one permit, so any number of requests cause one
    /// collection.
    demand: Notify,
}

impl Cache {
    /// Returns the latest result, and asks for a newer one.
    pub(crate) fn read(&self) -> Option<Collected> {
        self.demand.notify_one();
        self.latest.lock().clone()
    }

    /// Resolves once there has been a read since the last call.
    pub(crate) async fn demanded(&self) {
        self.demand.notified().await;
    }

    pub(crate) fn publish(&self, json: Bytes) {
        let at = clock::now();
        *self.latest.lock() = Some(Collected { json, at });
    }

    pub(crate) fn clear(&self) {
        *self.latest.lock() = None;
    }
}
