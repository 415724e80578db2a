//! Conversions between the history's types and the messages of etcd's API.

use bytes::Bytes;
use catena_client::Channel;
use catena_etcd::wire;
use tonic::Status;
use wire::compare::{CompareResult, CompareTarget, TargetUnion};
use wire::event::EventType;
use wire::kv_client::KvClient;
use wire::request_op::Request;
use wire::response_op::Response as OpResponse;

use crate::check::etcd::history::{
    Compare, Event, Kv, Op, Operand, Relation, Reply, Response, Span, Txn,
};

/// Returns the fields `key` and `range_end`.
pub(super) fn span(span: &Span) -> (Bytes, Bytes) {
    let end = span.end.clone().unwrap_or_default();
    (span.start.clone().into(), end.into())
}

pub(super) fn request(txn: &Txn) -> wire::TxnRequest {
    wire::TxnRequest {
        compare: txn.compares.iter().map(compare).collect(),
        success: txn.success.iter().map(op).collect(),
        failure: txn.failure.iter().map(op).collect(),
    }
}

fn compare(compare: &Compare) -> wire::Compare {
    let (key, range_end) = span(&compare.span);
    let result = match compare.relation {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Less => CompareResult::Less,
        Relation::Greater => CompareResult::Greater,
    };
    let (target, operand) = match compare.operand.clone() {
        Operand::Value(value) => (CompareTarget::Value, TargetUnion::Value(value.into())),
        Operand::Created(at) => (CompareTarget::Create, TargetUnion::CreateRevision(at)),
        Operand::Modified(at) => (CompareTarget::Mod, TargetUnion::ModRevision(at)),
        Operand::Version(version) => (CompareTarget::Version, TargetUnion::Version(version)),
        Operand::Lease(id) => (CompareTarget::Lease, TargetUnion::Lease(id)),
    };
    wire::Compare {
        result: result.into(),
        target: target.into(),
        key,
        range_end,
        target_union: Some(operand),
    }
}

fn op(op: &Op) -> wire::RequestOp {
    let request = Some(match op {
        Op::Range {
            span: keys,
            revision,
            limit,
        } => {
            let (key, range_end) = span(keys);
            Request::RequestRange(wire::RangeRequest {
                key,
                range_end,
                revision: *revision,
                limit: *limit as i64,
                ..Default::default()
            })
        }
        Op::Put { key, value, lease } => Request::RequestPut(wire::PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            lease: *lease,
            prev_kv: true,
            ..Default::default()
        }),
        Op::Delete(keys) => {
            let (key, range_end) = span(keys);
            Request::RequestDeleteRange(wire::DeleteRangeRequest {
                key,
                range_end,
                prev_kv: true,
            })
        }
    });
    wire::RequestOp { request }
}

/// Sends a transaction. A single unconditional operation goes by its own method.
pub(super) async fn send(channel: Channel, request: wire::TxnRequest) -> Result<Response, Status> {
    let mut kv = KvClient::new(channel);
    let only = match (&request.compare[..], &request.success[..]) {
        ([], [only]) => only.request.clone(),
        _ => None,
    };
    let (header, succeeded, responses) = match only {
        Some(Request::RequestRange(range)) => {
            let only = kv.range(range).await?.into_inner();
            (only.header, true, vec![OpResponse::ResponseRange(only)])
        }
        Some(Request::RequestPut(put)) => {
            let only = kv.put(put).await?.into_inner();
            (only.header, true, vec![OpResponse::ResponsePut(only)])
        }
        Some(Request::RequestDeleteRange(delete)) => {
            let only = kv.delete_range(delete).await?.into_inner();
            (
                only.header,
                true,
                vec![OpResponse::ResponseDeleteRange(only)],
            )
        }
        Some(Request::RequestTxn(_)) | None => {
            let all = kv.txn(request).await?.into_inner();
            let responses = all.responses.into_iter().filter_map(|op| op.response);
            (all.header, all.succeeded, responses.collect())
        }
    };
    Ok(Response {
        revision: revision(header),
        succeeded,
        replies: responses.into_iter().filter_map(reply).collect(),
    })
}

pub(super) fn revision(header: Option<wire::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn reply(response: OpResponse) -> Option<Reply> {
    let all = |kvs: Vec<wire::KeyValue>| Vec::from_iter(kvs.into_iter().map(kv));
    Some(match response {
        OpResponse::ResponseRange(range) => Reply::Range {
            kvs: all(range.kvs),
            count: range.count,
        },
        OpResponse::ResponsePut(put) => Reply::Put(put.prev_kv.map(kv)),
        OpResponse::ResponseDeleteRange(delete) => Reply::Delete(all(delete.prev_kvs)),
        OpResponse::ResponseTxn(_) => return None,
    })
}

fn kv(kv: wire::KeyValue) -> Kv {
    Kv {
        key: String::from_utf8_lossy(&kv.key).into_owned(),
        value: String::from_utf8_lossy(&kv.value).into_owned(),
        created: kv.create_revision,
        modified: kv.mod_revision,
        version: kv.version,
        lease: kv.lease,
    }
}

pub(super) fn event(event: wire::Event) -> Event {
    let is_put = event.r#type() == EventType::Put;
    let changed = kv(event.kv.unwrap_or_default());
    Event {
        key: changed.key.clone(),
        revision: changed.modified,
        put: is_put.then_some(changed),
        previous: event.prev_kv.map(kv),
    }
}
