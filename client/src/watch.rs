//! Watches: what becomes of keys, over fail-overs, hand-overs and broken connections.
//!
//! A follower a shard asks one member after the other, each strictly after what was seen, and hands on what is new.
//! They wait for the caller: a program that reads slowly is behind, and nothing piles up.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: bounds the wait for each message"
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

use crate::context::{Op, Shared, Target};
use crate::execute::from_status;
use crate::node::Task;
use crate::plan::retry::{AttemptError, Kind};
use crate::plan::watch::{ClusterTag, Cursor, parse_token, token};
use crate::routing::topology::{Lane, Topology};
use crate::{Cause, Client, Error, Previous, ScanRange, Value};

/// Messages that wait for the caller, those of all shards together.
const MESSAGES_MAX: usize = 4;

/// Which keys are watched, and from where on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRange {
    range: KeyRange,
    from: WatchFrom,
    /// The cluster that these positions are of, if they say so.
    of: Option<ClusterTag>,
    previous: bool,
}

impl WatchRange {
    /// One key, from now on.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Self {
        let start: Bytes = key.into();
        let end = key_after(&start);
        Self::between(start, Some(end))
    }

    /// Keys that begin with `prefix`, from now on.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let ScanRange { start, end, .. } = ScanRange::prefix(prefix);
        Self::between(start, end)
    }

    /// Keys from `start` (inclusive) to `end` (exclusive; `None` is the end of the key space), from now on.
    #[must_use]
    pub fn between(start: impl Into<Bytes>, end: Option<Bytes>) -> Self {
        let start = start.into();
        Self {
            range: KeyRange { start, end },
            from: WatchFrom::Positions(Vec::new()),
            of: None,
            previous: false,
        }
    }

    /// Events tell what their keys held before, as far as the node knows it: see [`WatchEvent::previous`].
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.previous = true;
        self
    }

    /// What came after `seq`: of the last event that was seen, or the version of a value that was read. Only for keys of
    /// one shard.
    #[must_use]
    pub fn after(mut self, seq: Seq) -> Self {
        self.from = WatchFrom::Seq(seq);
        self
    }

    /// What came after an earlier watch's [`Watch::token`]. Shards that it does not name are watched from now on.
    ///
    /// # Errors
    /// [`Cause::Invalid`] if the word is no token, or not a whole one.
    pub fn resume(mut self, token: &str) -> Result<Self, Error> {
        let (of, positions) = parse_token(token).map_err(|why| invalid(why.to_string()))?;
        self.from = WatchFrom::Positions(positions);
        self.of = of;
        Ok(self)
    }
}

/// What one record did to one watched key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The shard that holds the key.
    pub shard: ShardId,
    /// The record: the key's version from then on, or that of its end.
    pub seq: Seq,
    /// The key.
    pub key: Bytes,
    /// What became of it.
    pub now: KeyChange,
    /// What it held before, if [`WatchRange::with_previous`] asks for that. [`Previous::Lost`] for changes from before the
    /// watch came to the node that serves it: a position of long ago, or a fail-over.
    pub previous: Option<Previous>,
}

/// A watch under way; see [`Client::watch`]. It ends when it is dropped.
#[derive(Debug)]
pub struct Watch {
    messages: mpsc::Receiver<Message>,
    /// Behind everything that was returned.
    positions: BTreeMap<ShardId, WatchPosition>,
    /// Followers whose trouble was returned: each goes on when its end is dropped.
    halted: Vec<oneshot::Sender<()>>,
    over: Option<Error>,
    of: ClusterTag,
    /// Previous values are wanted.
    previous: bool,
    _followers: Vec<Task>,
}

/// What followers hand on.
#[derive(Debug)]
enum Message {
    Batch(WatchBatch),
    /// Nobody can go on at present; the follower waits until the caller comes again.
    AttemptError(Error, oneshot::Sender<()>),
    /// It cannot go on.
    Over(Error),
}

