//! The in-place codec for link frames is equivalent to the generated types.

use bytes::Bytes;
use catena_proto::codec::Frame;
use catena_proto::conversion::frames::LinkFrame;
use catena_proto::ids::*;
use catena_proto::message::{Body, CommitUp, Forward, Hello, Message, Round, Shortage};
use catena_proto::record::Group;
use catena_proto::wire;
use proptest::prelude::*;
use prost::Message as _;

/// Generates numbers of every varint length, including zeros, which the encoding may omit.
fn numbers<const N: usize>() -> impl Strategy<Value = [u64; N]> {
    let number = (any::<u64>(), 0..80_u32).prop_map(|(bits, cut)| bits.unbounded_shr(cut));
    prop::array::uniform(number)
}

fn round() -> impl Strategy<Value = Option<Round>> {
    prop::option::of(numbers().prop_map(|[incarnation, no, lease_ms]| Round {
        incarnation: Incarnation::new(incarnation),
        no: RoundNo::new(no),
        lease_ms: lease_ms as u32,
    }))
}

fn group() -> impl Strategy<Value = Group> {
    let bytes = prop::sample::select(vec![0, 1, 20, Frame::COPIED_BYTES_MAX + 1]);
    (numbers(), bytes).prop_map(|([epoch, incarnation, first, last], bytes)| Group {
        origin: Origin {
            epoch: Epoch::new(epoch),
            incarnation: Incarnation::new(incarnation),
        },
        first: Seq::new(first),
        last: Seq::new(last),
        records: vec![first as u8; bytes].into(),
    })
}

fn message() -> impl Strategy<Value = Message> {
    let groups = prop::collection::vec(group(), 0..3);
    let parts = (0..3, numbers::<7>(), groups, round(), round());
    parts.prop_map(|(kind, numbers, groups, round, completed)| {
        let [shard, epoch, incarnation, no, seqs @ ..] = numbers;
        let [commit, received, durable] = seqs.map(Seq::new);
        let link = LinkId {
            incarnation: Incarnation::new(incarnation),
            no,
        };
        let body = match kind {
            0 => Body::Forward(Forward {
                link,
                groups,
                watermark: durable,
                commit,
                round,
                completed,
            }),
            1 => Body::Commit(CommitUp {
                link,
                commit,
                received,
                durable,
                round,
                shortage: completed.map(|other| Shortage {
                    node: NodeId::new(other.no.get()),
                    log_full: other.lease_ms % 2 == 0,
                    accepts_markers: other.lease_ms % 3 == 0,
                    reserve_room_bytes: other.no.get(),
                }),
                is_withholding: received < durable,
            }),
            _ => Body::Unlink { link },
        };
        Message {
            shard: ShardId::new(shard),
            epoch: Epoch::new(epoch),
            body,
        }
    })
}

fn frame() -> impl Strategy<Value = LinkFrame> {
    let messages = prop::collection::vec(message(), 0..4);
    let lost = prop::collection::vec((1..u64::MAX).prop_map(NodeId::new), 0..3);
    (messages, any::<Option<u64>>(), lost).prop_map(|(messages, asked, lost)| LinkFrame {
        lost,
        open: None,
        messages,
        pulse: asked.map(|asked| wire::Pulse {
            asked,
            ..Default::default()
        }),
    })
}

fn written(frame: LinkFrame) -> Bytes {
    let mut out = Frame::default();
    frame.put(&mut out);
    assert_eq!(out.bytes(), out.to_bytes().len());
    out.to_bytes()
}

fn read_both_ways(bytes: Bytes) -> Option<LinkFrame> {
    let read = LinkFrame::read(&bytes).ok();
    let generated = wire::LinkFrame::decode(bytes).ok();
    assert_eq!(read, generated.and_then(|frame| frame.try_into().ok()));
    read
}

proptest! {
    #[test]
    fn frames_round_trip_between_both_codecs(frame in frame()) {
        let generated = wire::LinkFrame::from(frame.clone()).encode_to_vec();
        for bytes in [written(frame.clone()), generated.into()] {
            prop_assert_eq!(read_both_ways(bytes), Some(frame.clone()));
        }
    }

    #[test]
    fn a_suffix_and_the_request_for_it_round_trip(groups in prop::collection::vec(group(), 0..3)) {
        let link = LinkId { incarnation: Incarnation::new(1), no: 2 };
        let hello = Hello {
            link,
            learner: false,
            from_disk: DiskId::new(3),
            to_disk: DiskId::new(4),
            retained_after: Seq::ZERO,
            last: Seq::ZERO,
            commit: Seq::ZERO,
            origins: Vec::new(),
            wants_suffix: true,
            logged_bytes: 7,
            withheld_after: Some(Seq::ZERO),
        };
        let (shard, epoch) = (ShardId::new(5), Epoch::new(6));
        let bodies = [Body::Hello(hello), Body::Suffix { link, groups }];
        let messages = bodies.map(|body| Message { shard, epoch, body }).into();
        let frame = LinkFrame { messages, ..LinkFrame::default() };
        prop_assert_eq!(read_both_ways(written(frame.clone())), Some(frame));
    }

    #[test]
    fn both_decoders_agree_on_corrupt_frames(frame in frame(), bit in 0..8_u32) {
        let intact = written(frame);
        for at in 0..intact.len() {
            let mut corrupt = intact.to_vec();
            corrupt[at] ^= 1 << bit;
            read_both_ways(corrupt.into());
            read_both_ways(intact.slice(..at));
        }
    }

    #[test]
    fn writing_into_a_used_frame_allocates_nothing(frame in frame()) {
        let mut out = Frame::default();
        frame.clone().put(&mut out);
        out.clear(usize::MAX);
        prop_assert_eq!(allocation_counter::measure(|| frame.put(&mut out)).count_total, 0);
    }
}
