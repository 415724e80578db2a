//! Watches under node failures and log compaction: no change is lost, duplicated or reordered, and
//! permanent errors are reported.

#![allow(clippy::disallowed_methods, reason = "tests of the runtime")]

use std::time::Duration;

use crate::fake::{Cluster, Fault};
use catena_client::{Cause, Client, Error, KeyChange, Options, Seq, Watch, WatchEvent, WatchRange};
use catena_proto::errors::{Reason, Refusal};

fn start(split_keys: &[&'static str]) -> Cluster {
    let cluster = Cluster::start(3, split_keys);
    cluster.world().log = Some(Vec::new());
    cluster
}

async fn client(cluster: &Cluster) -> Client {
    cluster.client(Options::default()).await
}

/// Returns at least `count` events, skipping progress notifications.
async fn events(watch: &mut Watch, count: usize) -> Vec<WatchEvent> {
    let mut events = Vec::new();
    while events.len() < count {
        events.extend(watch.next().await.expect("the watch continues"));
    }
    events
}

fn values(events: &[WatchEvent]) -> Vec<String> {
    let value = |event: &WatchEvent| match &event.now {
        KeyChange::Put(value) => String::from_utf8_lossy(value).into_owned(),
        KeyChange::Longer { suffix, .. } => format!("… {}", String::from_utf8_lossy(suffix)),
        KeyChange::Deleted => "deleted".into(),
        KeyChange::Expired => "expired".into(),
    };
    events.iter().map(value).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_delivers_each_change_once_and_in_order_across_failures() {
    let mut cluster = start(&[]);
    let client = client(&cluster).await;
    let mut watch = client
        .watch(WatchRange::key("n"))
        .await
        .expect("the watch starts");
    let mut seen = Vec::new();
    for round in 0..30_u64 {
        let node = round % 3 + 1;
        let refusal = Refusal::new(Reason::NotReady, "on purpose");
        cluster
            .world()
            .node(node)
            .script
            .extend([Fault::Break, Fault::Refuse(refusal)]);
        if round == 20 {
            cluster.kill(3);
        }
        for _ in 0..3 {
            client.increment("n", 1).await.expect("increment");
            client.put("other", "x").await.expect("put");
        }
        seen.extend(events(&mut watch, 3).await);
    }
    let wanted: Vec<String> = (1..=90).map(|n| n.to_string()).collect();
    assert_eq!(values(&seen), wanted);
    let seqs = seen.windows(2).all(|pair| pair[0].seq < pair[1].seq);
    assert!(seqs, "{seen:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn next_is_cancel_safe() {
    let cluster = start(&[]);
    let client = client(&cluster).await;
    let mut watch = client
        .watch(WatchRange::prefix("k"))
        .await
        .expect("the watch starts");
    let writes = tokio::spawn(async move {
        for n in 0..100 {
            client.put("k", n.to_string()).await.expect("put");
        }
    });
    let mut seen = Vec::new();
    while seen.len() < 100 {
        if let Ok(next) = tokio::time::timeout(Duration::from_micros(50), watch.next()).await {
            seen.extend(next.expect("the watch continues"));
        }
    }
    writes.await.expect("the writer finishes");
    let wanted: Vec<String> = (0..100).map(|n| n.to_string()).collect();
    assert_eq!(values(&seen), wanted);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_resumes_every_shard() {
    let cluster = start(&["m"]);
    let client = client(&cluster).await;
    let all = || WatchRange::between("", None);
    let mut watch = client.watch(all()).await.expect("the watch starts");
    client.put("a", "1").await.expect("put");
    client.put("z", "2").await.expect("put");
    events(&mut watch, 2).await;
    let token = watch.token();
    drop(watch);
    client.put("z", "3").await.expect("put");
    client.delete("a").await.expect("delete");
    let mut watch = client
        .watch(all().resume(&token).expect("a token"))
        .await
        .expect("the watch continues");
    let mut seen = values(&events(&mut watch, 2).await);
    seen.sort();
    assert_eq!(seen, ["3", "deleted"]);
    let truncated = all().resume(&token[..token.len() - 1]);
    assert!(matches!(truncated, Err(Error::Failed(Cause::Invalid(_)))));
    let one_seq_for_two = client.watch(all().after(Seq::new(1))).await;
    assert!(matches!(
        one_seq_for_two,
        Err(Error::Failed(Cause::Invalid(_)))
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_is_compacted_only_if_no_member_retains_the_change() {
    let cluster = start(&[]);
    let client = client(&cluster).await;
    let first = client.put("k", "1").await.expect("put").version;
    client.put("k", "2").await.expect("put");
    let now = cluster.world().seq;
    cluster.world().node(1).compacted = now;
    cluster.world().node(2).compacted = now.next();
    let range = || WatchRange::key("k").after(first);
    for _ in 0..6 {
        let mut watch = client.watch(range()).await.expect("node 3 has it");
        assert_eq!(values(&events(&mut watch, 1).await), ["2"]);
    }
    cluster.world().node(3).compacted = now.next();
    let gone = client
        .watch(range())
        .await
        .expect_err("no member retains the change");
    let Error::Failed(Cause::Compacted { oldest, .. }) = gone else {
        panic!("expected Compacted: {gone}");
    };
    assert_eq!(oldest, now);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_unavailability_and_then_resumes() {
    let mut cluster = start(&[]);
    let short_timeout = Options {
        timeout: Duration::from_millis(300),
        ..Options::default()
    };
    let watcher = cluster.client(short_timeout).await;
    let writer = client(&cluster).await;
    let mut watch = watcher
        .watch(WatchRange::key("k"))
        .await
        .expect("the watch starts");
    writer.put("k", "1").await.expect("put");
    assert_eq!(values(&events(&mut watch, 1).await), ["1"]);
    (1..=3).for_each(|node| cluster.kill(node));
    let silent = loop {
        match watch.next().await {
            // A progress notification may have been on its way.
            Ok(events) => assert_eq!(events, [], "no node is running"),
            Err(error) => break error,
        }
    };
    assert!(silent.is_unavailable(), "{silent}");
    tokio::task::block_in_place(|| (1..=3).for_each(|node| cluster.restart(node)));
    writer.put("k", "2").await.expect("put");
    let seen = loop {
        match watch.next().await {
            Ok(events) if events.is_empty() => {}
            Ok(events) => break events,
            Err(error) => assert!(error.is_unavailable(), "{error}"),
        }
    };
    assert_eq!(values(&seen), ["2"]);
}

/// `h2` closes a connection that has too many small frames unread.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn unread_watches_do_not_close_their_connection() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = Cluster::start(1, &[]);
    cluster.world().log = Some(Vec::new());
    let client = client(&cluster).await;
    cluster.world().notifications_per_watch = 6500;
    let mut unread = Vec::new();
    for _ in 0..100 {
        unread.push(client.watch(WatchRange::key("k")).await.expect("a watch"));
    }
    let notified = || cluster.world().notified.clone();
    catena_testkit::wait_until("all streams have ended or sent everything", || {
        notified().len() >= unread.len()
    });
    assert_eq!(notified(), [true; 100]);
}
