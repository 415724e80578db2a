//! The order of requests at a head: their numbers, and their ages (rules Q1, Q8).
//!
//! A write that is refused after a wait keeps its age. The SDK gives each try of a write 2 s. If
//! the next try had age zero, it would be younger than every turn that has waited as long, and
//! never have its keys.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_proto::op::RequestId;
use catena_proto::time::Mono;

use super::Rank;
use crate::replica::transaction::REQUEST_WAIT_MAX;

/// Maximum number of remembered requests. The retries of further ones have age zero.
const REQUESTS_MAX: usize = 16_384;
/// Time for which a retry is expected. The SDK may wait 2 s for a permit, after its backoff.
const RETRY_WITHIN: Duration = Duration::from_secs(5);

/// The source of the numbers and ranks of attempts and waiters.
#[derive(Clone, Debug, Default)]
pub(in crate::replica::transaction) struct Ranks {
    /// The last number issued. It outlasts the tenure, so a late response never matches a newer
    /// request.
    last_no: u64,
    /// The refused requests, each with the times of its first arrival and of its last refusal.
    refused: BTreeMap<RequestId, (Mono, Mono)>,
}

impl Ranks {
    pub(in crate::replica::transaction) const fn next_no(&mut self) -> u64 {
        self.last_no += 1;
        self.last_no
    }

    /// Returns the rank of a request that has the given age at `now`.
    pub(in crate::replica::transaction) fn next(&mut self, now: Mono, age: Duration) -> Rank {
        Rank::aged(now, age, self.next_no())
    }

    /// Like [`Self::next`], and also returns the time at which the request began. If the request
    /// has ended a turn, `turn_since` is the time at which the request for that turn began.
    pub(super) fn next_with_start(
        &mut self,
        now: Mono,
        age: Duration,
        turn_since: Option<Mono>,
    ) -> (Rank, Mono) {
        if let Some(since) = turn_since {
            // Q2: a holder's batch ranks behind the granted turns and pauses, and before all that
            // wait. Those include the batches of other holders, which may have waited for this very
            // turn, for a key outside their own. The numbers therefore count down.
            return (Rank::first(u64::MAX - self.next_no()), since);
        }
        let rank = self.next(now, age);
        (rank, rank.since)
    }

    /// Remembers a refused request that began at `since`. One without an ID has no retry.
    pub(in crate::replica::transaction) fn keep_age(
        &mut self,
        id: Option<RequestId>,
        since: Mono,
        now: Mono,
    ) {
        if let Some(id) = id
            && self.refused.len() < REQUESTS_MAX
        {
            self.refused.insert(id, (since, now));
        }
    }

    /// Returns the age of a request that has arrived, and forgets it.
    pub(in crate::replica::transaction) fn take_age(
        &mut self,
        id: Option<RequestId>,
        now: Mono,
    ) -> Duration {
        let kept = id.and_then(|id| self.refused.remove(&id));
        let age = kept.map(|(since, _)| now.since(since));
        age.unwrap_or_default().min(REQUEST_WAIT_MAX)
    }

    /// Forgets the requests whose retry has not come.
    pub(in crate::replica::transaction) fn expire_ages(&mut self, now: Mono) {
        self.refused
            .retain(|_, (_, refused_at)| now.since(*refused_at) < RETRY_WITHIN);
    }

    pub(in crate::replica::transaction) fn forget_ages(&mut self) {
        self.refused.clear();
    }
}
