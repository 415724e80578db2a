//! The streams of a watch, one for each shard. A stream that meets a split record is replaced by
//! those of the halves, after all its changes have been passed on.

use std::sync::Arc;

use catena_proto::call::Header;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, Seq};
use catena_proto::limits::{WATCH_PROGRESS_INTERVAL, WATCH_SILENCE_MAX};
use catena_proto::watch::{WatchBatch, WatchCall, WatchPosition};
use catena_proto::wire;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::{Message, NO_POSITION, shard_dropped};
use crate::connector::Progress;
use crate::context::{ClientContext, Operation, Target};
use crate::plan::retry::{AttemptError, Kind};
use crate::plan::routes::RouteTable;
use crate::plan::split::{self, WatchPart};
use crate::plan::watch::Cursor;
use crate::routing::topology::{ChainHandle, Topology};
use crate::unary::from_status;
use crate::{Cause, Client, Error};

/// The options of a watch, and the channels to it.
#[derive(Clone)]
pub(super) struct Output {
    pub(super) client: Client,
    pub(super) previous: bool,
    pub(super) to: mpsc::Sender<Message>,
    /// The channel on which a stream reports its start position or error; `None` once it has.
    pub(super) started: Option<mpsc::Sender<Result<WatchPosition, Error>>>,
}

/// Streams all parts of a watch, until each has ended with an error.
pub(super) async fn follow_all(output: Output, parts: Vec<WatchPart>) {
    let mut running = FuturesUnordered::new();
    for part in parts {
        let is_one_key = part.range.end == Some(key_after(&part.range.start));
        let watcher = ShardWatcher {
            version: part.at.filter(|at| is_one_key && at.recovered.is_none()),
            ..ShardWatcher::new(output.clone(), part, None)
        };
        running.push(watcher.run());
    }
    drop(output);
    while let Some(successors) = running.next().await {
        for watcher in successors {
            running.push(watcher.run());
        }
    }
}

/// The stream of one shard.
struct ShardWatcher {
    output: Output,
    cursor: Cursor,
    range: KeyRange,
    /// The member to try first. After a split, the same one still has the previous values.
    member: Option<NodeId>,
    /// The error of the keys' own shard, while its ancestors are searched for a bare seq.
    compacted: Option<Error>,
    /// The bare seq from which a watch of one key began, until it has had a change.
    version: Option<WatchPosition>,
}

/// The result of one attempt to stream.
struct AttemptEnd {
    at: Option<(Arc<ChainHandle>, NodeId)>,
    /// True if the attempt made progress.
    progressed: bool,
    failure: AttemptError,
}

impl ShardWatcher {
    fn new(output: Output, part: WatchPart, member: Option<NodeId>) -> Self {
        Self {
            output,
            cursor: Cursor::new(part.shard, part.at),
            range: part.range,
            member,
            compacted: None,
            version: None,
        }
    }

    fn successors(&self, parts: Vec<WatchPart>, member: Option<NodeId>) -> Vec<Self> {
        let watcher = |part| Self {
            version: self.version,
            ..Self::new(self.output.clone(), part, member)
        };
        parts.into_iter().map(watcher).collect()
    }

