//! A program written against the SDK of catena 0.2. Do not edit it to make it compile.
//!
//! It matches every exported enum without a wildcard, builds every exported struct with a full
//! literal, and states the result type of every call. A new variant or field, or a changed
//! signature, breaks it as it would break a user's program.
#![allow(deprecated, reason = "a released name may be deprecated, not removed")]
#![allow(dead_code, reason = "the check is that it compiles")]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_client::plan::retry::{Kind, Moment, Next, Trouble, Verdict};
use catena_client::plan::routes::{Learned, Route};
use catena_client::plan::session::NoName;
use catena_client::plan::watch::{BadToken, OutOfOrder};
use catena_client::{
    Batch, BatchAnswer, BatchDone, Cause, ChainConfig, Client, ClusterId, Consistency, Counter,
    Deleted, Error, Events, Expect, Freshness, KeyNow, KeyRange, Masters, NodeId, NodeInfo,
    Options, Previous, ReadFrom, Scan, ScanRange, ScanRow, Seq, ShardId, Swap, Told, Value, Watch,
    WatchEvent, WatchRange, Written, node_status_at, replica_sizes_at, status_at,
};
use catena_proto::config::{ChainPhase, Member};
use catena_proto::errors::Refusal;
use catena_proto::ids::{DiskId, Epoch};
use catena_proto::wire;
use futures::{Stream, StreamExt};

const SECOND: Duration = Duration::from_secs(1);

/// Builds a struct from all of its fields, each with its type.
macro_rules! literals {
    ($($name:ident { $($field:ident: $type:ty),* $(,)? })*) => {
        $(const _: fn($($type),*) -> $name = |$($field),*| $name { $($field),* };)*
    };
}

literals! {
    Options {
        timeout: Duration, connect_timeout: Duration, sessions: bool, read_from: ReadFrom,
        connections_per_node: usize, in_flight_max: usize, queue_bytes_max: usize,
        cluster: Option<ClusterId>,
    }
    Value {
        value: Bytes, version: Seq, shard: ShardId, ttl: Option<Duration>,
        freshness: Option<Freshness>,
    }
    Written { version: Seq, shard: ShardId }
    Deleted { version: Seq, existed: bool, shard: ShardId }
    Counter { value: i64, version: Seq, shard: ShardId }
    ScanRow {
        key: Bytes, value: Bytes, version: Seq, ttl: Option<Duration>, shard: ShardId,
        freshness: Option<Freshness>,
    }
    ScanRange {
        start: Bytes, end: Option<Bytes>, limit: Option<u64>, reverse: bool,
        consistency: Consistency, keys_only: bool, one_moment: bool,
    }
    BatchAnswer { done: BatchDone, rows: Option<Vec<Option<Value>>> }
    WatchEvent { shard: ShardId, seq: Seq, key: Bytes, now: KeyNow, previous: Option<Previous> }
    Freshness { applied: Seq, lag_ms: u64 }
    KeyRange { start: Bytes, end: Option<Bytes> }
    ChainConfig {
        shard: ShardId, epoch: Epoch, range: KeyRange, phase: ChainPhase, recovered: Epoch,
        members: Vec<Member>,
    }
    Member { node: NodeId, disk: DiskId, joined_epoch: Epoch }
    NodeInfo { node: NodeId, disk: DiskId, addr: String, http: String, zone: String }
    Moment {
        elapsed: Duration, timeout: Duration, pause: Duration, candidates: usize, learned: bool,
    }
    Route { chain: ChainConfig, place: usize }
    OutOfOrder {}
    BadToken {}
}

/// Matches an enum without a wildcard or `..`, and checks the type of each field.
macro_rules! matches_all {
    ($($name:ident {
        $($variant:ident $(($single:ty))? $({ $($field:ident: $type:ty),* })?),* $(,)?
    })*) => {$(
        const _: fn($name) = |value| match value {$(
            $name::$variant { $(0: matches_all!(@ignore $single))? $($($field: _),*)? } => {}
        )*};
        $(
            $(const _: fn($single) -> $name = $name::$variant;)?
            $(const _: fn($($type),*) -> $name = |$($field),*| $name::$variant { $($field),* };)?
        )*
    )*};
    (@ignore $type:ty) => { _ };
}

