//! The position that a node reports for a missing key.

use catena_chainnode::engine::EngineKind;
use catena_proto::call::CallResponse;
use catena_proto::ids::Seq;
use catena_proto::level::ProtocolRange;
use catena_proto::op::{Outcome, WriteOp};
use catena_proto::wire;
use catena_testkit::eventually;

use crate::nodes::Nodes;
use crate::nodes::pipe::get;

#[tokio::test]
async fn a_missing_key_has_a_position_after_its_deletion_but_none_for_older_clients() {
    let cluster = Nodes::serving(EngineKind::Fjall).await;
    let mut head = cluster.pipe(1).await;
    head.put("key", "value").await;
    let Outcome::Deleted { version, .. } = head.write("key", WriteOp::Delete).await else {
        panic!("the key is deleted");
    };
    let current = wire::Speaks::from(&ProtocolRange::of_this_build("0.5.0"));
    for (speaks, positions) in [
        (Some(current), version..=Seq::new(u64::MAX)),
        (None, Seq::ZERO..=Seq::ZERO),
    ] {
        let mut pipe = cluster.pipe(3).await;
        pipe.declare(speaks).await;
        let is_absent = |response: &CallResponse| {
            let CallResponse::Absent { freshness } = response else {
                return false;
            };
            assert!(positions.contains(&freshness.applied), "{freshness:?}");
            true
        };
        eventually("the get is served", async || {
            pipe.call(vec![get("key")]).await.iter().all(is_absent)
        })
        .await;
    }
}