    /// Streams until an error ends the watch, or other streams must take over. Returns those.
    async fn run(mut self) -> Vec<Self> {
        let client = self.output.client.clone();
        let shared = client.shared();
        // Watches are long-lived, so spread them by starting at a random member.
        let first = usize::from(shared.topology.env().seeds.next() as u16);
        let mut op = shared.begin(Kind::Repeatable);
        loop {
            if let Some(parts) = self.rerouted(shared) {
                return self.successors(parts, None);
            }
            let shard = self.cursor.shard();
            if shared.topology.with_table(|table| table.is_dropped(shard)) {
                return self.end(shard_dropped(shard)).await;
            }
            let AttemptEnd {
                at,
                progressed,
                mut failure,
            } = self.stream_from_member(shared, &op, first).await;
            if progressed {
                op = shared.begin(Kind::Repeatable);
            }
            let key = at.as_ref().map_or(&self.range, |(chain, _)| &chain.range);
            let key = key.start.clone();
            let target = Target {
                key: &key,
                chain: at.as_ref().map(|(chain, _)| &**chain),
                node: at.as_ref().map(|(_, node)| *node),
            };
            if let (AttemptError::Refused(refusal), Some((chain, node))) = (&failure, &at) {
                let child = refusal.position.filter(|at| at.shard != chain.shard);
                match (refusal.reason, child, self.cursor.position()) {
                    (Reason::Compacted, ..) => {
                        shared.learn(&failure, target);
                        match self.on_compacted(refusal, chain, *node) {
                            Ok(()) => continue,
                            Err(_) if self.restart_in_own_shard(shared, &op).await => continue,
                            Err(error) => return self.end(error).await,
                        }
                    }
                    (Reason::OutOfRange, Some(child), Some(parent)) => {
                        shared.learn(&failure, target);
                        if let Some(chain) = shared.topology.chain_of(child.shard) {
                            let middle = &chain.range.start;
                            let halves = split::hand_over(&self.range, parent, child, middle);
                            return self.hand_over(parent, halves, *node).await;
                        }
                        // The route did not fit into the error. Refresh it, and get here again.
                        failure = unknown_chain();
                    }
                    _ => {}
                }
            }
            let Err(error) = shared.recover(&mut op, failure, target).await else {
                continue;
            };
            let error = match self.cursor.oldest() {
                // The members that might still retain the changes are unavailable.
                Some(oldest) if error.is_unavailable() => self.compacted(oldest),
                _ => error,
            };
            if self.output.started.is_some() || !error.is_unavailable() {
                return self.end(error).await;
            }
            let (resume, paused) = oneshot::channel();
            if self
                .output
                .to
                .send(Message::Unavailable(error, resume))
                .await
                .is_err()
            {
                return Vec::new();
            }
            // Completes when the sender is dropped.
            drop(paused.await);
            op = shared.begin(Kind::Repeatable);
        }
    }

    /// Returns the parts of a watch that has no position yet, if its keys are in other shards than
    /// the client thought.
    fn rerouted(&self, shared: &ClientContext) -> Option<Vec<WatchPart>> {
        if self.cursor.position().is_some() {
            return None;
        }
        let assign = |table: &RouteTable| split::assign(table, &self.range, &self.cursor.begin());
        let parts = shared.topology.with_table(assign).ok()?;
        let has_moved = parts.iter().any(|part| part.shard != self.cursor.shard());
        has_moved.then_some(parts)
    }

    /// Replaces this stream, which is at `parent`, with those of the halves of a split.
    async fn hand_over(
        mut self,
        parent: WatchPosition,
        halves: Vec<WatchPart>,
        member: NodeId,
    ) -> Vec<Self> {
        self.report_start(parent).await;
        // One message, so that no token has the position of only one half.
        let positions = halves.iter().filter_map(|half| half.at).collect();
        let split = Message::Split(parent.shard, positions);
        match self.output.to.send(split).await {
            Ok(()) => self.successors(halves, Some(member)),
            Err(_) => Vec::new(),
        }
    }

    /// Records that `member` lacks the next change. Fails if no other log can have it.
    fn on_compacted(
        &mut self,
        refusal: &Refusal,
        chain: &ChainHandle,
        member: NodeId,
    ) -> Result<(), Error> {
        let oldest = refusal.position.map_or(Seq::ZERO, |at| at.seq);
        let all = (self.cursor).mark_compacted(member, oldest, chain.member_ids());
        let Some(error) = all.map(|oldest| self.compacted(oldest)) else {
            return Ok(());
        };
        // The node names the parent if the position may be from before the shard was split off.
        let parent = refusal.chain.as_ref().map(|parent| parent.shard);
        let (Some(shard), Some(at)) = (
            parent.filter(|it| *it < chain.shard),
            self.cursor.position(),
        ) else {
            return Err(error);
        };
        self.compacted.get_or_insert(error);
        self.cursor = Cursor::new(shard, Some(WatchPosition { shard, ..at }));
        Ok(())
    }

    /// Starts a watch from a key's version again, if an old route has sent it to a shard that the
    /// key has left. Only the key's own shard can tell that it has not changed since.
    async fn restart_in_own_shard(&mut self, shared: &ClientContext, op: &Operation) -> bool {
        let Some(from) = self.version else {
            return false;
        };
        // If this fails, the known routes decide.
        drop(shared.learn_routes(&self.range, op.deadline()).await);
        let chain = shared.topology.chain_for(&self.range.start);
        let Some(shard) = chain
            .map(|chain| chain.shard)
            .filter(|own| *own > from.shard)
        else {
            return false;
        };
        self.version = Some(WatchPosition { shard, ..from });
        (self.cursor, self.compacted) = (Cursor::new(shard, self.version), None);
        true
    }

