//! Objects and directories that disappear, and the age of a backup that cannot be restored.

use std::time::Duration;

use catena_backup::ship::Options;

use super::{Rig, settle};

#[tokio::test]
async fn a_lost_object_raises_the_age_and_the_alarm_until_a_new_one_makes_up_for_it() {
    for (directory, restarts) in [
        ("/copies/", false),
        ("/copies/", true),
        ("/rows/", false),
        ("/rows/", true),
        ("/log/", false),
        ("/config/", false),
    ] {
        let case = format!("{directory} {restarts}");
        let (rig, mut node) = Rig::with_default_schedule(1).await;
        for _ in 0..20 {
            rig.write(1);
            rig.interval(&[&node]).await;
        }
        assert!(node.gap_alarm().is_none());
        std::fs::remove_file(&rig.objects_in(directory)[0]).expect("an object");
        rig.wait(10_000);
        if restarts {
            node = rig.start_with(1, Options::default());
        }
        node.ship_logs().await;
        node.check().await;
        assert!(
            node.gap_alarm().expect(&case).detail.contains("is missing"),
            "{case}"
        );
        if directory != "/config/" {
            node.ship_logs().await;
            assert!(
                node.age() > Duration::from_secs(100),
                "{case}: {:?}",
                node.age()
            );
            let windows = rig
                .open()
                .await
                .summarize()
                .await
                .expect("a summary")
                .windows;
            assert!(
                windows.iter().all(|window| window.1 < rig.now_ms()),
                "{case}"
            );
        }
        settle(&node).await;
        assert_eq!(node.age(), Duration::ZERO, "{case}");
        let (plan, rows) = rig.restore(None).await;
        assert_eq!(
            (plan.problems, rows),
            (Vec::new(), rig.world.lock().rows_at(u64::MAX)),
            "{case}"
        );
        assert!(node.gap_alarm().is_some(), "{case}");
        rig.wait(3_600_000);
        rig.interval(&[&node]).await;
        assert!(node.gap_alarm().is_none(), "{case}");
    }
}

#[tokio::test]
async fn a_missing_directory_is_not_created_again_and_a_restart_does_not_reset_the_age() {
    let (rig, node) = Rig::with_default_schedule(2).await;
    rig.wait(600_000);
    rig.interval(&[&node]).await;
    std::fs::remove_dir_all(rig.dir.path()).expect("the store");
    rig.wait(95_000);
    let node = rig.start_with(1, Options::default());
    rig.interval(&[&node]).await;
    assert!(!rig.dir.path().exists());
    assert_eq!(node.age(), Duration::from_secs(100));
    let alarm = node.alarm().expect("an alarm").detail;
    assert!(alarm.contains("is missing: mount it again"), "{alarm}");
    assert!(!alarm.contains("Generic"), "{alarm}");
    std::fs::create_dir(rig.dir.path()).expect("a directory");
    settle(&node).await;
    assert!(node.alarm().is_none() && node.gap_alarm().is_some());
    assert_eq!(
        rig.restore(None).await.1,
        rig.world.lock().rows_at(u64::MAX)
    );
}

#[tokio::test]
async fn an_older_copy_makes_up_for_a_corrupt_one() {
    let (rig, node) = Rig::with_default_schedule(3).await;
    rig.write(9);
    rig.wait(86_400_000);
    settle(&node).await;
    let newest = rig.objects_in("/rows/").pop().expect("a part");
    std::fs::write(newest, "corrupt").expect("a fault");
    let (plan, rows) = rig.restore(None).await;
    assert_eq!((plan.problems.len(), plan.bypassed.len()), (0, 1));
    assert_eq!(rows, rig.world.lock().rows_at(u64::MAX));
}

#[tokio::test]
async fn a_time_among_writes_without_timestamps_is_refused_and_one_between_them_is_not() {
    let (rig, node) = Rig::with_default_schedule(4).await;
    rig.world.lock().has_timestamps = false;
    rig.interval(&[&node]).await;
    let idle_ms = rig.now_ms() - 1000;
    rig.world.lock().tick(100, 100);
    rig.write(9);
    let busy_ms = rig.now_ms();
    rig.interval(&[&node]).await;
    let (plan, rows) = rig.restore(Some(idle_ms)).await;
    assert_eq!(
        (plan.problems, rows),
        (Vec::new(), rig.world.lock().rows_at(idle_ms))
    );
    let problems = rig.restore(Some(busy_ms)).await.0.problems;
    assert!(
        problems[0].to_string().contains("no timestamps"),
        "{problems:?}"
    );
}

#[tokio::test]
async fn no_time_is_listed_while_the_newest_config_is_lost() {
    let (rig, node) = Rig::with_default_schedule(5).await;
    rig.world.lock().set_lease(777);
    rig.interval(&[&node]).await;
    std::fs::remove_file(&rig.objects_in("/config/")[1]).expect("an object");
    assert_eq!(rig.restore(None).await.0.problems.len(), 1);
    let summary = rig.open().await.summarize().await.expect("a summary");
    assert_eq!(summary.windows, []);
}