matches_all! {
    Error { Failed(Cause), Unknown(Cause) }
    Cause {
        Unreachable(String), NoLeader(String), NotReady(String), Overloaded(String),
        TimedOut { after: Duration, last: Option<String> }, Interrupted(String),
        SessionLost(String), Invalid(String), NotANumber, Overflow, ValueTooLarge,
        CrossShard(String), ForeignCluster(String), ReadOnly(String), TooStale(String),
        Compacted { shard: ShardId, oldest: Seq }, OutOfRange(String), Refused(String),
        NoSuch(String), Internal(String),
    }
    Consistency { Linearizable, Stale { lag_ms_max: Option<u64> }, Seen, AtLeast(Seq) }
    ReadFrom { Any, Tail }
    Previous { Known(Option<Value>), Lost }
    Swap { Swapped(Written), Mismatch { actual: Option<Seq>, shard: ShardId } }
    BatchDone {
        Written(Written),
        Otherwise { written: Written, condition: usize, actual: Option<Seq> },
        Mismatch { condition: usize, actual: Option<Seq>, shard: ShardId },
    }
    Expect { Version(Seq), Value(Bytes), Absent, Present }
    KeyNow { Put(Bytes), Longer { base: Seq, suffix: Bytes }, Deleted, Expired }
    Told { Node(Box<wire::NodeStatusResponse>), Master(Box<wire::MasterStatusResponse>) }
    ChainPhase { Creating, Serving }
    Kind { Repeatable, Session, Once }
    Trouble { NotSent(Arc<str>), Full(Arc<str>), Lost(Arc<str>), Silent, Refused(Box<Refusal>) }
    Next {
        Retry { after: Duration }, Reroute { after: Duration }, NewSession, Unary, GiveUp(Verdict),
    }
    Verdict { Failed, Unknown }
    Learned { Newer, Same, Older, Conflict, Full }
    NoName { NoSession, NoSlot }
}

async fn connect() -> Result<Client, Error> {
    let _: [Options; 2] = [Options::default(), Options::single_command()];
    let client = Client::connect(["127.0.0.1:7401"], Options::default()).await?;
    let () = client.learn_all_routes().await?;
    let _: (ClusterId, Vec<ChainConfig>) = (client.cluster(), client.chains());
    let nodes: Vec<NodeInfo> = client.nodes();
    let _: wire::NodeStatusResponse = client.node_status(nodes[0].node).await?;
    let () = client.clone().close().await;
    Ok(client)
}

async fn single_keys(client: &Client) -> Result<(), Error> {
    let _: Written = client.put("key", String::new()).await?;
    let _: Written = client.put_for(Bytes::new(), vec![0], SECOND).await?;
    let _: Option<Value> = client.get("key").await?;
    let _: Option<Value> = client.get_with("key", Consistency::Seen).await?;
    let _: Vec<Option<Value>> = client.get_many(["a", "b"], Consistency::default()).await?;
    let _: Swap = client.compare_and_swap("key", Expect::Absent, "").await?;
    let swap = client.compare_and_swap_for("key", Expect::Present, "", SECOND);
    let _: Swap = swap.await?;
    let _: Counter = client.increment("key", -1_i64).await?;
    let _: Written = client.append("key", "suffix").await?;
    let _: Option<Written> = client.set_ttl("key", Some(SECOND)).await?;
    let _: (Written, Previous) = client.replace("key", "", Some(SECOND)).await?;
    let _: (Written, Previous) = client.take("key").await?;
    let _: Deleted = client.delete("key").await?;
    Ok(())
}

