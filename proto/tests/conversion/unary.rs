//! Unary requests, responses and errors round-trip through their wire types.

use catena_proto::batch::{Batch, Change, ChangeOp, Condition};
use catena_proto::call::{
    BatchCall, DeleteRangeCall, GetCall, GetResponse, Header, RoutesPage, ScanCall, ScanPage,
    ScanRow, WriteCall, WriteResponse,
};
use catena_proto::config::KeyRange;
use catena_proto::conversion::write::{UnaryWrite, WriteOrBatch};
use catena_proto::errors::Refusal;
use catena_proto::ids::ShardId;
use catena_proto::op::{Expect, WriteOp};
use catena_proto::wire;
use proptest::prelude::*;
use std::time::Duration;

use crate::conversion::round_trip;
use crate::conversion::strategies::{
    batch, bytes, chains, cluster, expect, freshness, header, key, node, outcome, refusal,
    request_id, row, stale, write_op,
};

proptest! {
    #[test]
    fn reads_round_trip(
        header in header(),
        key in key(),
        stale in stale(),
        range in (bytes(8), prop::option::of(bytes(8))),
        limit in prop::option::of(1..u64::MAX),
        reverse in any::<bool>(),
    ) {
        let get = GetCall { header, key, stale };
        prop_assert_eq!(GetCall::try_from(round_trip(wire::GetRequest::from(get.clone()))), Ok(get));
        let range = KeyRange { start: range.0, end: range.1 };
        let (keys_only, one_moment) = (!reverse, limit.is_none());
        let scan = ScanCall { header, range, limit, reverse, stale, keys_only, one_moment };
        prop_assert_eq!(ScanCall::try_from(round_trip(wire::ScanRequest::from(scan.clone()))), Ok(scan));
    }

    #[test]
    fn writes_round_trip(header in header(), request in request_id(), key in key(), op in write_op()) {
        let write = WriteCall { header, request, key, op };
        let parsed = match UnaryWrite::from(write.clone()) {
            UnaryWrite::Put(w) => WriteCall::try_from(round_trip(w)),
            UnaryWrite::Delete(w) => WriteCall::try_from(round_trip(w)),
            UnaryWrite::CompareAndSwap(w) => WriteCall::try_from(round_trip(w)),
            UnaryWrite::Increment(w) => WriteCall::try_from(round_trip(w)),
            UnaryWrite::Append(w) => WriteCall::try_from(round_trip(w)),
        };
        prop_assert_eq!(parsed, Ok(write));
    }

    #[test]
    fn batches_round_trip(header in header(), request in request_id(), batch in batch()) {
        let call = BatchCall { header, request, batch };
        let wire = round_trip(wire::BatchRequest::from(call.clone()));
        prop_assert_eq!(BatchCall::try_from(wire), Ok(call));
    }

    #[test]
    fn put_or_cas_with_ttl_becomes_a_batch(key in key(), value in bytes(8), expect in expect(), ms in 1..1000_u64) {
        let write = |op| WriteCall { header: Header::default(), request: None, key: key.clone(), op };
        let put = UnaryWrite::from(write(WriteOp::Put { value: value.clone() }));
        let swap = UnaryWrite::from(write(WriteOp::Cas { expect: expect.clone(), value: value.clone() }));
        let (UnaryWrite::Put(put), UnaryWrite::CompareAndSwap(swap)) = (put, swap) else {
            panic!("each has a request of its own");
        };
        let change = Change { key: key.clone(), op: ChangeOp::Put { value, ttl: Some(Duration::from_millis(ms)) } };
        let condition = Condition { key, expect };
        let calls = [
            (WriteOrBatch::try_from(wire::PutRequest { ttl_ms: ms, ..put }), vec![]),
            (WriteOrBatch::try_from(wire::CompareAndSwapRequest { ttl_ms: ms, ..swap }), vec![condition]),
        ];
        for (parsed, conditions) in calls {
            let batch = Batch { conditions, changes: vec![change.clone()], ..Batch::default() };
            let call = BatchCall { header: Header::default(), request: None, batch };
            prop_assert_eq!(parsed, Ok(WriteOrBatch::Batch(call)));
        }
    }

    #[test]
    fn delete_returning_the_previous_row_is_conditional_on_existence(key in key()) {
        let delete = wire::DeleteRequest { key: key.clone(), previous_wanted: true, ..Default::default() };
        let batch = Batch {
            conditions: vec![Condition { key: key.clone(), expect: Expect::Present }],
            changes: vec![Change { key: key.clone(), op: ChangeOp::Delete }],
            reads: vec![key],
            ..Batch::default()
        };
        let call = BatchCall { header: Header::default(), request: None, batch };
        prop_assert_eq!(WriteOrBatch::try_from(delete), Ok(WriteOrBatch::Batch(call)));
    }

    #[test]
    fn unary_responses_round_trip(
        shard in any::<u64>(),
        row in prop::option::of(row()),
        freshness in freshness(),
        outcome in outcome(),
        found in prop::option::of(prop::option::of(row())),
        rows in prop::collection::vec((key(), row()), 0..5),
    ) {
        let shard = ShardId::new(shard);
        let get = GetResponse { shard, row, freshness };
        prop_assert_eq!(GetResponse::try_from(round_trip(wire::GetResponse::from(get.clone()))), Ok(get));
        let found = found.map(|row| [row, None].into());
        let write = WriteResponse { shard, outcome, found };
        prop_assert_eq!(WriteResponse::try_from(round_trip(wire::WriteResponse::from(write.clone()))), Ok(write));
        let rows = rows.into_iter().map(|(key, row)| ScanRow { key, row }).collect();
        let page = ScanPage { shard, rows, freshness };
        prop_assert_eq!(ScanPage::try_from(round_trip(wire::ScanResponse::from(page.clone()))), Ok(page));
    }

    #[test]
    fn unbounded_delete_range_requires_every_key(start in prop::option::of(key()), end in prop::option::of(key()), every in any::<bool>()) {
        let request = wire::DeleteRangeRequest {
            start_key: start.clone().unwrap_or_default(),
            end_key: end.clone(),
            every_key: every,
            ..wire::DeleteRangeRequest::default()
        };
        let bounded = start.is_some() || end.is_some();
        prop_assert_eq!(DeleteRangeCall::try_from(request).is_ok(), bounded || every);
    }

    #[test]
    fn routes_round_trip(
        cluster in cluster(),
        chains in chains(),
        nodes in prop::collection::vec(node(), 0..4),
        next in prop::option::of(bytes(8)),
    ) {
        let routes = RoutesPage { cluster, chains, nodes, next };
        let wire = round_trip(wire::RoutesResponse::from(&routes));
        prop_assert_eq!(RoutesPage::try_from(wire), Ok(routes));
    }

    #[test]
    fn refusals_round_trip_as_status_and_pipe_error(refusal in refusal()) {
        prop_assert_eq!(Refusal::from_status(&refusal.to_status()), refusal.clone());
        prop_assert_eq!(Refusal::from(round_trip(wire::PipeError::from(&refusal))), refusal);
    }
}
