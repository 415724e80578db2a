//! Watches: change streams that resume across failovers and broken connections.
//!
//! One task per shard streams from a member, and after a failure resumes on another strictly after
//! its cursor. The tasks apply backpressure, so a slow reader falls behind without unbounded
//! buffering.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: timeout for each message"
)]

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::Header;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::errors::Reason;
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::limits::{WATCH_PROGRESS_INTERVAL, WATCH_SILENCE_MAX};
use catena_proto::op::Row;
use catena_proto::watch::{KeyChange, WatchBatch, WatchCall, WatchFrom, WatchPosition};
use catena_proto::wire;
use futures::Stream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use crate::context::{ClientContext, Operation, Target};
use crate::node::Task;
use crate::plan::retry::{AttemptError, Kind};
use crate::plan::watch::{ClusterTag, Cursor, parse_token, token};
use crate::routing::topology::{ChainHandle, Topology};
use crate::unary::from_status;
use crate::{Cause, Client, Error, Previous, ScanRange, Value};

/// The number of messages buffered for the caller, across all shards.
const MESSAGES_MAX: usize = 4;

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
    /// that was read. The keys must be in one shard.
    #[must_use]
    pub fn after(mut self, seq: Seq) -> Self {
        self.from = WatchFrom::Seq(seq);
        self
    }

    /// Starts after the position of an earlier [`Watch::token`]. The token must cover all shards of
    /// the range, or [`Client::watch`] fails.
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
    /// The shard that holds the key.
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
    _watchers: Vec<Task>,
}

