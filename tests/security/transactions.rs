//! Grants on the keys and ranges of a transaction, whose other shards trust its coordinator.

use catena_client::{Batch, BatchOutcome, Client, Expect, KeyRange, SecurityFailure};
use catena_testkit::wait_until;

use crate::cluster::{NODES, SecureCluster};

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_needs_the_grants_on_every_key_and_range() {
    let cluster = SecureCluster::start();
    wait_until("the cluster has transactions", || {
        let status = cluster.as_admin(&["status", "--output", "json"]);
        status.status == 0 && status.json()["level"].as_u64() >= Some(4)
    });
    let token = cluster.add_user("alice", "--read r/ --write w/ --read-write b/");
    let client = Client::builder([cluster.addr(NODES[0])])
        .ca_file(cluster.path("ca.pem"))
        .token(token);
    let client = client.connect().await.expect("connected");
    // The home key is in the first shard, and the other prefixes are in the second.
    let home = || {
        let batch = Batch::new().expect("b/absent", Expect::Absent);
        batch.increment("b/count", 1)
    };
    let mut count = 0;
    for (prefix, may_read, may_write) in [
        ("n/", false, false),
        ("r/", true, false),
        ("w/", false, true),
        ("b/z/", true, true),
    ] {
        let key = || format!("{prefix}x");
        let range = KeyRange::prefix(prefix.into());
        let too_wide = KeyRange {
            end: None,
            ..range.clone()
        };
        for (batch, is_allowed) in [
            (home().expect(key(), Expect::Absent), may_read),
            (home().read(key()), may_read),
            (home().if_no_other_keys(range.clone()), may_read),
            (home().if_no_other_keys(too_wide), false),
            (home().delete(key()), may_write),
            (home().otherwise().delete(key()), may_write),
            (home().increment(key(), 1), may_read && may_write),
        ] {
            let what = format!("{batch:?}");
            match client.batch(batch).await {
                Ok(response) => {
                    let is_written = matches!(response.done, BatchOutcome::Written(_));
                    assert!(is_allowed && is_written, "{what}: {response:?}");
                    count += 1;
                }
                Err(error) => {
                    let is_denied = error.security() == Some(SecurityFailure::PermissionDenied);
                    assert!(!is_allowed && is_denied, "{what}: {error}");
                }
            }
        }
    }
    assert_eq!(cluster.admin("get b/count"), count.to_string());
}
