//! Transactions across two shards, one of which has a full disk.

use catena_client::{Batch, Cause, Client, Error};
use catena_testkit::wait_until;
use tokio::runtime::Runtime;

use crate::disks::can_mount;
use crate::disks::full::{FOREIGN, fill_to_zero, on_small_disks};
use crate::harness::Cluster;

/// Pairs of keys whose first selects the home. The keys from `m` on are on the full disk.
const PAIRS: [[&str; 2]; 4] = [["a", "z"], ["b", "y"], ["x", "c"], ["w", "d"]];

fn increments([home, other]: [&'static str; 2]) -> Batch {
    Batch::new().increment(home, 1).increment(other, 1)
}

/// Increments both keys until that fails. Returns the number of successes, and the error.
async fn count_until_refused(client: Client, pair: [&'static str; 2]) -> (u64, Error) {
    let mut count = 0;
    loop {
        match client.batch(increments(pair)).await {
            Ok(_) => count += 1,
            Err(error) => return (count, error),
        }
    }
}

fn values(runtime: &Runtime, client: &Client, pair: [&'static str; 2]) -> [Option<String>; 2] {
    pair.map(|key| {
        let row = runtime.block_on(client.get(key)).expect("a response");
        row.map(|row| String::from_utf8_lossy(&row.value).into_owned())
    })
}

#[test]
#[ignore = "slow"]
fn a_full_home_or_participant_refuses_whole_transactions_and_accepts_deletes() {
    if !can_mount() {
        return;
    }
    let mut cluster = Cluster::start(&["--nodes", "2", "--replicas", "1", "--split-keys", "m"]);
    let full = cluster.with_role(2, "solo");
    let disks = on_small_disks(&mut cluster, &[full]);
    let dir = cluster.node(full).dir.clone();
    let (runtime, client) = cluster.patient_client();
    let run = |batch| runtime.block_on(client.batch(batch));
    for pair in PAIRS {
        run(increments(pair)).expect("the disk has room");
    }

    let writers = PAIRS.map(|pair| runtime.spawn(count_until_refused(client.clone(), pair)));
    fill_to_zero(&dir);
    let cause = format!("the disk of node {full} is full");
    for (pair, writer) in PAIRS.into_iter().zip(writers) {
        let (count, error) = runtime.block_on(writer).expect("the writer ends");
        assert!(
            matches!(&error, Error::Failed(Cause::ReadOnly(message)) if message.contains(&cause)),
            "{pair:?}: {error:?}"
        );
        let expected = pair.map(|_| Some((count + 1).to_string()));
        assert_eq!(values(&runtime, &client, pair), expected, "{pair:?}");
    }
    for node in cluster.node_ids() {
        wait_until("the locks are released", || {
            cluster.gauge(node, "catena_transaction_open_prepares") == 0.0
        });
    }

    // A transaction needs space only in the shards to which it adds data.
    for batch in [
        Batch::new().delete("a").delete("z"),
        Batch::new().put("b", "moved").delete("y"),
        Batch::new().delete("x").delete("c"),
        Batch::new().delete("w").put("d", "moved"),
    ] {
        run(batch).expect("the full disk only deletes");
    }
    let left = PAIRS.map(|pair| values(&runtime, &client, pair).map(Option::unwrap_or_default));
    assert_eq!(left, [["", ""], ["moved", ""], ["", ""], ["", "moved"]]);

    std::fs::remove_file(dir.join(FOREIGN)).expect("removed");
    for pair in [PAIRS[0], PAIRS[2]] {
        wait_until("transactions are accepted", || {
            run(increments(pair)).is_ok()
        });
        assert_eq!(
            values(&runtime, &client, pair),
            pair.map(|_| Some("1".into()))
        );
    }
    drop(disks);
}
