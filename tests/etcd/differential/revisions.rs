//! The map between etcd's revisions and Catena's, which rise with gaps.

use catena_etcd::wire::compare::TargetUnion;
use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::response_op::Response;
use catena_etcd::wire::{KeyValue, RangeRequest, ResponseHeader, ResponseOp, TxnRequest};

/// Catena's revision for each of etcd's, from 0 on.
pub(super) struct Revisions(Vec<i64>);

impl Revisions {
    pub(super) fn new() -> Self {
        Self(vec![0, 1])
    }

    /// Returns etcd's current revision.
    pub(super) fn current(&self) -> i64 {
        self.0.len() as i64 - 1
    }

    /// Records the revisions of two responses to one request.
    pub(super) fn observe(&mut self, etcd: i64, catena: i64) {
        if etcd > self.current() {
            assert!(catena > self.to_catena(self.current()), "a new revision");
            self.0.push(catena);
        }
    }

    pub(super) fn to_catena(&self, revision: i64) -> i64 {
        let known = revision.clamp(0, self.current());
        self.0[known as usize] + revision - known
    }

    /// Returns etcd's revision, or a negative number if it has none.
    pub(super) fn to_etcd(&self, revision: i64) -> i64 {
        self.0
            .binary_search(&revision)
            .map_or(-revision, |at| at as i64)
    }

    pub(super) fn range_to_catena(&self, request: &mut RangeRequest) {
        // "A revision within a gap reads as the one before it": every other read is of its end.
        let in_gap = (1..self.current()).contains(&request.revision) && request.revision % 2 == 0;
        request.revision = if in_gap {
            self.to_catena(request.revision + 1) - 1
        } else {
            self.to_catena(request.revision)
        };
        for min in [
            &mut request.min_mod_revision,
            &mut request.min_create_revision,
        ] {
            *min = self.to_catena(*min);
        }
        // The next revision, which a transaction may read itself, follows a gap of unknown size.
        for max in [
            &mut request.max_mod_revision,
            &mut request.max_create_revision,
        ] {
            *max = self.0.get(*max as usize).copied().unwrap_or(i64::MAX);
        }
    }

    pub(super) fn txn_to_catena(&self, request: &mut TxnRequest) {
        for compare in &mut request.compare {
            if let Some(TargetUnion::CreateRevision(at) | TargetUnion::ModRevision(at)) =
                &mut compare.target_union
            {
                *at = self.to_catena(*at);
            }
        }
        for op in request.success.iter_mut().chain(&mut request.failure) {
            match &mut op.request {
                Some(Request::RequestRange(range)) => self.range_to_catena(range),
                Some(Request::RequestTxn(nested)) => self.txn_to_catena(nested),
                _ => {}
            }
        }
    }

    pub(super) fn kvs_to_etcd<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for kv in kvs {
            kv.create_revision = self.to_etcd(kv.create_revision);
            kv.mod_revision = self.to_etcd(kv.mod_revision);
        }
    }

    pub(super) fn ops_to_etcd(&self, ops: &mut [ResponseOp]) {
        for response in ops.iter_mut().filter_map(|op| op.response.as_mut()) {
            let header: &mut Option<ResponseHeader> = match response {
                Response::ResponseRange(range) => {
                    self.kvs_to_etcd(&mut range.kvs);
                    &mut range.header
                }
                Response::ResponsePut(put) => {
                    self.kvs_to_etcd(&mut put.prev_kv);
                    &mut put.header
                }
                Response::ResponseDeleteRange(delete) => {
                    self.kvs_to_etcd(&mut delete.prev_kvs);
                    &mut delete.header
                }
                Response::ResponseTxn(nested) => {
                    self.ops_to_etcd(&mut nested.responses);
                    &mut nested.header
                }
            };
            // An operation before the first change names a revision in the gap before that.
            if let Some(header) = header {
                header.revision = self.0.partition_point(|at| *at <= header.revision) as i64 - 1;
            }
        }
    }
}
