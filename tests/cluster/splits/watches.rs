//! Watches across splits. Each key is a counter, so a lost, repeated or reordered change shows.

use std::collections::BTreeMap;
use std::time::Duration;

use catena_client::{Cause, Client, KeyChange, LockLoss, Previous, Seq, Watch, WatchRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::wire;
use catena_testkit::soon;
use tonic::Streaming;

use super::{Kv, Workers, connect, grpc, spare, split, start, text};

pub(in crate::cluster) const KEYS: [&str; 5] = ["w/a", "w/h", "w/n", "w/u", "w/x"];
/// Points at which a watch is resumed from its token, besides those at which its shards change.
const RESUMES: usize = 4;

/// The last value seen of each counter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::cluster) struct Counts(pub(in crate::cluster) BTreeMap<String, i64>);

impl Counts {
    #[track_caller]
    pub(in crate::cluster) fn add(&mut self, key: &[u8], value: &[u8]) {
        let count = self.0.entry(text(key)).or_default();
        *count += 1;
        assert_eq!(text(value), count.to_string(), "{}", text(key));
    }

    pub(in crate::cluster) fn only(&self, key: &str) -> Self {
        Self([(key.to_owned(), self.0[key])].into())
    }
}

/// Reads a watch until `seen` equals `end`. Returns the token and the counts after each message.
pub(in crate::cluster) async fn follow(
    mut watch: Watch,
    mut seen: Counts,
    end: Counts,
) -> Vec<(String, Counts)> {
    let mut points = vec![(watch.token(), seen.clone())];
    while seen != end {
        let events = soon("the watch responds", watch.next()).await.unwrap();
        for event in &events {
            let KeyChange::Put(value) = &event.now else {
                panic!("{event:?}");
            };
            seen.add(&event.key, value);
        }
        let token = events.last().map(|last| watch.token_after(last));
        points.push((token.unwrap_or_else(|| watch.token()), seen.clone()));
    }
    points
}

pub(in crate::cluster) fn request(
    after: Vec<wire::WatchPosition>,
    after_seq: Option<u64>,
) -> wire::WatchRequest {
    wire::WatchRequest {
        start_key: "w/".into(),
        end_key: Some("w0".into()),
        after,
        after_seq,
        ..Default::default()
    }
}

pub(in crate::cluster) async fn watch_plainly(kv: &mut Kv) -> Streaming<wire::WatchResponse> {
    let messages = kv.watch(request(Vec::new(), None)).await;
    messages.unwrap().into_inner()
}

/// Like [`follow`] for plain gRPC, with the last position of each shard as the token.
pub(in crate::cluster) async fn follow_plainly(
    mut messages: Streaming<wire::WatchResponse>,
    mut seen: Counts,
    end: Counts,
) -> Vec<(Vec<wire::WatchPosition>, Counts)> {
    let (mut positions, mut points) = (BTreeMap::new(), Vec::new());
    while seen != end {
        let message = soon("the watch responds", messages.message())
            .await
            .unwrap()
            .unwrap();
        for change in &message.changes {
            seen.add(&change.key, &change.value);
        }
        positions.extend(message.position.map(|at| (at.shard_id, at)));
        points.push((positions.values().copied().collect(), seen.clone()));
    }
    points
}

/// Returns a few points, and those on both sides of each change in the number of shards.
pub(in crate::cluster) fn sample<T>(
    points: &[(T, Counts)],
    shards: impl Fn(&T) -> usize,
) -> Vec<&(T, Counts)> {
    let at_split = points
        .windows(2)
        .filter(|two| shards(&two[0].0) != shards(&two[1].0));
    let spread = points.iter().step_by(points.len().div_ceil(RESUMES));
    spread.chain(at_split.flatten()).collect()
}

pub(in crate::cluster) async fn resume_everywhere(
    client: &Client,
    points: &[(String, Counts)],
    end: &Counts,
) {
    for (token, seen) in sample(points, |token| token.matches('_').count()) {
        let range = WatchRange::prefix("w/").resume(token).unwrap();
        follow(
            client.watch(range).await.unwrap(),
            seen.clone(),
            end.clone(),
        )
        .await;
    }
}

#[test]
#[ignore = "slow"]
fn watches_and_tokens_continue_across_splits() {
    let (cluster, runtime) = start(4);
    let (client, outside) = (runtime.block_on(connect(&cluster, 1)), spare(&cluster));
    let (unaware, new) = (runtime.block_on(connect(&cluster, 1)), Counts::default);
    let nodes = [outside, cluster.with_role(1, "tail")];
    let (whole, upper, plain, first) = runtime.block_on(async {
        let first = client.put("before", "").await.unwrap().version;
        let whole = client.watch(WatchRange::prefix("w/")).await.unwrap();
        let upper = client.watch(WatchRange::key("w/x")).await.unwrap();
        let mut plain = Vec::new();
        for node in nodes {
            let mut messages = watch_plainly(&mut grpc(&cluster, node).await).await;
            messages.message().await.unwrap();
            plain.push(messages);
        }
        (whole, upper, plain, first)
    });
    let mut workers = Workers::default();
    for key in KEYS {
        let client = client.clone();
        workers.spawn(&runtime, move |_| {
            let client = client.clone();
            async move {
                client.increment(key, 1).await.unwrap();
            }
        });
    }
    for (shard, key) in [(1, "w/m"), (2, "w/t"), (1, "w/f")] {
        workers.wait_progress();
        split(&cluster, shard, key);
    }
    workers.wait_progress();
    let counts = KEYS
        .map(String::from)
        .into_iter()
        .zip(workers.finish(&runtime));
    let end = Counts(counts.collect());

    runtime.block_on(async {
        follow(upper, new(), end.only("w/x")).await;
        let points = follow(whole, new(), end.clone()).await;
        resume_everywhere(&unaware, &points, &end).await;
        for (messages, node) in plain.into_iter().zip(nodes) {
            let mut kv = grpc(&cluster, node).await;
            let points = follow_plainly(messages, new(), end.clone()).await;
            for (after, seen) in sample(&points, Vec::len) {
                let messages = kv.watch(request(after.clone(), None)).await.unwrap();
                follow_plainly(messages.into_inner(), seen.clone(), end.clone()).await;
            }
            // A version from before the splits is a position in all their shards.
            let mut after_seq = request(Vec::new(), Some(first.get()));
            let messages = kv.watch(after_seq.clone()).await.unwrap();
            follow_plainly(messages.into_inner(), new(), end.clone()).await;
            after_seq.start_key = "w/x".into();
            let messages = kv.watch(after_seq).await.unwrap();
            follow_plainly(messages.into_inner(), new(), end.only("w/x")).await;
        }
        let range = WatchRange::key("w/x").after(first);
        follow(client.watch(range).await.unwrap(), new(), end.only("w/x")).await;
        let range = WatchRange::prefix("w/").after(first);
        follow(client.watch(range).await.unwrap(), new(), end.clone()).await;

        // A version from after a split implies nothing about the other half.
        let late = client.put("after", "").await.unwrap().version;
        let refused = client.watch(WatchRange::prefix("w/").after(late)).await;
        assert!(matches!(refused.unwrap_err().cause(), Cause::OutOfRange(_)));
        let mut kv = grpc(&cluster, outside).await;
        // Without changes before the split, the parent's position still precedes the child's.
        let mut quiet = request(Vec::new(), Some(first.get()));
        (quiet.start_key, quiet.end_key) = ("w/k".into(), Some("w/m0".into()));
        let mut messages = kv.watch(quiet).await.unwrap().into_inner();
        let mark = messages.message().await.unwrap().unwrap();
        assert_eq!(mark.position.map(|at| at.shard_id), Some(1));
        let messages = kv.watch(request(Vec::new(), Some(late.get()))).await;
        let refused = messages.unwrap().into_inner().message().await.unwrap_err();
        assert_eq!(Refusal::from_status(&refused).reason, Reason::OutOfRange);
    });
}

/// Returns the previous values of the next two changes.
pub(in crate::cluster) async fn previous_values(watch: &mut Watch) -> Vec<Option<Seq>> {
    let mut versions = Vec::new();
    while versions.len() < 2 {
        for event in soon("the watch responds", watch.next()).await.unwrap() {
            let Some(Previous::Known(row)) = event.previous else {
                panic!("{event:?}");
            };
            versions.push(row.map(|row| row.version));
        }
    }
    versions.sort();
    versions
}

#[test]
fn previous_values_locks_and_new_watches_follow_a_split() {
    let (cluster, runtime) = start(1);
    runtime.block_on(async {
        let (client, whole) = (connect(&cluster, 1).await, connect(&cluster, 1).await);
        let upper = connect(&cluster, 1).await;
        let mut old = Vec::new();
        for key in ["k/a", "k/z"] {
            old.push(Some(client.put(key, "old").await.unwrap().version));
        }
        let range = WatchRange::prefix("k/").with_previous();
        let mut live = client.watch(range.clone()).await.unwrap();
        // Nothing is renewed with this TTL, so only a watch can notice a change.
        let request = |name| client.lock(name).ttl(Duration::from_secs(3600));
        let taken = request("taken").acquire().await.unwrap();
        let passed = request("passed").acquire().await.unwrap();
        let waiter = tokio::spawn(request("passed").acquire());

        split(&cluster, 1, "k/m");

        // These clients still have the route of the whole shard.
        let mut whole = whole.watch(range).await.unwrap();
        let mut upper = upper.watch(WatchRange::key("k/z")).await.unwrap();
        for key in ["k/a", "k/z"] {
            client.put(key, "new").await.unwrap();
        }
        assert_eq!(previous_values(&mut live).await, old);
        assert_eq!(previous_values(&mut whole).await, old);
        while soon("the watch responds", upper.next())
            .await
            .unwrap()
            .is_empty()
        {}

        client.delete("taken").await.unwrap();
        assert!(matches!(
            soon("the lock is lost", taken.lost()).await,
            LockLoss::Removed
        ));
        let token = passed.token();
        passed.release().await.unwrap();
        assert!(
            soon("the waiter wakes", waiter)
                .await
                .unwrap()
                .unwrap()
                .token()
                > token
        );
    });
}
