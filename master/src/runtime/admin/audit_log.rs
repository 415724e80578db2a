//! The gRPC service `AuditLog`, which turns the nodes' records of range deletes and restores into
//! events.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::errors::{Reason, Refusal};
use catena_proto::{audit, wire};
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tonic::{Request, Response, Status};

use crate::runtime::context::MasterContext;
use crate::state::event::truncate;
use crate::state::{Change, Command, Controller, WallMs};

/// The events of one class that are accepted at once, and the time after which one more is. Any
/// user can delete a range, and must not push the control plane's own events out of the log: at
/// this rate, it holds a month.
const BURST: NonZeroU32 = NonZeroU32::new(100).expect("not zero");
const REFILL_EVERY: Duration = Duration::from_secs(20 * 60);

/// The gRPC service `AuditLog` of a master.
pub(crate) struct AuditLogService {
    context: Arc<MasterContext>,
    /// One limit for each [`class`], so that routine small deletes do not hide a large one.
    limits: [DefaultDirectRateLimiter; 4],
}

impl AuditLogService {
    pub(crate) fn new(context: Arc<MasterContext>) -> Self {
        let quota = Quota::with_period(REFILL_EVERY).expect("not zero");
        let limits = std::array::from_fn(|_| RateLimiter::direct(quota.allow_burst(BURST)));
        Self { context, limits }
    }
}

fn class(operation: &wire::RecordedOperation) -> usize {
    match operation.keys {
        _ if operation.kind() == wire::OperationKind::Restore => 0,
        ..100 => 1,
        100..10_000 => 2,
        10_000.. => 3,
    }
}

#[tonic::async_trait]
impl wire::audit_log_server::AuditLog for AuditLogService {
    async fn append_operation(
        &self,
        request: Request<wire::AppendOperationRequest>,
    ) -> Result<Response<wire::AppendOperationResponse>, Status> {
        let (context, request) = (&self.context, request.into_inner());
        context.check_cluster_bytes(&request.cluster_id)?;
        context.check_leading()?;
        let operation = request.operation.unwrap_or_default();
        let (at, action) = (WallMs(operation.started_ms), audit::action(&operation));
        // The ID keeps two operations with the same effect from being taken for a repeated note.
        let cause = format!(
            "{} [{:08x}]",
            audit::describe(&operation),
            operation.id >> 32
        );
        let (cause, state) = (truncate(&cause).to_owned(), context.state());
        // A node repeats a record whose response was lost, which must not use up the rate limit.
        let is_known = state
            .events()
            .any(|event| event.at == at && event.cause == cause);
        if is_known {
            return Ok(Response::new(wire::AppendOperationResponse {}));
        }
        if self.limits[class(&operation)].check().is_err() {
            let why = "too many operations of this size were recorded recently";
            return Err(Refusal::new(Reason::Overloaded, why).to_status());
        }
        let mut change = Change::Note {
            subject: truncate(&operation.range).to_owned(),
            what: action.to_owned(),
        };
        // Masters below that level cannot read a command with an actor.
        if !operation.actor.is_empty() && state.supports_access() {
            change = Change::Audited {
                actor: truncate(&operation.actor).to_owned(),
                change: Box::new(change),
            };
        }
        let command = Command {
            at,
            by: Controller::Operator,
            cause,
            change,
        };
        let proposed = context.raft.propose(command).await;
        proposed.map_err(|error| context.propose_error_status(&error))?;
        Ok(Response::new(wire::AppendOperationResponse {}))
    }
}