impl Watch {
    /// The next events: those of a shard in the order of their `seq`, and all of one record together. An empty list is a
    /// mark of progress, about one a second and shard: nothing is missing up to [`Watch::token`].
    ///
    /// Cancel-safe: what was not returned comes with the next call.
    ///
    /// # Errors
    /// Always [`Error::Failed`]. When no member can go on within the client's time-out, the next call goes on from the
    /// same place. [`Cause::Compacted`] and [`Cause::OutOfRange`] are for good.
    pub async fn next(&mut self) -> Result<Vec<WatchEvent>, Error> {
        if let Some(over) = &self.over {
            return Err(over.clone());
        }
        self.halted.clear();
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
            Some(Message::Trouble(error, go_on)) => {
                self.halted.push(go_on);
                Err(error)
            }
            Some(Message::Over(error)) => {
                self.over = Some(error.clone());
                Err(error)
            }
            None => Err(gone()),
        }
    }

    /// The place behind everything that was returned, for [`WatchRange::resume`]: one word, to be kept as it is.
    #[must_use]
    pub fn token(&self) -> String {
        token(self.of, self.positions.values().copied())
    }

    /// The same, for whoever stops with `last`, an event that [`Watch::next`] returned just now: the place behind the
    /// record that it is of.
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
        token(self.of, positions)
    }

    /// The events one by one; it ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchEvent, Error>> {
        let begun = (self, VecDeque::new());
        futures::stream::try_unfold(begun, |(mut watch, mut events)| async move {
            while events.is_empty() {
                events.extend(watch.next().await?);
            }
            Ok(events.pop_front().map(|event| (event, (watch, events))))
        })
    }

    /// Begins a follower for each shard, and waits until all have found their place.
    pub(crate) async fn begin(client: Client, wanted: WatchRange) -> Result<Self, Error> {
        let of = ClusterTag::from(client.cluster());
        if wanted.of.is_some_and(|wanted| wanted != of) {
            let why = "the position is of another cluster".to_owned();
            return Err(Error::Failed(Cause::OutOfRange(why)));
        }
        let parts = parts(client.shared(), &wanted).await?;
        let (to, messages) = mpsc::channel(MESSAGES_MAX);
        let (mut followers, mut begun) = (Vec::new(), Vec::new());
        for (cursor, range) in parts {
            let (begins, begin) = oneshot::channel();
            let follower = Follower {
                client: client.clone(),
                cursor,
                range,
                previous: wanted.previous,
                to: to.clone(),
                begins: Some(begins),
            };
            let runtime = &client.shared().topology.ground().runtime;
            followers.push(Task::spawn(runtime, follower.run()));
            begun.push(begin);
        }
        let mut positions = BTreeMap::new();
        for begun in begun {
            let position = begun.await.map_err(|_| gone())??;
            positions.insert(position.shard, position);
        }
        Ok(Self {
            messages,
            positions,
            halted: Vec::new(),
            over: None,
            of,
            previous: wanted.previous,
            _followers: followers,
        })
    }
}

/// The shards of a range, each with its place.
async fn parts(shared: &Shared, wanted: &WatchRange) -> Result<Vec<(Cursor, KeyRange)>, Error> {
    if wanted.range.is_empty() {
        return Err(invalid("no key lies in the range".into()));
    }
    let mut shards = shards(&shared.topology, &wanted.range);
    if shards.is_none() {
        let deadline = shared.begin(Kind::Repeatable).deadline();
        shared.learn_routes(&wanted.range, deadline).await?;
        shards = self::shards(&shared.topology, &wanted.range);
    }
    let unknown = "not every chain of the range is known yet; ask again";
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
            "the keys lie in {} shards, and a seq is a place in one: go on from a token",
            shards.len()
        );
        return Err(invalid(why));
    }
    if let WatchFrom::Positions(after) = &wanted.from
        && !after.is_empty()
        && let Some((shard, _)) = shards.iter().find(|(shard, _)| at(*shard).is_none())
    {
        let why = format!(
            "the position says nothing of shard {shard}, which has a part of the keys: watch the keys that it was told for"
        );
        return Err(invalid(why));
    }
    let part = |(shard, range)| (Cursor::new(shard, at(shard)), range);
    Ok(shards.into_iter().map(part).collect())
}

/// The chains that hold a range, each with its part of it; `None` while one is not known.
fn shards(topology: &Topology, range: &KeyRange) -> Option<Vec<(ShardId, KeyRange)>> {
    let mut found = Vec::new();
    let mut next = Some(range.start.clone());
    while let Some(key) = next.filter(|key| range.contains(key)) {
        let lane = topology.lane(&key)?;
        found.push((lane.shard, lane.range.overlap(range)?));
        next = lane.range.end.clone();
    }
    Some(found)
}

/// Follows one shard for as long as its watch lives.
struct Follower {
    client: Client,
    cursor: Cursor,
    range: KeyRange,
    previous: bool,
    to: mpsc::Sender<Message>,
    /// Told once, of the place where it begins.
    begins: Option<oneshot::Sender<Result<WatchPosition, Error>>>,
}

/// How a try ended.
struct Ended {
    at: Option<(Arc<Lane>, NodeId)>,
    /// It brought something.
    heard: bool,
    trouble: AttemptError,
}

