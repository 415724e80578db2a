//! The record of the ranges that a call deletes, as the native API and `FLUSHDB` leave one.

use std::time::SystemTime;

use catena_proto::audit::describe_range;
use catena_proto::wire::{OperationKind, RecordedOperation};

use crate::call::Call;
use crate::wire::request_op::Request;
use crate::wire::response_op::Response;
use crate::wire::{DeleteRangeRequest, TxnRequest, TxnResponse, span};

/// A call that may delete ranges.
pub(crate) struct Deletions<'a> {
    call: &'a Call,
    began: SystemTime,
}

fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis().try_into().unwrap_or(u64::MAX))
}

impl<'a> Deletions<'a> {
    pub(crate) fn begin(call: &'a Call) -> Self {
        let began = SystemTime::now();
        Self { call, began }
    }

    /// Records a deletion, unless it is of a single key, or has found none. `deleted` is `None` if
    /// its outcome is unknown.
    pub(crate) fn record(&self, request: &DeleteRangeRequest, deleted: Option<i64>) {
        if request.range_end.is_empty() || deleted == Some(0) {
            return;
        }
        let store = &self.call.store;
        let rows = store.rows().keys(&span(&request.key, &request.range_end));
        let user = self.call.caller.as_ref().and_then(|caller| caller.user());
        store.namespace.config.recorder.record(RecordedOperation {
            id: getrandom::u64().unwrap_or_default(),
            kind: OperationKind::DeleteRange.into(),
            range: describe_range(&rows),
            keys: deleted.unwrap_or(0).cast_unsigned(),
            // A restore to a millisecond includes the writes within it.
            started_ms: unix_ms(self.began).saturating_sub(1),
            updated_ms: unix_ms(SystemTime::now()),
            complete: deleted.is_some(),
            actor: user.map(ToString::to_string).unwrap_or_default(),
            ..RecordedOperation::default()
        });
    }

    /// Records the deletions in the branch that a transaction has taken.
    pub(crate) fn record_txn(&self, request: &TxnRequest, response: &TxnResponse) {
        let branch = if response.succeeded {
            &request.success
        } else {
            &request.failure
        };
        for (asked, done) in branch.iter().zip(&response.responses) {
            match (&asked.request, &done.response) {
                (
                    Some(Request::RequestDeleteRange(asked)),
                    Some(Response::ResponseDeleteRange(done)),
                ) => {
                    self.record(asked, Some(done.deleted));
                }
                (Some(Request::RequestTxn(asked)), Some(Response::ResponseTxn(done))) => {
                    self.record_txn(asked, done);
                }
                _ => {}
            }
        }
    }
}
