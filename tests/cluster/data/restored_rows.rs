//! Rules V1 and V2 with real processes: rows are loaded through the SDK while a head is killed, and
//! keep their versions across restarts.

use std::time::Duration;

use bytes::Bytes;
use catena_client::admin::restore::{RestoredRow, load, raise_versions};
use catena_client::{
    Cause, Client, Error, Expect, KeyChange, Options, Previous, ScanRange, Seq, Swap, WatchRange,
};
use catena_proto::limits::{BATCH_OPS_MAX, VALUE_BYTES_MAX, VERSION_FLOOR_MAX};
use catena_testkit::wait_until;
use tokio::runtime::Runtime;

use crate::harness::Cluster;

const FLOOR: Seq = Seq::new(2_000_000_000_000);
const HOUR: Duration = Duration::from_secs(3600);

fn row(key: impl Into<Bytes>, value: impl Into<Bytes>, version: u64) -> RestoredRow {
    RestoredRow {
        key: key.into(),
        value: value.into(),
        version: Seq::new(version),
        ttl: None,
    }
}

/// Returns rows for both shards, more than one record holds: by number in the first shard, and by
/// size in the second.
fn backup() -> Vec<RestoredRow> {
    let small = (1..=2 * BATCH_OPS_MAX as u64 + 1).map(|no| RestoredRow {
        ttl: (no % 7 == 0).then_some(HOUR),
        ..row(format!("b/{no:05}"), no.to_string(), no * 1_000)
    });
    let large = [
        row("x/largest", vec![7; VALUE_BYTES_MAX], FLOOR.get()),
        row("x/long", vec![b'-'; 10_000], 42),
    ];
    small.chain(large).collect()
}

fn connect(runtime: &Runtime, cluster: &Cluster) -> Client {
    let options = Options {
        timeout: Duration::from_secs(60),
        ..Options::default()
    };
    let connected = runtime.block_on(Client::connect(cluster.ready().endpoints.clone(), options));
    connected.expect("the client connects")
}

async fn assert_holds(client: &Client, expected: &[RestoredRow]) {
    let mut scan = client.scan(ScanRange::between("b/", Some("y".into())));
    for row in expected {
        let found = scan.next().await.expect("a scan").expect("another row");
        assert_eq!((&found.key, found.version), (&row.key, row.version));
        assert!(found.value == row.value, "the value of {:?}", row.key);
        assert_eq!(found.ttl.is_some(), row.ttl.is_some(), "{:?}", row.key);
        assert!(found.ttl <= row.ttl && found.ttl >= row.ttl.map(|ttl| ttl / 2));
    }
    assert!(scan.next().await.expect("a scan").is_none());
}

#[track_caller]
fn assert_invalid<T: std::fmt::Debug>(result: Result<T, Error>, fragment: &str) {
    match result {
        Err(Error::Failed(Cause::Invalid(why))) => assert!(why.contains(fragment), "{why}"),
        other => panic!("expected an error with `{fragment}`: {other:?}"),
    }
}

/// Checks that bad requests are refused with their cause.
async fn check_refusals(client: &Client) {
    let rejected = |rows| load(client, rows);
    let ahead = vec![row("a", "", FLOOR.get())];
    assert_invalid(rejected(ahead).await, "raise the shard's versions first");
    assert_invalid(rejected(vec![row("a", "", 0)]).await, "version is 0");
    assert_invalid(rejected(vec![row("", "", 1)]).await, "it has 0 bytes");
    assert_invalid(rejected(vec![row("a", "", 1); 2]).await, "ascending");
    let huge = vec![row("a", vec![0; VALUE_BYTES_MAX + 1], 1)];
    assert_invalid(rejected(huge).await, "its value has");
    let too_high = raise_versions(client, Seq::new(VERSION_FLOOR_MAX + 1));
    assert_invalid(too_high.await, "the highest floor");
}

/// Writes to a restored key of each shard, and updates `rows` to match.
async fn change_restored_rows(client: &Client, rows: &mut [RestoredRow]) {
    let [first, .., long] = rows else {
        panic!("the backup has rows");
    };
    let watched = WatchRange::key(first.key.clone()).with_previous();
    let mut watch = client.watch(watched).await.expect("a watch");
    let expect = Expect::Version(first.version);
    let swap = client.compare_and_swap(first.key.clone(), expect, "new");
    let Ok(Swap::Swapped(written)) = swap.await else {
        panic!("the restored version is the expected one");
    };
    let event = loop {
        let events = watch.next().await.expect("events");
        if let Some(event) = events.into_iter().find(|e| e.seq == written.version) {
            break event;
        }
    };
    assert_eq!(event.now, KeyChange::Put("new".into()));
    if let Some(Previous::Known(previous)) = event.previous {
        assert_eq!(previous.map(|value| value.version), Some(first.version));
    }
    (first.value, first.version) = ("new".into(), written.version);

    // The value is long enough for a delta, whose base is the restored version.
    let appended = client.append(long.key.clone(), "+").await;
    long.version = appended.expect("an append").version;
    long.value = [&long.value[..], b"+"].concat().into();
    assert!(first.version > FLOOR && long.version > FLOOR);
}

#[test]
#[ignore = "slow"]
fn loaded_rows_keep_their_versions_through_a_failover_and_a_restart() {
    let mut cluster = Cluster::start(&["--masters", "1", "--split-keys", "m"]);
    let runtime = Runtime::new().expect("a runtime");
    let client = connect(&runtime, &cluster);
    runtime.block_on(check_refusals(&client));
    let raised = runtime.block_on(raise_versions(&client, FLOOR));
    raised.expect("the versions are raised");

    let head = cluster.with_role(1, "head");
    let loader = client.clone();
    let loading = runtime.spawn(async move { load(&loader, backup()).await });
    cluster.kill(head);
    let sent = runtime.block_on(loading).expect("no panic");
    let mut rows = backup();
    assert_eq!(sent.expect("the load succeeds"), rows.len() as u64);
    runtime.block_on(async {
        assert_holds(&client, &rows).await;
        change_restored_rows(&client, &mut rows).await;
        // Repeating both steps changes nothing.
        raise_versions(&client, FLOOR).await.expect("a raise");
        load(&client, backup()).await.expect("a load");
        let ttl = Some(Duration::ZERO);
        let expiring = RestoredRow {
            ttl,
            ..row("z", "", 1)
        };
        load(&client, vec![expiring]).await.expect("a load");
    });
    wait_until("the restored TTL runs out", || {
        matches!(runtime.block_on(client.get("z")), Ok(None))
    });

    cluster.restart(head);
    cluster.wait_healthy();
    cluster.kill_all();
    for id in cluster.node_ids() {
        cluster.restart(id);
    }
    cluster.wait_healthy();
    let client = connect(&runtime, &cluster);
    runtime.block_on(assert_holds(&client, &rows));
}

#[test]
fn a_client_whose_routes_predate_a_split_raises_and_loads_both_halves() {
    let cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let runtime = Runtime::new().expect("a runtime");
    let client = connect(&runtime, &cluster);
    cluster.json(&["chain", "split", "1", "--at", "x"]);
    let raised = runtime.block_on(raise_versions(&client, FLOOR));
    raised.expect("the versions are raised");
    assert!(cluster.json(&["put", "z", "v"])["version"].as_u64() > Some(FLOOR.get()));

    // The first record of the load has keys of both halves.
    cluster.wait_healthy();
    cluster.json(&["chain", "split", "1", "--at", "b/00100"]);
    runtime.block_on(async {
        load(&client, backup()).await.expect("a load");
        assert_holds(&client, &backup()).await;
    });
}
