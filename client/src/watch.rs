//! Watches: change streams that resume across failovers and broken connections.
//!
//! Each shard is streamed from a member, and after a failure resumed on another strictly after its
//! cursor. The streams apply backpressure, so a slow reader falls behind without unbounded
//! buffering.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: timeout for each message"
)]

mod shard;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::{Seq, ShardId};
use catena_proto::op::Row;
use catena_proto::seams::Seams;
use catena_proto::watch::{KeyChange, WatchBatch, WatchFrom, WatchPosition};
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use self::shard::{Output, Start};
use crate::context::ClientContext;
use crate::limits::REFRESH_INTERVAL;
use crate::node::Task;
use crate::plan::retry::Kind;
use crate::plan::routes::RouteTable;
use crate::plan::split::{
    Unassigned, WatchPart, {self},
};
use crate::plan::watch::{ClusterTag, parse_token, token};
use crate::{Cause, Client, Error, Previous, ScanRange, Value};

/// The number of messages buffered for the caller, across all shards.
const MESSAGES_MAX: usize = 4;
/// The error for a seq or token that cannot stand for all watched keys.
const NO_POSITION: &str = "the start position does not cover all shards of the range: resume from \
    a token, and watch the range that it was issued for";

/// The keys and the start position of a watch. By default a watch starts from now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRange {
    range: KeyRange,
    from: WatchFrom,
    /// The cluster of the resume token, if it names one.
    cluster: Option<ClusterTag>,
    previous: bool,
}

impl WatchRange {
    /// Selects one key.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start: Bytes = key.into();
        let end = key_after(&start);
        Self::between(start, Some(end))
    }

    /// Selects the keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let ScanRange { start, end, .. } = ScanRange::prefix(prefix);
        Self::between(start, end)
    }

    /// Selects the keys from `start` (inclusive) to `end` (exclusive). `None` means the end of the
    /// key space.
    #[must_use]
    pub fn between(start: impl Into<Bytes>, end: Option<Bytes>) -> Self {
        let start = start.into();
        Self {
            range: KeyRange { start, end },
            from: WatchFrom::Positions(Vec::new()),
            cluster: None,
            previous: false,
        }
    }

    /// Requests the previous value with each event; see [`WatchEvent::previous`].
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.previous = true;
        self
    }

    /// Starts strictly after `seq`, such as the `seq` of the last event or the version of a value
    /// that was read. The keys must have been in one shard at that position.
    #[must_use]
    pub fn after(mut self, seq: Seq) -> Self {
        self.from = WatchFrom::Seq(seq);
        self
    }

    /// Starts after the position of an earlier [`Watch::token`]. The token must cover all keys of
    /// the range, or [`Client::watch`] fails. It stays valid when shards are split or merged.
    ///
    /// # Errors
    /// [`Cause::Invalid`] if the token is malformed or truncated.
    pub fn resume(mut self, token: &str) -> Result<Self, Error> {
        let (cluster, positions) = parse_token(token).map_err(|why| invalid(why.to_string()))?;
        self.from = WatchFrom::Positions(positions);
        self.cluster = cluster;
        Ok(self)
    }
}

/// A committed change to one watched key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The shard that held the key at the time of the change.
    pub shard: ShardId,
    /// The log position of the change. Unless the key was removed or restored from a backup, this
    /// is its new version.
    pub seq: Seq,
    /// The key.
    pub key: Bytes,
    /// The kind of change, with the new value or the appended bytes.
    pub now: KeyChange,
    /// The value before the change, if [`WatchRange::with_previous`] was set. It is
    /// [`Previous::Lost`] for changes made before the watch reached its current node, such as after
    /// a failover or a resume.
    pub previous: Option<Previous>,
}

/// A running watch, from [`Client::watch`]. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    messages: mpsc::Receiver<Message>,
    /// The position of each shard after all events returned so far.
    positions: BTreeMap<ShardId, WatchPosition>,
    /// Shard tasks that are paused after an error. Dropping a sender resumes its task.
    paused: Vec<oneshot::Sender<()>>,
    fatal: Option<Error>,
    cluster: ClusterTag,
    /// True if previous values were requested.
    previous: bool,
    _task: Task,
}

/// A message from a shard task to the [`Watch`].
#[derive(Debug)]
enum Message {
    Batch(WatchBatch),
    /// A split or a merge has replaced the positions in these shards with others.
    Replace(Vec<ShardId>, Vec<WatchPosition>),
    /// No member is available. The task pauses until the caller polls again.
    Unavailable(Error, oneshot::Sender<()>),
    /// A permanent error.
    Fatal(Error),
}

