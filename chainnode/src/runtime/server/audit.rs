//! The `Audit` service, and the record of the `DeleteRange` calls that this node serves.

use catena_proto::access::Identity;
use catena_proto::call::DeleteRangeCall;
use catena_proto::config::KeyRange;
use catena_proto::ids::Seq;
use catena_proto::op::{Command, WriteOp};
use catena_proto::range::printable;
use catena_proto::wire::{
    OperationKind, RecordedOperation, {self},
};
use catena_proto::{audit, limits};
use tonic::{Request, Response, Status};

use super::admit::{Admitted, ReportedOperation};
use super::unary::kv::{KvService, invalid};
use super::unary::requester::Requester;
use crate::runtime::base::clock;
use crate::runtime::state::audit::Stage;
use crate::runtime::state::misrouted::check_cluster_id;

/// Returns an operation that began `elapsed_ms` ago, and has changed nothing.
fn begun(
    kind: OperationKind,
    range: &KeyRange,
    elapsed_ms: u64,
    by: &Requester,
) -> RecordedOperation {
    let now_ms = clock::wall_ms();
    RecordedOperation {
        kind: kind.into(),
        range: audit::describe_range(range),
        // A restore to a millisecond includes the writes within it.
        started_ms: now_ms.saturating_sub(elapsed_ms).saturating_sub(1),
        updated_ms: now_ms,
        actor: by
            .sender
            .user()
            .map(Identity::to_string)
            .unwrap_or_default(),
        ..RecordedOperation::default()
    }
}

impl KvService {
    /// Returns the operation that a `DeleteRange` call begins or continues.
    pub(super) fn begin_range_delete(
        &self,
        call: &Admitted<DeleteRangeCall>,
        by: &Requester,
    ) -> RecordedOperation {
        let range = &call.range;
        let new = begun(OperationKind::DeleteRange, range, 0, by);
        let earlier = self
            .ctx
            .audit
            .continued_at(&new.actor, &range.start, new.updated_ms);
        earlier.unwrap_or_else(|| RecordedOperation {
            id: clock::random(),
            ..new
        })
    }

    /// Records that a `DeleteRange` call has come this far. One that deletes nothing leaves no record.
    pub(super) fn record_range_delete(
        &self,
        operation: &RecordedOperation,
        deleted: u64,
        stage: Stage,
    ) {
        let operation = RecordedOperation {
            keys: operation.keys + deleted,
            updated_ms: clock::wall_ms(),
            complete: stage == Stage::Ended,
            ..operation.clone()
        };
        if operation.keys > 0 || stage == Stage::Running {
            self.ctx.audit.record(operation, stage);
        }
    }
}

#[tonic::async_trait]
impl wire::audit_server::Audit for KvService {
    async fn record_operation(
        &self,
        request: Request<wire::RecordOperationRequest>,
    ) -> Result<Response<wire::RecordOperationResponse>, Status> {
        let (by, call) = (&Requester::of(&request), request.into_inner());
        let (kind, end_bytes) = (
            call.kind(),
            call.end_key.as_ref().map_or(0, |end| end.len()),
        );
        // A bound may be the key after the longest one.
        if call.start_key.len().max(end_bytes) > limits::KEY_BYTES_MAX + 1 {
            return Err(invalid(
                "a bound of the range is longer than any key: shorten it",
            ));
        }
        if call.source.len() > audit::SOURCE_BYTES_MAX {
            let most = audit::SOURCE_BYTES_MAX;
            return Err(invalid(format!(
                "`source` exceeds {most} bytes: shorten it"
            )));
        }
        let range = KeyRange {
            start: call.start_key,
            end: call.end_key,
        };
        let command = match kind {
            OperationKind::DeleteRange => Command::Write {
                key: Some(call.first_key)
                    .filter(|key| range.contains(key))
                    .unwrap_or_else(|| range.start.clone()),
                op: WriteOp::Delete,
            },
            OperationKind::Restore => Command::RaiseVersions(Seq::ZERO.into()),
            OperationKind::Unspecified => return Err(invalid("`kind` is missing: set it")),
        };
        if range.is_empty() {
            return Err(invalid(
                "the range is empty: `end_key` must be after `start_key`",
            ));
        }
        let reported = ReportedOperation { range, command };
        let reported = self.ctx.admit(&by.sender, reported)?;
        let checked = check_cluster_id(self.ctx.identity.cluster, &call.cluster_id);
        checked.map_err(|refusal| refusal.to_status())?;
        let operation = RecordedOperation {
            id: call.id,
            keys: call.keys,
            complete: call.complete,
            source: printable(call.source.as_bytes()),
            ..begun(kind, &reported.range, call.elapsed_ms, by)
        };
        let stage = if call.ended || call.complete {
            Stage::Ended
        } else {
            Stage::Running
        };
        self.ctx.audit.record(operation, stage);
        Ok(Response::new(wire::RecordOperationResponse {}))
    }
}