impl Follower {
    async fn run(mut self) {
        let client = self.client.clone();
        let shared = client.shared();
        // Watches stay where they are: each begins at another member.
        let first = usize::from(shared.topology.ground().seeds.next() as u16);
        let mut op = shared.begin(Kind::Repeatable);
        loop {
            let Ended { at, heard, trouble } = self.listen(shared, &op, first).await;
            if heard {
                op = shared.begin(Kind::Repeatable);
            }
            if let (AttemptError::Refused(refusal), Some((lane, node))) = (&trouble, &at)
                && refusal.reason == Reason::Compacted
            {
                let oldest = refusal.position.map_or(Seq::ZERO, |at| at.seq);
                if let Some(oldest) = self.cursor.mark_compacted(*node, oldest, lane.member_ids()) {
                    let compacted = self.compacted(oldest);
                    return self.end(compacted).await;
                }
                // Another member may have kept more: it is asked at once.
                continue;
            }
            let target = Target {
                key: &self.range.start,
                lane: at.as_ref().map(|(lane, _)| &**lane),
                node: at.as_ref().map(|(_, node)| *node),
            };
            let Err(error) = shared.recover(&mut op, trouble, target).await else {
                continue;
            };
            let error = match self.cursor.oldest() {
                // Whoever might still have had it did not answer.
                Some(oldest) if error.is_unavailable() => self.compacted(oldest),
                _ => error,
            };
            if self.begins.is_some() || !error.is_unavailable() {
                return self.end(error).await;
            }
            let (go_on, halted) = oneshot::channel();
            if self.to.send(Message::Trouble(error, go_on)).await.is_err() {
                return;
            }
            // Resolved by being dropped.
            drop(halted.await);
            op = shared.begin(Kind::Repeatable);
        }
    }

    fn compacted(&self, oldest: Seq) -> Error {
        let shard = self.cursor.shard();
        Error::Failed(Cause::Compacted { shard, oldest })
    }

    /// The last word; whoever would hear it may have gone.
    async fn end(mut self, error: Error) {
        match self.begins.take() {
            Some(begins) => drop(begins.send(Err(error))),
            None => drop(self.to.send(Message::Over(error)).await),
        }
    }

    /// One try: a member is asked, and its messages are handed on until there is trouble.
    async fn listen(&mut self, shared: &Shared, op: &Op, first: usize) -> Ended {
        let now = Instant::now();
        let ended = |at, heard, trouble| Ended { at, heard, trouble };
        let unknown =
            || AttemptError::NotSent("the chain that holds the keys is not known yet".into());
        let Some(lane) = shared.topology.lane(&self.range.start) else {
            return ended(None, false, unknown());
        };
        let from = shared.topology.ground().options.read_from;
        let is_candidate = |member| self.cursor.is_candidate(member);
        let node = lane.reader_of(from, first + op.tries(), shared.millis(now), is_candidate);
        let Some(node) = node.cloned() else {
            return ended(None, false, unknown());
        };
        let at = Some((Arc::clone(&lane), node.id()));
        let call = WatchCall {
            header: Header {
                // Here the client routes.
                forwarded: true,
                ..shared.header()
            },
            range: self.range.clone(),
            from: self.cursor.begin(),
            previous_wanted: self.previous,
            appends_known: true,
        };
        let mut kv = node.watches();
        let asked = kv.watch(wire::WatchRequest::from(call));
        let mut messages = match timeout_at(op.try_until(now), asked).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return ended(at, false, from_status(&status)),
            Err(_) => return ended(at, false, AttemptError::Silent),
        };
        let mut heard = false;
        loop {
            let message = match timeout(WATCH_SILENCE_MAX, messages.message()).await {
                Ok(Ok(Some(message))) => message,
                Ok(Ok(None)) => {
                    return ended(
                        at,
                        heard,
                        AttemptError::Lost("the node has ended it".into()),
                    );
                }
                Ok(Err(status)) => return ended(at, heard, from_status(&status)),
                Err(_) => return ended(at, heard, AttemptError::Silent),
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
                Err(why) => return ended(at, heard, AttemptError::Lost(why.into())),
            };
            // A member that always says where it is, and ends before the next change, does not count as one that goes on.
            let seq = |at: Option<WatchPosition>| at.map(|at| at.seq);
            heard |= seq(before) < seq(self.cursor.position())
                || now.elapsed() > WATCH_PROGRESS_INTERVAL;
            Topology::welcome(&lane, node.id());
            if let Some(begins) = self.begins.take() {
                // What came with this message is still to be returned.
                drop(begins.send(Ok(before.unwrap_or(batch.position))));
            }
            if self.to.send(Message::Batch(batch)).await.is_err() {
                // The watch was dropped, and this task ends with it.
                return ended(
                    at,
                    heard,
                    AttemptError::Lost("nobody watches any more".into()),
                );
            }
        }
    }
}

fn invalid(why: String) -> Error {
    Error::Failed(Cause::Invalid(why))
}

fn gone() -> Error {
    Error::Failed(Cause::Internal(
        "the runtime of the client has ended".into(),
    ))
}
