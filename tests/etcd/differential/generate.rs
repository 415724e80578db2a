//! Random requests, with etcd's revisions.

use bytes::Bytes;
use catena_etcd::wire::compare::TargetUnion;
use catena_etcd::wire::range_request::SortOrder;
use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use catena_proto::rng::Rng;

use crate::etcd::requests::op;

/// In order. With more than six, etcd's sort leaves the order of equal keys open.
const KEYS: [&[u8]; 6] = [b"\0", b"a", b"a\0", b"a/b", b"b", b"\xff\xff"];
const VALUES: [&[u8]; 5] = [b"", b"1", b"2", b"10", b"\xff\0"];
const LEASES: [i64; 4] = [1, 2, i64::MAX, -3];

pub(super) struct Generator {
    pub(super) rng: Rng,
    /// etcd's current and compacted revisions.
    pub(super) current: i64,
    pub(super) compacted: i64,
}

impl Generator {
    pub(super) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        self.rng.pick(items).expect("an item")
    }

    /// Returns `value` once in `times`, and else the default.
    fn sometimes<T: Default>(&mut self, times: u64, value: impl FnOnce(&mut Self) -> T) -> T {
        if self.rng.one_in(times) {
            value(self)
        } else {
            T::default()
        }
    }

    fn key(&mut self) -> Bytes {
        if self.rng.one_in(100) {
            return Bytes::new();
        }
        self.pick(&KEYS).into()
    }

    /// Returns a key and an end, which may be lower.
    fn span(&mut self) -> (Bytes, Bytes) {
        match self.rng.below(6) {
            0..=2 => (self.key(), Bytes::new()),
            3 => ("\0".into(), "\0".into()),
            _ => (self.key(), self.key()),
        }
    }

    pub(super) fn lease(&mut self) -> i64 {
        self.pick(&LEASES)
    }

    /// Returns a revision near the current or the compacted one, or between them.
    pub(super) fn revision(&mut self) -> i64 {
        let revision = match self.rng.below(4) {
            0 => self.compacted - 2 + self.rng.below(4) as i64,
            1 => self.compacted + self.rng.below((self.current - self.compacted + 1) as u64) as i64,
            _ => self.current + 1 - self.rng.below(8) as i64,
        };
        revision.max(1)
    }

    pub(super) fn put(&mut self) -> PutRequest {
        let (ignore_value, ignore_lease) = (self.rng.one_in(10), self.rng.one_in(10));
        let has_value = !ignore_value || self.rng.one_in(8);
        PutRequest {
            key: self.key(),
            value: if has_value {
                self.pick(&VALUES).into()
            } else {
                Bytes::new()
            },
            lease: self.sometimes(if ignore_lease { 10 } else { 4 }, Self::lease),
            prev_kv: self.rng.one_in(2),
            ignore_value,
            ignore_lease,
        }
    }

    pub(super) fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.span();
        let mut request = RangeRequest {
            key,
            range_end,
            limit: self.pick(&[0, 0, 0, 1, 2, 3, -1]),
            revision: self.sometimes(3, Self::revision),
            sort_order: self.pick(&[0, 0, 1, 2]),
            sort_target: self.pick(&[0, 0, 0, 1, 2, 3, 4]),
            serializable: false,
            keys_only: self.rng.one_in(5),
            count_only: self.rng.one_in(8),
            min_mod_revision: self.sometimes(8, Self::revision),
            max_mod_revision: self.sometimes(8, Self::revision),
            min_create_revision: self.sometimes(8, Self::revision),
            max_create_revision: self.sometimes(8, Self::revision),
        };
        // "Sorting covers the whole range before `limit`", which etcd does only with an order.
        if request.limit > 0 && request.sort_target != 0 && request.sort_order == 0 {
            request.set_sort_order(SortOrder::Ascend);
        }
        request
    }

    pub(super) fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = if self.rng.one_in(2) {
            self.span()
        } else {
            (self.key(), Bytes::new())
        };
        DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.rng.one_in(2),
        }
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.span();
        let target = self.pick(&[0, 1, 2, 3, 4]);
        let operand = match self.rng.below(10) {
            0 => self.pick(&[0, 1, 2, 3, 4, 5]),
            _ => target,
        };
        Compare {
            result: self.pick(&[0, 1, 2, 3]),
            target,
            key,
            range_end,
            target_union: match operand {
                0 => Some(TargetUnion::Version(self.pick(&[0, 1, 2, 3]))),
                1 => Some(TargetUnion::CreateRevision(
                    self.sometimes(2, Self::revision),
                )),
                2 => Some(TargetUnion::ModRevision(self.sometimes(2, Self::revision))),
                3 => Some(TargetUnion::Value(self.pick(&VALUES).into())),
                4 => Some(TargetUnion::Lease(self.sometimes(2, Self::lease))),
                _ => None,
            },
        }
    }

    fn operation(&mut self, depth: u32) -> RequestOp {
        if self.rng.one_in(300) {
            return RequestOp::default();
        }
        op(match self.rng.below(if depth < 2 { 10 } else { 9 }) {
            0..=3 => Request::RequestRange(self.range()),
            4..=7 => Request::RequestPut(self.put()),
            8 => {
                let mut delete = self.delete();
                // A bug of etcd 3.4: its check for duplicates finds keys in an empty range.
                if delete.range_end <= delete.key && delete.range_end != "\0" {
                    delete.range_end.clear();
                }
                Request::RequestDeleteRange(delete)
            }
            _ => Request::RequestTxn(self.txn(depth + 1)),
        })
    }

    pub(super) fn txn(&mut self, depth: u32) -> TxnRequest {
        let [compares, successes, failures] = [3, 5, 4].map(|bound| self.rng.below(bound));
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: (0..successes).map(|_| self.operation(depth)).collect(),
            failure: (0..failures).map(|_| self.operation(depth)).collect(),
        }
    }

    pub(super) fn watch(&mut self) -> WatchCreateRequest {
        let (key, range_end) = self.span();
        let filters: [&[i32]; 6] = [&[], &[], &[], &[0], &[1], &[0, 1]];
        WatchCreateRequest {
            key,
            range_end,
            start_revision: if self.rng.one_in(4) {
                0
            } else {
                self.revision().min(self.current + 1)
            },
            progress_notify: false,
            filters: self.pick(&filters).to_vec(),
            prev_kv: self.rng.one_in(2),
            watch_id: self.pick(&[0, 0, 0, 2, 7]),
            fragment: self.rng.one_in(2),
        }
    }
}

