//! Locks across a failover, without masters, and without any node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use catena_client::{Client, LockLoss, Options};
use catena_testkit::{eventually, soon};

use super::{HOUR, connect, until_keys};
use crate::harness::Cluster;

/// A resource that only the holder of the lock may use.
#[derive(Default)]
struct Resource {
    is_in_use: AtomicBool,
    token: AtomicU64,
    is_closed: AtomicBool,
}

async fn contend(client: Client, resource: Arc<Resource>, turns: Arc<AtomicU64>) {
    while !resource.is_closed.load(SeqCst) {
        let lock = client.lock("contended").acquire().await.unwrap();
        assert!(!resource.is_in_use.swap(true, SeqCst), "two holders");
        let before = resource.token.swap(lock.token(), SeqCst);
        assert!(before < lock.token(), "{} after {before}", lock.token());
        // The request gives the others time to overlap.
        drop(client.get("contended").await);
        resource.is_in_use.store(false, SeqCst);
        turns.fetch_add(1, SeqCst);
        drop(lock.release().await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn locks_exclude_across_a_failover_and_without_masters() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "3", "--shards", "1"]);
    let resource = Arc::new(Resource::default());
    let mut contenders = Vec::new();
    // Without a session, the failover causes unknown outcomes.
    for options in [Options::default(), Options::single_command()] {
        for _ in 0..2 {
            let client = connect(&cluster, options.clone()).await;
            let turns = Arc::new(AtomicU64::new(0));
            let task = tokio::spawn(contend(client, Arc::clone(&resource), Arc::clone(&turns)));
            contenders.push((task, turns));
        }
    }
    let progress = async || {
        for (task, turns) in &contenders {
            let goal = turns.load(SeqCst) + 3;
            let has_turns = async || task.is_finished() || turns.load(SeqCst) >= goal;
            eventually("every contender gets its turns", has_turns).await;
        }
    };
    let client = connect(&cluster, Options::default()).await;
    let election = client.election("kept").ttl(HOUR);
    let leader = election.campaign("first").await.unwrap();
    let mut observer = election.observe();
    assert_eq!(observer.next().await, Ok(Some(leader.holder().clone())));
    let waiter = tokio::spawn(client.lock("kept").ttl(HOUR).acquire());
    until_keys(&client, "kept/.waiters/", 1).await;

    progress().await;
    cluster.kill(cluster.with_role(1, "head"));
    progress().await;
    cluster.kill_master(1);
    progress().await;
    resource.is_closed.store(true, SeqCst);
    for (task, _) in contenders {
        soon("the contender ends", task).await.expect("no overlap");
    }

    let token = leader.token();
    assert_eq!(leader.resign().await, Ok(true));
    let next = soon("the waiter wakes", waiter).await.unwrap().unwrap();
    assert!(next.token() > token);
    for leader in [None, Some(next.holder().clone())] {
        assert_eq!(soon("it is observed", observer.next()).await, Ok(leader));
    }
    let lock = cluster.command(&["lock", "new", "--", "true"]).status();
    assert!(lock.unwrap().success(), "a new client needs no master");

    let request = client.lock("cut-off").ttl(Duration::from_secs(2));
    let cut_off = request.acquire().await.unwrap();
    cluster.kill(cluster.with_role(1, "tail"));
    let loss = soon("the holder notices", cut_off.lost()).await;
    assert!(loss == LockLoss::Expired && !cut_off.is_held());
}
