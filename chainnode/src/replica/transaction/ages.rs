//! The ages of the writes that this head has refused after a wait (rule Q8).
//!
//! The SDK gives each try of a write 2 s. If the next try had age zero, it would be younger than
//! every turn that has waited as long, and never have its keys.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::op::RequestId;
use catena_proto::time::Mono;

use super::REQUEST_WAIT_MAX;

/// Maximum number of remembered requests. The retries of further ones have age zero.
const REQUESTS_MAX: usize = 16_384;
/// Time for which a retry is expected. The SDK may wait 2 s for a permit, after its backoff.
const RETRY_WITHIN: Duration = Duration::from_secs(5);

/// The refused requests, each with the times of its first arrival and of its last refusal.
#[derive(Clone, Debug, Default)]
pub(super) struct Ages(BTreeMap<RequestId, (Mono, Mono)>);

impl Ages {
    /// Remembers a refused request that began at `since`. One without an ID has no retry.
    pub(super) fn keep(&mut self, id: Option<RequestId>, since: Mono, now: Mono) {
        if let Some(id) = id.filter(|_| self.0.len() < REQUESTS_MAX) {
            self.0.insert(id, (since, now));
        }
    }

    /// Returns the age of a request that has arrived, and forgets it.
    pub(super) fn take(&mut self, id: Option<RequestId>, now: Mono) -> Duration {
        let kept = id.and_then(|id| self.0.remove(&id));
        let age = kept.map(|(since, _)| now.since(since));
        age.unwrap_or_default().min(REQUEST_WAIT_MAX)
    }

    /// Forgets the requests whose retry has not come.
    pub(super) fn expire(&mut self, now: Mono) {
        (self.0).retain(|_, (_, refused_at)| now.since(*refused_at) < RETRY_WITHIN);
    }
}