/// A message from a shard task to the [`Watch`].
#[derive(Debug)]
enum Message {
    Batch(WatchBatch),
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
        let positions = positions.map(|at| match at.shard == last.shard {
            true => WatchPosition {
                seq: last.seq,
                ..at
            },
            false => at,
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

    /// Starts a task for each shard and waits until all have a position.
    pub(crate) async fn begin(client: Client, wanted: WatchRange) -> Result<Self, Error> {
        let cluster = ClusterTag::from(client.cluster());
        if wanted.cluster.is_some_and(|wanted| wanted != cluster) {
            let why = "the position belongs to another cluster".to_owned();
            return Err(Error::Failed(Cause::OutOfRange(why)));
        }
        let parts = parts(client.shared(), &wanted).await?;
        let (to, messages) = mpsc::channel(MESSAGES_MAX);
        let (mut watchers, mut begun) = (Vec::new(), Vec::new());
        for (cursor, range) in parts {
            let (started_tx, begin) = oneshot::channel();
            let watcher = ShardWatcher {
                client: client.clone(),
                cursor,
                range,
                previous: wanted.previous,
                to: to.clone(),
                started_tx: Some(started_tx),
            };
            let runtime = &client.shared().topology.env().runtime;
            watchers.push(Task::spawn(runtime, watcher.run()));
            begun.push(begin);
        }
        let mut positions = BTreeMap::new();
        for begun in begun {
            let position = begun.await.map_err(|_| runtime_gone())??;
            positions.insert(position.shard, position);
        }
        Ok(Self {
            messages,
            positions,
            paused: Vec::new(),
            fatal: None,
            cluster,
            previous: wanted.previous,
            _watchers: watchers,
        })
    }
}

/// Splits the watch by shard, with a cursor for each.
async fn parts(
    shared: &ClientContext,
    wanted: &WatchRange,
) -> Result<Vec<(Cursor, KeyRange)>, Error> {
    if wanted.range.is_empty() {
        return Err(invalid("the key range is empty".into()));
    }
    let mut shards = shards(&shared.topology, &wanted.range);
    if shards.is_none() {
        let deadline = shared.begin(Kind::Repeatable).deadline();
        shared.learn_routes(&wanted.range, deadline).await?;
        shards = self::shards(&shared.topology, &wanted.range);
    }
    let unknown = "some chains of the range are not known yet; try again";
    let shards = shards.ok_or_else(|| Error::Failed(Cause::NotReady(unknown.into())))?;
    let at = |shard: ShardId| match &wanted.from {
        WatchFrom::Positions(after) => after.iter().find(|at| at.shard == shard).copied(),
        WatchFrom::Seq(seq) => Some(WatchPosition {
            shard,
            seq: *seq,
            recovered: None,
        }),
    };
    if matches!(wanted.from, WatchFrom::Seq(_)) && shards.len() > 1 {
        let why = format!(
            "the keys are in {} shards, but a seq is a position in only one: resume from a token",
            shards.len()
        );
        return Err(invalid(why));
    }
    if let WatchFrom::Positions(after) = &wanted.from
        && !after.is_empty()
        && let Some((shard, _)) = shards.iter().find(|(shard, _)| at(*shard).is_none())
    {
        let why = format!(
            "the token has no position for shard {shard}, which holds part of the range: \
             watch the range that the token was issued for"
        );
        return Err(invalid(why));
    }
    let part = |(shard, range)| (Cursor::new(shard, at(shard)), range);
    Ok(shards.into_iter().map(part).collect())
}

/// Returns the shards of a range, each with its subrange, or `None` if a route is missing.
fn shards(topology: &Topology, range: &KeyRange) -> Option<Vec<(ShardId, KeyRange)>> {
    let mut found = Vec::new();
    let mut next = Some(range.start.clone());
    while let Some(key) = next.filter(|key| range.contains(key)) {
        let chain = topology.chain_for(&key)?;
        found.push((chain.shard, chain.range.overlap(range)?));
        next = chain.range.end.clone();
    }
    Some(found)
}

/// The task that streams one shard for a watch.
struct ShardWatcher {
    client: Client,
    cursor: Cursor,
    range: KeyRange,
    previous: bool,
    to: mpsc::Sender<Message>,
    /// The channel on which the task reports its start position or error; `None` once it is used.
    started_tx: Option<oneshot::Sender<Result<WatchPosition, Error>>>,
}

/// The result of one attempt to stream.
struct AttemptEnd {
    at: Option<(Arc<ChainHandle>, NodeId)>,
    /// True if the attempt made progress.
    progressed: bool,
    failure: AttemptError,
}

impl ShardWatcher {
    async fn run(mut self) {
        let client = self.client.clone();
        let shared = client.shared();
        // Watches are long-lived, so spread them by starting at a random member.
        let first = usize::from(shared.topology.env().seeds.next() as u16);
        let mut op = shared.begin(Kind::Repeatable);
        loop {
            let AttemptEnd {
                at,
                progressed,
                failure,
            } = self.stream_from_member(shared, &op, first).await;
            if progressed {
                op = shared.begin(Kind::Repeatable);
            }
            if let (AttemptError::Refused(refusal), Some((chain, node))) = (&failure, &at)
                && refusal.reason == Reason::Compacted
            {
                let oldest = refusal.position.map_or(Seq::ZERO, |at| at.seq);
                if let Some(oldest) = self
                    .cursor
                    .mark_compacted(*node, oldest, chain.member_ids())
                {
                    let compacted = self.compacted(oldest);
                    return self.end(compacted).await;
                }
                // Another member may retain more. Try it immediately.
                continue;
            }
            let target = Target {
                key: &self.range.start,
                chain: at.as_ref().map(|(chain, _)| &**chain),
                node: at.as_ref().map(|(_, node)| *node),
            };
            let Err(error) = shared.recover(&mut op, failure, target).await else {
                continue;
            };
            let error = match self.cursor.oldest() {
                // The members that might still retain the changes are unavailable.
                Some(oldest) if error.is_unavailable() => self.compacted(oldest),
                _ => error,
            };
            if self.started_tx.is_some() || !error.is_unavailable() {
                return self.end(error).await;
            }
            let (resume, paused) = oneshot::channel();
            if self
                .to
                .send(Message::Unavailable(error, resume))
                .await
                .is_err()
            {
                return;
            }
            // Completes when the sender is dropped.
            drop(paused.await);
            op = shared.begin(Kind::Repeatable);
        }
    }

    fn compacted(&self, oldest: Seq) -> Error {
        let shard = self.cursor.shard();
        Error::Failed(Cause::Compacted { shard, oldest })
    }

    /// Reports the final error, if the receiver still exists.
    async fn end(mut self, error: Error) {
        match self.started_tx.take() {
            Some(started_tx) => drop(started_tx.send(Err(error))),
            None => drop(self.to.send(Message::Fatal(error)).await),
        }
    }

    /// Streams from one member and forwards its messages until an error occurs.
    async fn stream_from_member(
        &mut self,
        shared: &ClientContext,
        op: &Operation,
        first: usize,
    ) -> AttemptEnd {
        let now = Instant::now();
        let ended = |at, progressed, failure| AttemptEnd {
            at,
            progressed,
            failure,
        };
        let unknown =
            || AttemptError::NotSent("the chain that holds the keys is not known yet".into());
        let Some(chain) = shared.topology.chain_for(&self.range.start) else {
            return ended(None, false, unknown());
        };
        let from = shared.topology.env().options.read_from;
        let is_candidate = |member| self.cursor.is_candidate(member) && op.may_use(member);
        let node = chain.reader_of(
            from,
            first + op.attempts(),
            shared.millis(now),
            is_candidate,
        );
        let Some(node) = node.cloned() else {
            return ended(None, false, unknown());
        };
        let at = Some((Arc::clone(&chain), node.id()));
        let call = WatchCall {
            header: Header {
                // Disable forwarding, because this client routes by itself.
                forwarded: true,
                ..shared.header()
            },
            range: self.range.clone(),
            from: self.cursor.begin(),
            previous_wanted: self.previous,
            appends_known: true,
        };
        let mut kv = node.watches();
        let pending = kv.watch(wire::WatchRequest::from(call));
        let mut messages = match timeout_at(op.attempt_deadline(now), pending).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return ended(at, false, from_status(&node, &status)),
            Err(_) => return ended(at, false, AttemptError::Silent),
        };
        let mut progressed = false;
        loop {
            let message = match timeout(WATCH_SILENCE_MAX, messages.message()).await {
                Ok(Ok(Some(message))) => message,
                Ok(Ok(None)) => {
                    return ended(
                        at,
                        progressed,
                        AttemptError::Lost("the node closed the watch".into()),
                    );
                }
                Ok(Err(status)) => return ended(at, progressed, from_status(&node, &status)),
                Err(_) => return ended(at, progressed, AttemptError::Silent),
            };
            let before = self.cursor.position();
            let taken = WatchBatch::try_from(message).map_err(|why| why.to_string());
            let taken = taken.and_then(|batch| {
                let position = batch.position;
                let changes = self.cursor.take(batch).map_err(|why| why.to_string())?;
                Ok(WatchBatch { position, changes })
            });
            let batch = match taken {
                Ok(batch) => batch,
                Err(why) => return ended(at, progressed, AttemptError::Lost(why.into())),
            };
            // A member that only repeats the position and then fails has made no progress.
            let seq = |at: Option<WatchPosition>| at.map(|at| at.seq);
            progressed |= seq(before) < seq(self.cursor.position())
                || now.elapsed() > WATCH_PROGRESS_INTERVAL;
            Topology::mark_available(&chain, node.id());
            if let Some(started_tx) = self.started_tx.take() {
                // The changes in this message have not been returned yet.
                drop(started_tx.send(Ok(before.unwrap_or(batch.position))));
            }
            if self.to.send(Message::Batch(batch)).await.is_err() {
                // The watch was dropped, so this task is about to be aborted.
                return ended(
                    at,
                    progressed,
                    AttemptError::Lost("the watch was dropped".into()),
                );
            }
        }
    }
}

fn invalid(why: String) -> Error {
    Error::Failed(Cause::Invalid(why))
}

fn runtime_gone() -> Error {
    Error::Failed(Cause::Internal("the client's runtime has shut down".into()))
}
