//! Restores of a part of the keys.

use catena_proto::config::KeyRange;

use super::Rig;
use super::world::SHARD;

#[tokio::test]
async fn every_range_has_its_rows_and_needs_only_its_own_objects() {
    let (rig, node) = Rig::with_default_schedule(5).await;
    rig.write(6);
    let before_ms = rig.now_ms();
    rig.split(SHARD, "k05");
    rig.split(SHARD.next(), "k09");
    rig.write(12);
    rig.world.lock().is_spread = false;
    while node.ship_logs().await {}
    let backup = rig.open().await;
    let between = |start: u64, end: u64| KeyRange {
        start: format!("k{start:02}").into(),
        end: Some(format!("k{end:02}").into()),
    };
    for (start, end) in (0..12).flat_map(|start| [(start, start + 1), (start, start + 5)]) {
        for to_ms in [before_ms, rig.now_ms()] {
            let (range, mut rows) = (between(start, end), Vec::new());
            let plan = backup
                .plan_range(Some(to_ms), &range)
                .await
                .expect("a plan");
            for shard in plan.shards {
                let mut batches = backup.rows(shard);
                while let Some(batch) = batches.next().await.expect("rows") {
                    rows.extend(batch);
                }
            }
            let mut expected = rig.world.lock().rows_at(to_ms);
            expected.retain(|row| range.contains(&row.key));
            assert_eq!(
                (plan.problems, rows),
                (Vec::new(), expected),
                "{range:?} {to_ms}"
            );
        }
    }
    std::fs::remove_file(rig.objects_in("/rows/").pop().expect("a part")).expect("the last part");
    for (range, problems) in [(between(0, 2), 0), (between(11, 12), 1)] {
        let plan = backup.plan_range(None, &range).await.expect("a plan");
        assert_eq!(plan.problems.len(), problems, "{range:?}");
    }
}
