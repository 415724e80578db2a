//! Gets that a client in the node's process makes without a frame.

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use catena_chainnode::engine::EngineKind;
use catena_proto::call::CallResponse;
use catena_proto::codec::Frame;
use catena_proto::conversion::frames::Route;
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::level::ProtocolRange;
use catena_proto::op::{Outcome, WriteOp};
use catena_proto::wire;
use catena_testkit::eventually;
use catena_transport::PipeHandler;

use crate::nodes::{Nodes, SHARD};

const KEYS: usize = 16;

/// Requests one key `KEYS` times. Returns the number of leading responses that are `expected`.
fn count(
    pipe: &mut dyn PipeHandler,
    shard: ShardId,
    expected: impl Fn(&CallResponse) -> bool,
) -> usize {
    static KEY: Bytes = Bytes::from_static(b"key");
    let (epoch, mut count) = (Epoch::new(2), 0);
    let served = pipe.get_directly(
        Route { shard, epoch },
        &[&KEY; KEYS],
        &mut |index, response| count += usize::from(index == count && expected(&response)),
        &mut Context::from_waker(Waker::noop()),
    );
    served.expect("the pipe is open");
    count
}

fn send_first_frame(pipe: &mut dyn PipeHandler, speaks: Option<wire::Speaks>) {
    let frame = Frame::of(&wire::PipeRequest {
        speaks,
        ..Default::default()
    });
    let mut opening = Some(frame.into_bytes());
    let polled = pipe.poll_response(
        &mut |_| (opening.take()).map_or(Poll::Pending, |frame| Poll::Ready(Some(frame))),
        &mut Context::from_waker(Waker::noop()),
    );
    assert!(polled.is_pending());
}

#[tokio::test]
async fn a_missing_key_has_a_position_after_its_deletion_but_none_for_older_clients() {
    let cluster = Nodes::serving(EngineKind::Fjall).await;
    let mut head = cluster.pipe(1).await;
    head.put("key", "value").await;
    let Outcome::Deleted { version, .. } = head.write("key", WriteOp::Delete).await else {
        panic!("the key is deleted");
    };
    let pipes = cluster.running[2].as_ref().expect("running").local_pipes();
    let current = wire::Speaks::from(&ProtocolRange::of_this_build("0.5.0"));
    for (speaks, positions) in [
        (Some(current), version..=Seq::new(u64::MAX)),
        (None, Seq::ZERO..=Seq::ZERO),
    ] {
        let mut pipe = pipes.open(&Default::default()).expect("admitted");
        send_first_frame(&mut *pipe, speaks);
        let is_absent = |response: &CallResponse| {
            let CallResponse::Absent { freshness } = response else {
                return false;
            };
            assert!(positions.contains(&freshness.applied), "{freshness:?}");
            true
        };
        eventually("the gets are served", async || {
            // A direct get needs the cache to know that the key is missing.
            cluster.pipe(3).await.get("key").await;
            count(&mut *pipe, SHARD, is_absent) == KEYS
        })
        .await;
    }
}

#[tokio::test]
async fn direct_gets_allocate_little_and_need_an_opened_pipe_and_a_lease() {
    let mut cluster = Nodes::serving(EngineKind::Fjall).await;
    cluster.pipe(1).await.put("key", "value").await;
    let pipes = cluster.running[2].as_ref().expect("running").local_pipes();
    let mut pipe = pipes.open(&Default::default()).expect("admitted");
    assert_eq!(count(&mut *pipe, SHARD, |_| true), 0);
    send_first_frame(&mut *pipe, None);

    let is_row: fn(&CallResponse) -> bool =
        |response| matches!(response, CallResponse::Row { row, .. } if row.value == "value");
    eventually("the rows are served", async || {
        count(&mut *pipe, SHARD, is_row) == KEYS
    })
    .await;
    let cost = allocation_counter::measure(|| assert_eq!(count(&mut *pipe, SHARD, is_row), KEYS));
    // A value may be copied out of the cache.
    assert!(cost.count_total <= KEYS as u64 + 3, "{cost:?}");

    let is_refused: fn(&CallResponse) -> bool =
        |response| matches!(response, CallResponse::Refused(_));
    assert_eq!(count(&mut *pipe, ShardId::new(9), is_refused), KEYS);
    cluster.stop(1).await;
    eventually("the lease has expired", async || {
        count(&mut *pipe, SHARD, is_refused) == KEYS
    })
    .await;
}
