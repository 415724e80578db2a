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
pub(crate) mod forward;
pub(crate) mod listener;
pub(crate) mod measured;
pub(crate) mod pipe;
mod response_size;
mod restore;
pub(crate) mod unary;
pub(crate) mod watch;

use std::sync::Arc;

use catena_proto::level::ProtocolRange;
use catena_security::Security;

use self::budget::ResponseBudget;
use self::unary::scans::ScanPermits;
use self::watch::Watches;
use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::base::metrics::Metrics;
use crate::runtime::config::failpoints::Slowdown;
use crate::runtime::history::History;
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
    pub(crate) audit: Arc<AuditTrail>,
}
