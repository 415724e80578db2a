//! Short forms of etcd's requests.

use bytes::Bytes;
use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};

/// Returns `key` and `range_end` for a key, or for a prefix if the text ends with `*`.
pub(crate) fn span(keys: &str) -> (Bytes, Bytes) {
    let Some(prefix) = keys.strip_suffix('*') else {
        return (keys.to_owned().into(), Bytes::new());
    };
    let mut end = prefix.as_bytes().to_vec();
    let Some(last) = end.last_mut() else {
        return ("\0".into(), "\0".into());
    };
    *last += 1;
    (prefix.to_owned().into(), end.into())
}

pub(crate) fn get(keys: &str) -> RangeRequest {
    get_at(keys, 0)
}

pub(crate) fn get_at(keys: &str, revision: i64) -> RangeRequest {
    let (key, range_end) = span(keys);
    RangeRequest {
        key,
        range_end,
        revision,
        ..RangeRequest::default()
    }
}

pub(crate) fn put(key: &str, value: impl Into<Bytes>) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

pub(crate) fn put_leased(key: &str, lease: i64) -> PutRequest {
    PutRequest {
        lease,
        ..put(key, "leased")
    }
}

pub(crate) fn delete(keys: &str) -> DeleteRangeRequest {
    let (key, range_end) = span(keys);
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    }
}

pub(crate) fn op(request: Request) -> RequestOp {
    let request = Some(request);
    RequestOp { request }
}

/// Returns a transaction without comparisons.
pub(crate) fn txn(ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    TxnRequest {
        success: ops.into_iter().map(op).collect(),
        ..TxnRequest::default()
    }
}

/// Returns a compaction that deletes the old rows before it responds.
pub(crate) const fn compact(revision: i64) -> CompactionRequest {
    CompactionRequest {
        revision,
        physical: true,
    }
}

pub(crate) const fn grant(id: i64, ttl: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { ttl, id }
}

/// Returns a request for a lease with its keys.
pub(crate) const fn time_to_live(id: i64) -> LeaseTimeToLiveRequest {
    LeaseTimeToLiveRequest { id, keys: true }
}

pub(crate) fn watch(keys: &str, start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = span(keys);
    WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..WatchCreateRequest::default()
    }
}
