//! The client-facing services: the pipe, unary calls, scans and forwarding. The streams of
//! watches are in `crate::watch`.
//!
//! Admission control starts with the connection limits in `listener`. Each service then bounds its
//! own queues and refuses excess requests with a retry delay.
//!
//! A parsed request passes `admit` before anything is routed, read or logged. Handlers accept only
//! the type that it returns, and check no rights.

pub(crate) mod admit;
mod audit;
pub(crate) mod budget;
pub(crate) mod bulk;
pub(crate) mod forward;
pub(crate) mod listener;
mod load;
pub(crate) mod measured;
pub(crate) mod pipe;
mod rate_cost;
pub(crate) mod response_size;
mod restore;
pub(crate) mod unary;

use std::sync::Arc;
use std::time::Duration;

use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::ShardId;
use catena_proto::level::ProtocolRange;
use catena_proto::limits::{SCANS_PER_NODE_MAX, SNAPSHOT_SCANS_PER_NODE_MAX};
use catena_security::Security;
use catena_shares::load::Load;
use catena_shares::{Demand, FairBudget, Party, Share, Throttle, Traffic};

use self::budget::ResponseBudget;
use self::bulk::BulkQueue;
use self::unary::large_keys::LargeKeys;
use crate::replica::Submission;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::base::inbox::Full;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::config::failpoints::Slowdown;
use crate::runtime::read::ReadPath;
use crate::runtime::state::audit::AuditTrail;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::misrouted::Refusals;
use crate::runtime::state::replies::ReplyRouter;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::{DriverInbox, Work, Writes};
use crate::space::quota::runtime::QuotaState;
use crate::watch::history::runtime::History;
use crate::watch::runtime::Watches;

/// Maximum scans of all pipes. A page of theirs has an eighth of the size of a stream's.
const SHORT_SCANS_MAX: usize = 8 * SCANS_PER_NODE_MAX;
/// Permits that only streams with a small limit may use, because others can last for hours.
const LIMITED_STREAMS_MAX: usize = 16;
/// Further snapshots: one for another connection of a user that has all, and one for another user.
const SNAPSHOT_HEADROOM: usize = 2;
/// The longest wait for a permit: half of the time after which the SDK tries another member.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The retry delay for a scan that gets no permit. Most scans finish within it.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The state that the client-facing services use.
pub(crate) struct ServerContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) speaks: ProtocolRange,
    pub(crate) security: Security,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    /// The recent cost of each party's reads and writes.
    pub(crate) traffic: Traffic,
    pub(crate) load: Arc<Load>,
    /// The bytes of the writes that wait for the driver or its window.
    pub(crate) waiting_writes: FairBudget,
    pub(crate) inbox: Arc<DriverInbox>,
    pub(crate) replies: Arc<ReplyRouter>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) refusals: Refusals,
    pub(crate) slowdown: Slowdown,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) watches: Arc<Watches>,
    pub(crate) history: Arc<History>,
    pub(crate) scan_permits: ScanPermits,
    pub(crate) responses: Arc<ResponseBudget>,
    pub(crate) bulk: BulkQueue,
    pub(crate) large_keys: LargeKeys,
    /// Limits the large gets of heavy parties from their reads until their responses are sent.
    pub(crate) large_gets: Throttle,
    pub(crate) quotas: Arc<QuotaState>,
    pub(crate) audit: Arc<AuditTrail>,
}

/// A kind of scan with permits of its own.
#[derive(Clone, Copy)]
enum ScanKind {
    /// One small page on a pipe.
    Short,
    Stream,
    /// A stream with no more rows than a short scan.
    Limited,
    /// A snapshot, which keeps the engine from dropping overwritten rows.
    Snapshot,
}

/// The permits of each [`ScanKind`].
#[derive(Debug)]
pub(crate) struct ScanPermits {
    short: FairBudget,
    streams: FairBudget,
    limited: FairBudget,
    snapshots: FairBudget,
}

