//! The SDK's locks on a healthy cluster.

use std::time::Duration;

use catena_client::{
    Batch, BatchOutcome, Cause, Client, Error, Expect, LockLoss, Options, ScanRange, WatchRange,
};
use catena_testkit::{eventually, soon};
use tokio::sync::mpsc;

use super::{HOUR, connect, one_node, until_keys};

#[tokio::test]
async fn locks_and_elections_work_through_the_sdk() {
    let cluster = one_node();
    let client = &connect(&cluster, Options::default()).await;
    let all = async {
        tokio::join!(
            Box::pin(renewals_keep_the_token(client)),
            Box::pin(a_changed_key_is_noticed_and_the_next_token_is_higher(
                client
            )),
            Box::pin(waiters_are_woken_in_order(client)),
            Box::pin(a_waiter_that_gives_up_leaves_nothing(client)),
            Box::pin(a_dead_holder_and_a_dead_waiter_expire(client)),
            Box::pin(invalid_requests_are_refused(client)),
            Box::pin(an_observer_sees_each_leader_once(client)),
            Box::pin(an_expired_key_is_not_renewed(client)),
        )
    };
    soon("all scenarios end", all).await;
}

async fn renewals_keep_the_token(client: &Client) {
    let request = client.lock("renewed").ttl(Duration::from_secs(3));
    let lock = request.clone().acquire().await.unwrap();
    let first = client.get("renewed").await.unwrap().expect("a row");
    let row = format!("catena-lock/1 {} {} ", lock.holder().owner, lock.token());
    assert_eq!(first.value, row);
    let range = WatchRange::key("renewed").after(first.version);
    let (mut watch, mut renewals) = (client.watch(range).await.unwrap(), 0);
    // Four renewals take longer than one TTL.
    while renewals < 4 {
        renewals += watch.next().await.unwrap().len();
        assert!(lock.is_held());
    }
    let last = client.get("renewed").await.unwrap().expect("a row");
    assert!(last.version > first.version && last.value == first.value);
    assert!(request.try_acquire().await.unwrap().is_none());
    assert_eq!(lock.release().await, Ok(true));
    assert_eq!(client.get("renewed").await, Ok(None));
}

async fn a_changed_key_is_noticed_and_the_next_token_is_higher(client: &Client) {
    let acquire = || client.lock("changed").ttl(HOUR).acquire();
    let is_guarded = async |batch: Batch| {
        let response = client.batch(batch.put("guarded", "x")).await.unwrap();
        matches!(response.done, BatchOutcome::Written(_))
    };
    let deleted = acquire().await.unwrap();
    assert!(is_guarded(deleted.guard()).await);
    client.delete("changed").await.unwrap();
    assert_eq!(deleted.lost().await, LockLoss::Removed);
    assert!(!deleted.is_held());

    let replaced = acquire().await.unwrap();
    assert!(replaced.token() > deleted.token());
    assert!(!is_guarded(deleted.guard()).await);
    assert_eq!(deleted.release().await, Ok(false));
    assert!(is_guarded(replaced.guard()).await, "the release spared it");
    client.put("changed", "other data").await.unwrap();
    assert_eq!(replaced.lost().await, LockLoss::Replaced);
}

async fn waiters_are_woken_in_order(client: &Client) {
    let request = client.lock("fair").ttl(HOUR);
    let first = request.clone().acquire().await.unwrap();
    let (to, mut turns) = mpsc::unbounded_channel();
    for number in 1..=6 {
        let (request, to) = (request.clone(), to.clone());
        tokio::spawn(async move {
            let lock = request.acquire().await.unwrap();
            to.send((number, lock.token())).unwrap();
        });
        until_keys(client, "fair/.waiters/", number).await;
    }
    let mut token = first.token();
    assert_eq!(first.release().await, Ok(true));
    let again = request.acquire().await.unwrap();
    for number in 1..=6 {
        let turn = turns.try_recv().expect("no waiter was overtaken");
        assert!(turn.0 == number && turn.1 > token, "{turn:?} after {token}");
        token = turn.1;
    }
    assert!(again.token() > token);
    assert_eq!(again.release().await, Ok(true));
    until_keys(client, "fair", 0).await;
}

async fn a_waiter_that_gives_up_leaves_nothing(client: &Client) {
    let request = client.lock("cancel").ttl(HOUR);
    let lock = request.clone().acquire().await.unwrap();
    let queued = || until_keys(client, "cancel/.waiters/", 1);
    let gave_up = request.clone().acquire_until(queued()).await.unwrap();
    let mut queue = client.scan(catena_client::ScanRange::prefix("cancel/"));
    assert!(gave_up.is_none() && queue.next().await == Ok(None));
    let timed_out = request.clone().acquire_timeout(Duration::from_millis(50));
    assert!(timed_out.await.unwrap().is_none());
    tokio::select! {
        _ = request.clone().acquire() => panic!("the lock is taken"),
        () = queued() => {}
    }
    until_keys(client, "cancel/.waiters/", 0).await;
    drop(lock);
    until_keys(client, "cancel", 0).await;

    // This future is dropped while its task acquires the free lock.
    let mut watch = client.watch(WatchRange::key("cancel")).await.unwrap();
    assert!(futures::FutureExt::now_or_never(request.acquire()).is_none());
    while watch.next().await.unwrap().is_empty() {}
    until_keys(client, "cancel", 0).await;
}

