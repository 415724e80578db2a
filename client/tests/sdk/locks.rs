//! Locks under faults that a real cluster cannot produce on demand: lost responses, a row that is
//! overdue but not removed, and a compacted watch.

#![allow(clippy::disallowed_methods, reason = "tests of the runtime")]

use std::time::Duration;

use catena_client::{LockLoss, Options, Seq};
use catena_testkit::eventually;
use tokio::time::timeout;

use crate::fake::Cluster;

const HOUR: Duration = Duration::from_secs(3600);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn start() -> Cluster {
    let cluster = Cluster::start(1, &[]);
    cluster.world().log = Some(Vec::new());
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_responses_are_resolved_by_the_owner_id() {
    let cluster = start();
    let client = cluster.client(Options::single_command()).await;
    let mut last_token = 0;
    // The first batch is the claim. A claim precedes each confirmation.
    for lost in [&[true][..], &[false, true], &[true, false, true]] {
        cluster.world().lose_batch_responses.extend(lost);
        let lock = client.lock("k").ttl(HOUR).try_acquire().await;
        let lock = lock.expect("it is resolved").expect("the lock is free");
        let leader = client.election("k").leader().await;
        assert_eq!(leader, Ok(Some(lock.holder().clone())));
        assert!(lock.token() > last_token);
        last_token = lock.token();
        cluster.world().lose_batch_responses.push_back(true);
        assert_eq!(lock.release().await, Ok(true));
    }

    // A contender that gives up deletes the claim whose outcome it never learned.
    cluster.world().lose_batch_responses.extend([true; 3]);
    let error = client.lock("k").try_acquire().await;
    assert!(error.expect_err("every response is lost").is_unknown());
    assert_eq!(client.get("k").await, Ok(None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_is_repeated_but_never_counts_for_an_overdue_row() {
    let cluster = start();
    let client = cluster.client(Options::single_command()).await;
    let request = client.lock("k").ttl(Duration::from_secs(3));
    let lock = request.acquire().await.expect("the lock is free");
    cluster.world().lose_batch_responses.extend([true, false]);
    let is_renewed = async || cluster.world().lose_batch_responses.is_empty();
    eventually("the renewal is repeated", is_renewed).await;
    assert!(lock.is_held());

    cluster.world().data.get_mut(&b"k"[..]).expect("a row").ttl = Some(Duration::ZERO);
    let loss = timeout(WAIT_TIMEOUT, lock.lost()).await;
    assert_eq!(loss, Ok(LockLoss::Expired));
    let is_removed = async || client.get("k").await == Ok(None);
    eventually("the extended row is removed", is_removed).await;
    assert_eq!(lock.release().await, Ok(false));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_is_noticed_even_if_its_event_was_compacted() {
    let mut cluster = start();
    let client = cluster.client(Options::default()).await;
    let request = client.lock("k").ttl(HOUR);
    let lock = request.clone().acquire().await.expect("the lock is free");
    let mut observer = client.election("k").observe();
    assert_eq!(observer.next().await, Ok(Some(lock.holder().clone())));
    let waiter = tokio::spawn(request.acquire());
    eventually("all watch", async || cluster.world().node(1).watches >= 3).await;

    cluster.kill(1);
    {
        let mut world = cluster.world();
        world.data.remove(&b"k"[..]);
        world.seq = Seq::new(1000);
        world.node(1).compacted = Seq::new(1000);
    }
    tokio::task::block_in_place(|| cluster.restart(1));
    let noticed = async {
        lock.lost().await;
        let next = waiter.await.expect("no panic").expect("the lock is free");
        assert!(next.token() > lock.token());
        while observer.next().await != Ok(Some(next.holder().clone())) {}
    };
    timeout(WAIT_TIMEOUT, noticed).await.expect("all notice");
}
