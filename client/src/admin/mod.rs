//! The administrative API: cluster status, membership and settings changes, and compaction.
//!
//! | Task | Start with |
//! |---|---|
//! | Check the health of masters, nodes and chains | [`ClusterMonitor::status`] |
//! | Change chains, nodes, masters or settings | [`ClusterView::masters_client`], then [`Masters`] |
//! | Wait until a change has taken effect | [`ClusterMonitor::wait_for_chain`] and its siblings |
//! | Stop a process without losing copies or the majority | [`Masters::take_stop_permit`] |
//! | Split a shard | [`Masters::split_shard`], [`ClusterMonitor::wait_for_split`] |
//! | Merge two shards | [`Masters::merge_shards`], [`ClusterMonitor::wait_for_merge`] |
//! | Manage users and roles | [`Masters::change_access`], [`generate_token`] |
//! | Limit prefixes and users | [`Masters::change_quota`], [`Masters::quotas`] |
//! | Load rows from a backup with their versions | [`restore`] |
//! | Query or compact a single process | [`status_at`], [`compact_at`] |
//!
//! For TLS and credentials, use the constructors named `new_with`, and the methods of
//! [`Connector`](crate::Connector) in place of the free functions.

pub(crate) mod access;
mod compaction;
mod leader;
mod masters;
mod monitor;
mod process;
pub mod restore;
mod sample;
mod shards;
mod status;
#[doc(hidden)]
pub mod top;
mod wait;

use std::time::Duration;

use catena_proto::alarm_subject::AlarmSubject;
use catena_proto::errors::Refusal;
use catena_proto::ids::MasterId;
use catena_proto::limits::CONFIG_BYTES_MAX;
use catena_proto::wire;
use catena_proto::wire::admin_client::AdminClient;
use tonic::{Response, Status};

pub use self::access::AccessVersions;
pub use self::access::generate_token;
pub use self::compaction::{Compaction, CompactionStatus, compact_at};
pub use self::masters::{Events, Masters};
pub use self::monitor::{ClusterMonitor, ClusterView, MasterResponse, NodeResponse};
pub use self::process::ShardSizes;
pub use self::process::{ProcessStatus, node_status_at, status_at};
pub use self::status::{
    Alarm, BackupState, BackupSummary, ChainState, ChainSummary, ClusterStatus, ControlPlaneState,
    DiskState, FloorSummary, LearnerSummary, MasterSummary, MemberRole, MemberSummary, NodeSummary,
    StandbySummary, StopSummary, StopVerdict,
};
pub use self::wait::{ChainGoal, ChangeCanceled, MastersGoal, Progress};
use crate::error::located;
use crate::{Cause, Channel, Error, Explanation, SecurityFailure};

fn admin(channel: Channel) -> AdminClient<Channel> {
    AdminClient::new(channel).max_decoding_message_size(CONFIG_BYTES_MAX)
}

/// Returns the root cause of a status, without the layers that only say "transport error".
pub(crate) fn status_message(status: &Status) -> Explanation {
    match std::error::Error::source(status) {
        Some(source) => crate::pipe::root_cause(source),
        None => match Refusal::from_status(status) {
            refusal if SecurityFailure::of_reason(refusal.reason).is_some() => (&refusal).into(),
            _ => status.message().into(),
        },
    }
}

/// Awaits the response to a `call` of the process at `addr`, for at most `timeout`.
#[allow(clippy::disallowed_methods, reason = "runtime: a timeout")]
async fn call_at<T>(
    addr: &str,
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Error> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(error_at(addr, status_message(&status))),
        Err(_) => Err(error_at(addr, format!("no response within {timeout:?}"))),
    }
}

/// Returns the error of a request to `addr` that was refused or got no response.
pub(crate) fn error_at(addr: &str, why: impl Into<Explanation>) -> Error {
    Error::Failed(Cause::of_unsent(located(addr, why)))
}

/// Returns true if the leader has an alarm that it does not reach `master`.
fn is_unreachable(leader: &wire::MasterStatusResponse, master: MasterId) -> bool {
    let subject = Some(AlarmSubject::UnreachableMaster(master));
    let mut alarms = leader.alarms.iter();
    alarms.any(|alarm| AlarmSubject::parse(&alarm.name, &alarm.detail) == subject)
}