/// The rows are written as the manual tells clients in other languages to.
async fn a_dead_holder_and_a_dead_waiter_expire(client: &Client) {
    let (waiter, ttl) = (
        "dead/.waiters/00000000000000000001-b",
        Duration::from_secs(1),
    );
    let batch = Batch::new().put_with_ttl("dead", "catena-lock/1 a 1 ", 2 * ttl);
    let written = client.batch(batch.put_with_ttl(waiter, "", ttl)).await;
    let BatchOutcome::Written(written) = written.unwrap().done else {
        panic!("there is no condition");
    };
    let lock = client.lock("dead").ttl(HOUR).acquire().await.unwrap();
    assert!(lock.token() > written.version.get());
    assert_eq!(client.get(waiter).await, Ok(None));
}

async fn invalid_requests_are_refused(client: &Client) {
    client.put("data", "kept").await.unwrap();
    for (request, text) in [
        (client.lock("data"), "does not belong to a lock"),
        (client.lock(""), "name has 0 bytes"),
        (client.lock("a/.waiters/1"), "reserved"),
        (client.lock("a").ttl(Duration::ZERO), "TTL"),
        (client.lock("a").value(vec![0; 5000]), "value has 5000"),
    ] {
        let error = request.acquire().await.expect_err(text);
        let is_clear = matches!(&error, Error::Failed(Cause::Invalid(why)) if why.contains(text));
        assert!(is_clear, "{error}");
    }
    assert_eq!(client.get("data").await.unwrap().unwrap().value, "kept");
    assert!(client.election("data").leader().await.is_err());
}

async fn an_observer_sees_each_leader_once(client: &Client) {
    let election = client.election("leader").ttl(HOUR);
    let mut observer = election.observe();
    assert_eq!(observer.next().await, Ok(None));
    let alice = election.campaign("alice smith").await.unwrap();
    let first = election.leader().await.unwrap().expect("a leader");
    assert!(first.value == "alice smith" && first.token == alice.token());
    client.set_ttl("leader", Some(HOUR)).await.unwrap();
    let (bob, ()) = tokio::join!(election.campaign("bob"), async {
        until_keys(client, "leader/.waiters/", 1).await;
        assert_eq!(alice.resign().await, Ok(true));
    });
    let bob = bob.unwrap();
    for leader in [Some(first), None, Some(bob.holder().clone())] {
        assert_eq!(observer.next().await, Ok(leader));
    }
}

async fn an_expired_key_is_not_renewed(client: &Client) {
    let ttl = Duration::from_millis(1);
    client.put_with_ttl("expired", "x", ttl).await.unwrap();
    eventually("it expires", async || {
        client.get("expired").await == Ok(None)
    })
    .await;
    assert_eq!(client.set_ttl("expired", Some(HOUR)).await, Ok(None));
    // A batch skips the key, and reports that only through a condition.
    let renewal = Batch::new().set_ttl("expired", Some(HOUR));
    let skipped = client.batch(renewal.clone()).await.unwrap().done;
    assert!(matches!(skipped, BatchOutcome::Written(_)));
    let checked = client.batch(renewal.expect("expired", Expect::Present));
    let checked = checked.await.unwrap().done;
    assert!(matches!(checked, BatchOutcome::Mismatch { .. }));
    assert_eq!(client.get("expired").await, Ok(None));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiter_keeps_its_position_under_a_full_quota() {
    if catena_testkit::require::skips_long_check() {
        return;
    }
    let cluster = crate::harness::Cluster::start(&["--nodes", "1", "--masters", "1"]);
    let client = &connect(&cluster, Options::default()).await;
    for key in ["q/a", "q/b"] {
        client.put(key, vec![0; 1_000_000]).await.unwrap();
    }
    let request = client.lock("q/lock").ttl(HOUR);
    let _held = request.clone().acquire().await.unwrap();
    let waiting = tokio::spawn(request.acquire());
    let entry = async || {
        let mut scan = client.scan(ScanRange::prefix("q/lock/"));
        scan.next().await.unwrap().map(|row| row.version)
    };
    // A pause of this process lets the entry expire, and the attempt is then repeated.
    eventually("the entry is renewed", async || {
        cluster.set_quota("q/ --bytes 1GiB");
        eventually("the entry exists", async || entry().await.is_some()).await;
        cluster.set_quota("q/ --bytes 1MiB");
        eventually("the quota is full", async || {
            client.put("q/c", "").await.is_err()
        })
        .await;
        let before = entry().await;
        eventually("the entry changes", async || {
            before.is_none() || entry().await != before
        })
        .await;
        entry().await.is_some()
    })
    .await;
    waiting.abort();
}