impl Default for ScanPermits {
    fn default() -> Self {
        Self {
            short: FairBudget::new(SHORT_SCANS_MAX),
            streams: FairBudget::new(SCANS_PER_NODE_MAX),
            limited: FairBudget::new(LIMITED_STREAMS_MAX),
            snapshots: FairBudget::with_headroom(SNAPSHOT_SCANS_PER_NODE_MAX, SNAPSHOT_HEADROOM),
        }
    }
}

impl ScanPermits {
    async fn take(&self, kind: ScanKind, party: Party) -> Result<Share, Refusal> {
        let (budget, what) = match kind {
            ScanKind::Short => (&self.short, "short scans"),
            ScanKind::Limited if self.limited.has_room(party, 1) => {
                (&self.limited, "limited scans")
            }
            ScanKind::Limited | ScanKind::Stream => (&self.streams, "scans"),
            ScanKind::Snapshot => (&self.snapshots, "snapshot scans"),
        };
        if let Some(permit) = budget.try_take(party, 1) {
            return Ok(permit);
        }
        // With more clients than permits, a retry would lose to those whose scans have just ended.
        if budget.held_by(party) == 0 {
            let waiting = Box::pin(tokio::time::timeout(WAIT_MAX, budget.take(party, 1)));
            if let Ok(Ok(permit)) = waiting.await {
                return Ok(permit);
            }
        }
        let most = budget.capacity();
        let message = format!("{most} {what} are in progress on this node; retry later");
        Err(Refusal::new(Reason::Overloaded, message).retry_after(RETRY_AFTER))
    }
}

/// Admission control for scans. A permit is a share of a budget, and lasts as long as its scan.
impl ServerContext {
    /// Admits a scan. Only a client without a scan of this kind waits for a permit.
    async fn scan_permit(&self, kind: ScanKind, party: Party) -> Result<Share, Refusal> {
        let permit = self.scan_permits.take(kind, party).await;
        permit.inspect_err(|refusal| self.metrics.record_refusal(refusal.reason.as_str()))
    }
}

/// The entrance to the driver for clients' writes. It bounds the memory of those that wait, apart
/// from the peers' messages, and leaves their order to the driver.
impl ServerContext {
    /// Passes writes to the driver, or returns them if the budget and the party's share are used
    /// up. [`Writes::demand`] describes `demand`.
    fn submit(
        &self,
        party: Party,
        demand: Option<Demand>,
        mut requests: Vec<(ShardId, Submission)>,
    ) -> Result<(), Full<Vec<(ShardId, Submission)>>> {
        // Unused capacity would sit in the inbox without being counted.
        requests.shrink_to_fit();
        let bytes = requests.iter().map(|(_, write)| write.bytes()).sum();
        let Some(share) = self.waiting_writes.try_take(party, bytes) else {
            return Err(Full(requests));
        };
        self.inbox.push(Work::Requests(Writes {
            requests,
            share,
            demand,
        }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_client_gets_all_permits_and_others_still_get_theirs() {
        let permits = ScanPermits::default();
        let take = |connection| permits.take(ScanKind::Stream, Party::anonymous(connection));
        let at_once = |connection| take(connection).now_or_never()?.ok();
        let mut flood: Vec<_> = std::iter::from_fn(|| at_once(0)).collect();
        assert_eq!(flood.len(), SCANS_PER_NODE_MAX);
        let others: Vec<_> = (1..1000).map_while(at_once).collect();
        assert!((1..=SCANS_PER_NODE_MAX / 8).contains(&others.len()));

        let mut late = Box::pin(take(1000));
        assert!(futures::poll!(&mut late).is_pending());
        let limited = permits.take(ScanKind::Limited, Party::anonymous(1001));
        assert!(matches!(limited.now_or_never(), Some(Ok(_))));
        flood.pop();
        assert!(at_once(0).is_none());
        assert!(late.await.is_ok());
    }
}