async fn batches(client: &Client) -> Result<BatchAnswer, Error> {
    let batch = Batch::new().expect("a", Expect::Present).read("a");
    let batch = batch.put("a", "").put_for("b", "", SECOND).delete("c");
    let batch = batch.otherwise().increment("d", 1_i64).append("e", "");
    let batch: Batch = batch.set_ttl("f", None);
    let _: Vec<(&Bytes, &Expect)> = batch.conditions().collect();
    let _: (Vec<&Bytes>, bool) = (batch.counters().collect(), batch.is_read_only());
    client.batch(batch).await
}

async fn scans(client: &Client) -> Result<impl Stream<Item = Result<ScanRow, Error>>, Error> {
    let _: bool = ScanRange::all().is_everything();
    let _: u64 = client.delete_range(ScanRange::prefix("a")).await?;
    let range = ScanRange::between("a", Some(Bytes::new())).reversed();
    let range = range.limited(1_u64).keys_only().behind(b"a").one_moment();
    let mut scan: Scan = client.scan(range.consistency(Consistency::Linearizable));
    let _: Option<Vec<ScanRow>> = scan.next_page().await?;
    let _: Option<ScanRow> = scan.next().await?;
    Ok(scan.into_stream())
}

async fn watches(client: &Client) -> Result<Option<Result<WatchEvent, Error>>, Error> {
    let _: [WatchRange; 2] = [WatchRange::key("a"), WatchRange::between("a", None)];
    let range = WatchRange::prefix("a").with_previous().after(Seq::new(1));
    let mut watch: Watch = client.watch(range.resume("token")?).await?;
    let events: Vec<WatchEvent> = watch.next().await?;
    let _: [String; 2] = [watch.token(), watch.token_behind(&events[0])];
    Ok(Box::pin(watch.into_stream()).next().await)
}

fn errors(error: Error) -> Box<dyn std::error::Error + Send + Sync> {
    let cause: &Cause = error.cause();
    let _: [&'static str; 4] = [error.code(), error.help(), cause.code(), cause.help()];
    let _: [bool; 2] = [error.is_unknown(), error.is_unavailable()];
    let _: [bool; 2] = [error.is_retryable(), cause.is_passing()];
    error.into()
}

async fn administration(addr: &str, cluster: ClusterId) -> Result<(), Error> {
    let _: Told = status_at(addr, SECOND).await?;
    let _: wire::NodeStatusResponse = node_status_at(addr, SECOND).await?;
    let _: Vec<wire::ReplicaSize> = replica_sizes_at(addr, vec![1_u64], SECOND).await?;

    let masters = Masters::new(vec![addr.to_owned()], cluster);
    let request = wire::ChangeChainRequest::default();
    let _: wire::ChangeChainResponse = masters.change_chain(request, SECOND).await?;
    let request = wire::ChangeNodeRequest::default();
    let _: wire::ChangeNodeResponse = masters.change_node(request, SECOND).await?;
    let request = wire::ChangeSettingsRequest::default();
    let _: wire::ChangeSettingsResponse = masters.change_settings(request, SECOND).await?;
    let request = wire::ChangeMastersRequest::default();
    let _: wire::ChangeMastersResponse = masters.change_masters(request, SECOND).await?;
    let request = wire::ChangeRolloutRequest::default();
    let _: Option<wire::Rollout> = masters.change_rollout(request, SECOND).await?;
    let _: Option<wire::Rollout> = masters.rollout(SECOND).await?;
    let _: wire::WhyResponse = masters.why("1", SECOND).await?;
    let () = masters.switch_controller("placement", true, SECOND).await?;
    let _: Vec<wire::SettingsEntry> = masters.settings(SECOND).await?;
    let _: Vec<String> = masters.thaw(true, SECOND).await?;
    let _: Vec<u8> = masters.backup(SECOND).await?;
    let mut events: Events = masters.events(false, 0_u64, 1_u32, SECOND).await?;
    let _: Option<wire::ControlEvent> = events.next().await?;
    Ok(())
}

/// Programs share a client between tasks, so its futures stay `Send`.
fn futures_are_send(client: &Client) {
    fn send(_: impl Future + Send) {}
    send(connect());
    send(single_keys(client));
    send(batches(client));
    send(scans(client));
    send(watches(client));
}