impl Watch {
    /// Waits for the next events of one shard. They are ordered by `seq`, and the changes of one
    /// batch arrive together.
    ///
    /// An empty list is a progress notification, sent about once a second per shard: no change is
    /// missing up to [`Watch::token`]. This method is cancel-safe.
    ///
    /// # Errors
    /// Always [`Error::Failed`]. If no member is available within the client's timeout, calling
    /// again resumes from the same position. [`Cause::Compacted`], [`Cause::OutOfRange`] and
    /// [`Cause::Refused`], which follows a revocation, are permanent.
    pub async fn next(&mut self) -> Result<Vec<WatchEvent>, Error> {
        if let Some(fatal) = &self.fatal {
            return Err(fatal.clone());
        }
        self.paused.clear();
        match self.messages.recv().await {
            Some(Message::Batch(batch)) => {
                let shard = batch.position.shard;
                self.positions.insert(shard, batch.position);
                let value = |row: Row| Value {
                    value: row.value,
                    version: row.version,
                    ttl: row.ttl,
                    shard,
                    freshness: None,
                };
                let previous = |row: Option<Option<Row>>| match row {
                    Some(row) => Previous::Known(row.map(value)),
                    None => Previous::Lost,
                };
                let wanted = self.previous;
                let event = |change: catena_proto::watch::WatchChange| WatchEvent {
                    shard,
                    seq: change.seq,
                    key: change.key,
                    now: change.now,
                    previous: wanted.then(|| previous(change.previous)),
                };
                Ok(batch.changes.into_iter().map(event).collect())
            }
            Some(Message::Replace(ended, next)) => {
                for shard in &ended {
                    self.positions.remove(shard);
                }
                let next = next.into_iter().map(|at| (at.shard, at));
                self.positions.extend(next);
                Ok(Vec::new())
            }
            Some(Message::Unavailable(error, resume)) => {
                self.paused.push(resume);
                Err(error)
            }
            Some(Message::Fatal(error)) => {
                self.fatal = Some(error.clone());
                Err(error)
            }
            None => Err(runtime_gone()),
        }
    }

    /// Returns an opaque token for the position after all events returned so far. Pass it to
    /// [`WatchRange::resume`].
    #[must_use]
    pub fn token(&self) -> String {
        token(self.cluster, self.positions.values().copied())
    }

    /// Returns a token for the position after `last`, which must come from the latest call of
    /// [`Watch::next`]. Use it when you stop partway through a list. Other events with the same
    /// `seq` as `last` count as seen.
    #[must_use]
    pub fn token_after(&self, last: &WatchEvent) -> String {
        let positions = self.positions.values().copied();
        let positions = positions.map(|at| {
            if at.shard == last.shard {
                WatchPosition {
                    seq: last.seq,
                    ..at
                }
            } else {
                at
            }
        });
        token(self.cluster, positions)
    }

    /// Converts the watch to a stream of events that ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchEvent, Error>> {
        let begun = (self, VecDeque::new());
        futures::stream::try_unfold(begun, |(mut watch, mut events)| async move {
            while events.is_empty() {
                events.extend(watch.next().await?);
            }
            Ok(events.pop_front().map(|event| (event, (watch, events))))
        })
    }

    /// Starts the task that follows the shards, and waits until all have a position.
    pub(crate) async fn begin(client: Client, wanted: WatchRange) -> Result<Self, Error> {
        let cluster = ClusterTag::from(client.cluster());
        if wanted.cluster.is_some_and(|wanted| wanted != cluster) {
            let why = "the position belongs to another cluster".to_owned();
            return Err(Error::Failed(Cause::OutOfRange(why)));
        }
        let shared = client.shared();
        let deadline = shared.begin(Kind::Repeatable).deadline();
        let mut pause = Duration::ZERO;
        loop {
            let parts = parts(shared, &wanted, deadline).await?;
            if let Some(watch) = Self::start(&client, &wanted, parts).await? {
                return Ok(watch);
            }
            let why = "shards of the range are being merged; try again".to_owned();
            refresh(shared, &wanted.range, (&mut pause, deadline), why).await?;
        }
    }

    /// Starts a stream for each part. Returns `None` if a merge has made the parts outdated.
    async fn start(
        client: &Client,
        wanted: &WatchRange,
        parts: Vec<WatchPart>,
    ) -> Result<Option<Self>, Error> {
        let (to, messages) = mpsc::channel(MESSAGES_MAX);
        let (started, mut starts) = mpsc::channel(1);
        let output = Output {
            client: client.clone(),
            previous: wanted.previous,
            to,
            started: Some(started),
            seams: Arc::new(Mutex::new(Seams::new(wanted.range.clone()))),
        };
        let runtime = &client.shared().topology.env().runtime;
        let task = Task::spawn(runtime, shard::follow_all(output, parts));
        let mut positions = BTreeMap::new();
        // The channel closes once every shard has reported.
        while let Some(started) = starts.recv().await {
            match started {
                Start::At(position) => positions.insert(position.shard, position),
                Start::Failed(error) => return Err(error),
                Start::Outdated => return Ok(None),
            };
        }
        if messages.is_closed() && messages.is_empty() {
            return Err(runtime_gone());
        }
        Ok(Some(Self {
            messages,
            positions,
            paused: Vec::new(),
            fatal: None,
            cluster: ClusterTag::from(client.cluster()),
            previous: wanted.previous,
            _task: task,
        }))
    }
}