    fn compacted(&self, oldest: Seq) -> Error {
        let shard = self.cursor.shard();
        Error::Failed(Cause::Compacted { shard, oldest })
    }

    async fn report_start(&mut self, position: WatchPosition) {
        if let Some(started) = self.output.started.take() {
            // The caller may have stopped waiting.
            drop(started.send(Ok(position)).await);
        }
    }

    /// Reports the final error, if the receiver still exists.
    async fn end(self, error: Error) -> Vec<Self> {
        let error = match error.cause() {
            Cause::Compacted { .. } | Cause::OutOfRange(_) => self.compacted.unwrap_or(error),
            _ => error,
        };
        match self.output.started {
            Some(started) => drop(started.send(Err(error)).await),
            None => drop(self.output.to.send(Message::Fatal(error)).await),
        }
        Vec::new()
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
        let Some(chain) = shared.topology.chain_of(self.cursor.shard()) else {
            return ended(None, false, unknown_chain());
        };
        let from = shared.topology.env().options.read_from;
        let preferred = self.member.take();
        let preferred = preferred.filter(|it| chain.member_ids().any(|member| member == *it));
        let is_candidate = |member| {
            self.cursor.is_candidate(member)
                && op.may_use(member)
                && preferred.is_none_or(|it| it == member)
        };
        let node = chain.reader_of(
            from,
            first + op.attempts(),
            shared.millis(now),
            is_candidate,
        );
        let Some(node) = node.cloned() else {
            return ended(None, false, unknown_chain());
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
            previous_wanted: self.output.previous,
            appends_known: true,
        };
        let mut kv = node.watches();
        let progress = Progress::default();
        let pending = kv.watch(progress.track(tonic::Request::new(wire::WatchRequest::from(call))));
        let mut messages = match timeout_at(op.patient_deadline(now), pending).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return ended(at, false, from_status(&node, &status)),
            Err(_) => return ended(at, false, AttemptError::Silent),
        };
        let mut progressed = false;
        loop {
            let message = match progress
                .unless_silent(WATCH_SILENCE_MAX, messages.message())
                .await
            {
                Some(Ok(Some(message))) => message,
                Some(Ok(None)) => {
                    return ended(
                        at,
                        progressed,
                        AttemptError::Lost("the node closed the watch".into()),
                    );
                }
                Some(Err(status)) => return ended(at, progressed, from_status(&node, &status)),
                None => return ended(at, progressed, AttemptError::Silent),
            };
            let before = self.cursor.position();
            let taken = WatchBatch::try_from(message).map_err(|why| why.to_string());
            if let Ok(WatchBatch { position, .. }) = &taken
                && position.shard != self.cursor.shard()
            {
                if before.is_some() {
                    // A node of release 0.2 has started a shard without a position from now.
                    let refusal = Refusal::new(Reason::Invalid, NO_POSITION);
                    return ended(at, progressed, AttemptError::Refused(Box::new(refusal)));
                }
                // A split has moved all the keys.
                self.cursor = Cursor::new(position.shard, None);
            }
            let taken = taken.and_then(|batch| {
                let position = batch.position;
                let changes = self.cursor.take(batch).map_err(|why| why.to_string())?;
                Ok(WatchBatch { position, changes })
            });
            let batch = match taken {
                Ok(batch) => batch,
                Err(why) => return ended(at, progressed, AttemptError::Lost(why.into())),
            };
            self.version.take_if(|_| !batch.changes.is_empty());
            // A member that only repeats the position and then fails has made no progress.
            let seq = |at: Option<WatchPosition>| at.map(|at| at.seq);
            progressed |= seq(before) < seq(self.cursor.position())
                || now.elapsed() > WATCH_PROGRESS_INTERVAL;
            Topology::mark_available(&chain, node.id());
            // The changes in this message have not been returned yet.
            self.report_start(before.unwrap_or(batch.position)).await;
            if self.output.to.send(Message::Batch(batch)).await.is_err() {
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

fn unknown_chain() -> AttemptError {
    AttemptError::NotSent("the chain that holds the keys is not known yet".into())
}
