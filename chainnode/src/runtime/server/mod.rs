//! The client-facing services: the pipe, unary calls, scans, watches and forwarding.
//!
//! Admission control starts with the connection limits in `listener`. Each service then bounds its
//! own queues and refuses excess requests with a retry delay.
//!
//! A parsed request passes `admit` before anything is routed, read or logged. Handlers accept only
//! the type that it returns, and check no rights.

mod admit;
mod audit;
pub(crate) mod budget;
pub(crate) mod bulk;
mod collection_rows;
pub(crate) mod forward;
pub(crate) mod listener;
pub(crate) mod measured;
mod paced;
pub(crate) mod pipe;
mod rate_cost;
mod response_size;
mod restore;
pub(crate) mod scan_permits;
mod submit;
pub(crate) mod unary;
pub(crate) mod watch;

use std::sync::Arc;

use catena_proto::level::ProtocolRange;
use catena_security::Security;
use catena_shares::{FairBudget, Throttle, Traffic};

use self::budget::ResponseBudget;
use self::bulk::BulkQueue;
use self::scan_permits::ScanPermits;
use self::unary::large_keys::LargeKeys;
use self::watch::Watches;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::config::failpoints::Slowdown;
use crate::runtime::history::History;
use crate::runtime::quota::QuotaState;
use crate::runtime::read::ReadPath;
use crate::runtime::state::audit::AuditTrail;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::misrouted::Refusals;
use crate::runtime::state::replies::ReplyRouter;
use crate::runtime::state::topology::Topology;
use crate::runtime::state::work::DriverInbox;

/// The state that the client-facing services use.
pub(crate) struct ServerContext {
    pub(crate) identity: NodeIdentity,
    pub(crate) speaks: ProtocolRange,
    pub(crate) security: Security,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) topology: Arc<Topology>,
    /// The recent cost of each party's reads and writes.
    pub(crate) traffic: Traffic,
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