/// Returns true if `key` is in the range of a request.
pub(super) fn covers(start: &[u8], range_end: &[u8], key: &[u8]) -> bool {
    match range_end {
        [] => key == start,
        [0] => key >= start,
        end => start <= key && key < end,
    }
}

/// Returns true if a branch puts a key that another of its operations may delete.
pub(super) fn deletes_own_put(request: &TxnRequest) -> bool {
    fn leaves(op: &RequestOp) -> Vec<&Request> {
        match &op.request {
            Some(Request::RequestTxn(nested)) => {
                let ops = nested.success.iter().chain(&nested.failure);
                ops.flat_map(leaves).collect()
            }
            other => other.iter().collect(),
        }
    }
    let undoes = |one: &RequestOp, other: &RequestOp| {
        let covers_put = |delete: &DeleteRangeRequest| {
            leaves(other).into_iter().any(|leaf| {
                matches!(leaf, Request::RequestPut(put)
                    if covers(&delete.key, &delete.range_end, &put.key))
            })
        };
        let mut leaves = leaves(one).into_iter();
        leaves.any(|leaf| matches!(leaf, Request::RequestDeleteRange(delete) if covers_put(delete)))
    };
    [&request.success, &request.failure].iter().any(|ops| {
        ops.iter().any(|one| {
            let mut others = ops.iter().filter(|other| !std::ptr::eq(one, *other));
            others.any(|other| undoes(one, other))
                || matches!(&one.request, Some(Request::RequestTxn(inner)) if deletes_own_put(inner))
        })
    })
}
