//! Watch messages round-trip, and an error keeps its resume position.

use bytes::Bytes;
use catena_proto::call::Header;
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Epoch, Seq, ShardId};
use catena_proto::watch::*;
use catena_proto::wire;
use proptest::prelude::*;

use crate::conversion::round_trip;

fn position() -> impl Strategy<Value = WatchPosition> {
    any::<(u64, u64, Option<u64>)>().prop_map(|(shard, seq, recovered)| WatchPosition {
        shard: ShardId::new(shard),
        seq: Seq::new(seq),
        recovered: recovered.map(Epoch::new),
    })
}

fn change() -> impl Strategy<Value = WatchChange> {
    let bytes = |least| prop::collection::vec(any::<u8>(), least..9).prop_map(Bytes::from);
    let now = prop_oneof![
        bytes(0).prop_map(KeyChange::Put),
        (any::<u64>(), bytes(0)).prop_map(|(base, suffix)| KeyChange::Longer {
            base: Seq::new(base),
            suffix,
        }),
        Just(KeyChange::Deleted),
        Just(KeyChange::Expired),
    ];
    (any::<u64>(), bytes(1), now).prop_map(|(seq, key, now)| WatchChange {
        seq: Seq::new(seq),
        key,
        now,
        previous: seq.is_multiple_of(2).then_some(None),
    })
}

proptest! {
    #[test]
    fn calls_and_batches_round_trip(
        end in prop::option::of("[a-z]{0,4}"),
        positions in prop::collection::vec(position(), 0..4),
        seq in prop::option::of(any::<u64>()),
        changes in prop::collection::vec(change(), 0..4),
        position in position(),
    ) {
        let call = WatchCall {
            header: Header::default(),
            range: KeyRange { start: Bytes::from_static(b"a"), end: end.map(Bytes::from) },
            from: match seq {
                Some(seq) => WatchFrom::Seq(Seq::new(seq)),
                None => WatchFrom::Positions(positions),
            },
            previous_wanted: true,
            appends_known: seq.is_some(),
        };
        let wire = round_trip(wire::WatchRequest::from(call.clone()));
        prop_assert_eq!(WatchCall::try_from(wire), Ok(call));
        let batch = WatchBatch { position, changes };
        let wire = round_trip(wire::WatchResponse::from(batch.clone()));
        prop_assert_eq!(WatchBatch::try_from(wire), Ok(batch));
    }

    #[test]
    fn a_refusal_keeps_its_position(position in position()) {
        let refusal = Refusal::new(Reason::Compacted, "gone").position(position);
        prop_assert_eq!(Refusal::from_status(&refusal.to_status()), refusal);
    }
}

#[test]
fn a_seq_and_positions_exclude_each_other() {
    let request = wire::WatchRequest {
        after: vec![wire::WatchPosition::default()],
        after_seq: Some(1),
        ..wire::WatchRequest::default()
    };
    assert!(WatchCall::try_from(request).is_err());
}
