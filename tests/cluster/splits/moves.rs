//! Clients that neither retry nor have a session, while the head of their shard moves.

use super::data::count_plainly;
use super::{Workers, grpc, increment, move_member, run, spare, start};

#[test]
fn no_plain_request_fails_or_ends_as_unknown_when_the_head_moves() {
    let (cluster, runtime) = start(4);
    // With rare rounds, a removal tends to arrive before the first lease of the addition's epoch.
    run(
        &cluster,
        "settings set lease_ms=2000 lease_round_ms=200 --at-once",
    );
    let mut workers = Workers::default();
    for node in cluster.node_ids() {
        let kv = runtime.block_on(grpc(&cluster, node));
        let writer = kv.clone();
        workers.spawn(&runtime, move |no| {
            count_plainly(kv.clone(), format!("plain/{node}"), no)
        });
        workers.spawn(&runtime, move |no| {
            let (mut kv, key) = (writer.clone(), format!("busy/{node}"));
            async move { assert_eq!(increment(&mut kv, &key, None).await.0, no) }
        });
    }
    workers.wait_progress();
    for _ in 0..4 {
        move_member(&cluster, 1, cluster.with_role(1, "head"), spare(&cluster));
        workers.wait_progress();
    }
    workers.finish(&runtime);
}