/// Divides the watch among shards, and loads the routes that this needs.
async fn parts(
    shared: &ClientContext,
    wanted: &WatchRange,
    deadline: Instant,
) -> Result<Vec<WatchPart>, Error> {
    if wanted.range.is_empty() {
        return Err(invalid("the key range is empty".into()));
    }
    let mut pause = Duration::ZERO;
    loop {
        let assign = |table: &RouteTable| split::assign(table, &wanted.range, &wanted.from);
        let (range, why) = match shared.topology.with_table(assign) {
            Ok(parts) => return Ok(parts),
            Err(Unassigned::NoPosition) => return Err(invalid(NO_POSITION.into())),
            Err(Unassigned::MissingRoute) => {
                let why = "some chains of the range are not known yet; try again";
                (wanted.range.clone(), why.to_owned())
            }
            Err(Unassigned::UnknownShard(shard)) => {
                if learn_starts(shared, wanted, shard).await? {
                    continue;
                }
                let why = format!("no node knows shard {shard}, which the token names; try again");
                (KeyRange::all(), why)
            }
        };
        refresh(shared, &range, (&mut pause, deadline), why).await?;
    }
}

/// Asks a node for the first keys of the token's shards that have no route, such as merged ones.
/// Returns true if that of `shard` is known then.
async fn learn_starts(
    shared: &ClientContext,
    wanted: &WatchRange,
    shard: ShardId,
) -> Result<bool, Error> {
    let WatchFrom::Positions(after) = &wanted.from else {
        return Ok(false);
    };
    let unknown = shared.topology.with_table(|table| {
        let shards = after.iter().map(|at| at.shard);
        Vec::from_iter(shards.filter(|shard| table.first_key(*shard).is_none()))
    });
    let start = wanted.range.start.clone();
    shared
        .refresher
        .fetch_with_starts(shared, start, &unknown)
        .await;
    shared
        .topology
        .with_table(|table| match table.is_remembered(shard) {
            Some(false) => Err(shard_dropped(shard)),
            _ => Ok(table.first_key(shard).is_some()),
        })
}

/// Loads the routes of `range` after `pause`. Fails with `why` if no time is left for that.
async fn refresh(
    shared: &ClientContext,
    range: &KeyRange,
    (pause, deadline): (&mut Duration, Instant),
    why: String,
) -> Result<(), Error> {
    if Instant::now() + 2 * *pause >= deadline {
        return Err(Error::Failed(Cause::NotReady(why)));
    }
    tokio::time::sleep(std::mem::replace(pause, REFRESH_INTERVAL)).await;
    // A node may not know of a split or a merge yet. Each round asks another one.
    shared.learn_routes(range, deadline).await
}

fn invalid(why: String) -> Error {
    Error::Failed(Cause::Invalid(why))
}

fn runtime_gone() -> Error {
    Error::Failed(Cause::Internal("the client's runtime has shut down".into()))
}

/// Returns the error for a position in a shard that has ended, and that the cluster does not
/// remember.
fn shard_dropped(shard: ShardId) -> Error {
    Error::Failed(Cause::OutOfRange(format!(
        "shard {shard} no longer exists, and another shard has its keys"
    )))
}
