//! Pipe frames round-trip through the in-place codec and the generated types.

use bytes::Bytes;
use catena_proto::call::{Call, CallBody, CallId};
use catena_proto::codec::Frame;
use catena_proto::conversion::frames::{
    CallBodyRef, CallQueue, Calls, Responses, Route, put_response,
};
use catena_proto::conversion::pipe;
use catena_proto::ids::{Epoch, ShardId};
use catena_proto::{limits, wire};
use proptest::prelude::*;
use prost::Message;
use std::time::Duration;

use crate::conversion::strategies::{call, response};

proptest! {
    #[test]
    fn calls_round_trip_unless_canceled(calls in prop::collection::vec((call(), any::<bool>()), 0..12)) {
        let mut queue = CallQueue::default();
        for (call, _) in &calls {
            let body = match &call.body {
                CallBody::Get { key, stale } => CallBodyRef::Get(key, stale.as_ref()),
                CallBody::Command { request, command } => CallBodyRef::Command(command, request.as_ref()),
                CallBody::Scan(scan) => CallBodyRef::Scan(scan),
            };
            let route = Route { shard: call.shard, epoch: call.epoch.unwrap_or(Epoch::ZERO) };
            queue.push(call.id, route, body);
        }
        let (capacity, mut remaining) = (queue.bytes(), calls.iter());
        let frame = queue.pack(Duration::from_millis(7), |_| {
            let (call, wanted) = remaining.next()?;
            wanted.then(|| call.timeout.map_or(0, |left| left.as_millis() as u32))
        });
        let frame = frame.unwrap_or_default().to_bytes();
        prop_assert!(frame.len() <= capacity && queue.bytes() == 0);
        let sent: Vec<_> = calls.into_iter().filter_map(|(call, wanted)| wanted.then_some(Ok(call))).collect();
        let wire = wire::PipeRequest::decode(frame.clone())?;
        prop_assert_eq!(wire.sent_ms, sent.first().map(|_| 7));
        // Either end may use the generated types instead of the in-place codec.
        for frame in [frame, Frame::of(&wire).to_bytes()] {
            let read: Vec<_> = Calls::of(&frame)?.1.map(|part| part?.1).collect();
            prop_assert_eq!(&read, &sent);
        }
        prop_assert_eq!(wire.requests.into_iter().map(Call::try_from).collect::<Vec<_>>(), sent);
    }

    #[test]
    fn responses_round_trip(responses in prop::collection::vec((any::<u64>(), response()), 0..12)) {
        let (mut frame, mut wire, mut sent) = (Frame::default(), wire::PipeResponse::default(), Vec::new());
        for (id, response) in responses {
            let id = CallId::new(id);
            put_response(&mut frame, id, &response);
            wire.responses.push(pipe::response(id, response.clone()));
            sent.push(Ok((id, Ok(response))));
        }
        prop_assert_eq!(&wire::PipeResponse::decode(frame.to_bytes())?, &wire);
        for frame in [frame, Frame::of(&wire)] {
            prop_assert_eq!(&Responses::of(&frame.to_bytes()).collect::<Vec<_>>(), &sent);
        }
    }
}

#[test]
fn packing_and_parsing_frames_does_not_allocate_per_call() {
    const CALLS: u64 = 10_000;
    let route = Route {
        shard: ShardId::new(1),
        epoch: Epoch::new(1),
    };
    let keys: Vec<Bytes> = (0..CALLS).map(|no| no.to_string().into()).collect();
    let (mut queue, mut wanted) = (CallQueue::default(), keys.iter());
    let cost = allocation_counter::measure(|| {
        for (no, key) in (0..).zip(&keys) {
            queue.push(CallId::new(no), route, CallBodyRef::Get(key, None));
        }
        while let Some(frame) = queue.pack(Duration::ZERO, |_| Some(1)) {
            let frame = frame.to_bytes();
            assert!(frame.len() <= limits::PIPE_FRAME_BYTES_MAX);
            for part in Calls::of(&frame).expect("a frame").1 {
                let Ok((
                    _,
                    Ok(Call {
                        body: CallBody::Get { key, .. },
                        ..
                    }),
                )) = part
                else {
                    panic!("{part:?}");
                };
                assert_eq!(Some(&key), wanted.next());
            }
        }
    });
    assert_eq!(wanted.next(), None);
    assert!(cost.count_total <= CALLS / 100, "{cost:?}");
}
