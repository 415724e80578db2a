//! Watches: streams of committed changes, off the write path.
//!
//! Each call has one task, and there is no cost without watches. The driver wakes the task when a
//! commit point advances. The task takes records from the replica's memory or has the log thread
//! read them, and holds at most one such read at a time. [`Watch`] decides what may be sent and
//! when; this module does the I/O.

pub(super) mod body;
mod gap;
mod parts;
mod relay;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{ChainConfig, KeyRange};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{NodeId, Seq, ShardId};
use catena_proto::record::Group;
use catena_proto::watch::{KeyChange, WatchBatch, WatchCall, WatchChange, WatchPosition};
use catena_proto::{limits, wire};
use futures::stream::{FuturesUnordered, StreamExt};
use futures::{Stream, future};
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::response_size::add_previous;
use super::unary::kv::KvService;
use super::unary::requester::Requester;
use super::unary::reroute::SplitWait;
use crate::replica::{WATCH_READ_BYTES, Watch, WatchEnd, WatchStep};
use crate::runtime::base::clock;
use crate::runtime::base::limits::WATCH_MESSAGES_MAX;
use crate::runtime::state::routes::SPLIT_WAIT_MAX;
use crate::runtime::state::topology::Shard;
use crate::runtime::storage::log_thread::{LogQueue, LogWork, WatchRead};
use crate::runtime::storage::prev_values::{PrevValues, Registration};

/// Interval between checks while waiting for committed records to be applied.
const APPLY_POLL: Duration = Duration::from_millis(5);
/// The retry delay for a watch that gets no permit.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The response stream of a watch. It ends with an error status or when the client disconnects.
pub(crate) type WatchStream =
    Pin<Box<dyn Stream<Item = Result<wire::WatchResponse, Status>> + Send>>;

/// The state that all watches of a node share.
#[derive(Debug)]
pub(crate) struct Watches {
    /// One permit for each shard that a watch follows.
    permits: Arc<Semaphore>,
    /// Allows one log read at a time, so that a group commit waits for at most one.
    reading: Semaphore,
    prev_values: Arc<PrevValues>,
    log: Arc<LogQueue>,
}

impl Watches {
    pub(crate) fn new(log: Arc<LogQueue>, prev_values: Arc<PrevValues>) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(limits::WATCHES_PER_NODE_MAX)),
            reading: Semaphore::new(1),
            prev_values,
            log,
        }
    }

    /// Reads records that are no longer in memory, through the log thread.
    pub(crate) async fn read_from_log(
        &self,
        shard: ShardId,
        after: Seq,
    ) -> Result<Vec<Group>, WatchEnd> {
        let stopping = || WatchEnd::Unreadable("the node is stopping".into());
        let permit = self.reading.acquire().await;
        let _permit = permit.map_err(|_| stopping())?;
        let (response, read) = oneshot::channel();
        let work = WatchRead {
            shard,
            after,
            bytes_max: WATCH_READ_BYTES,
            response,
        };
        self.log.push(vec![LogWork::WatchRead(work)]);
        // The log may have been trimmed since the replica was polled.
        Ok(read.await.map_err(|_| stopping())??)
    }

    /// Keeps collecting previous values while a watch moves to the halves of a split.
    fn linger(&self, registration: Registration) {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            tokio::spawn(async move {
                tokio::time::sleep(SPLIT_WAIT_MAX).await;
                drop((registration, permit));
            });
        }
    }

    /// Returns the number of active watches, counted once per shard.
    pub(crate) fn count(&self) -> usize {
        limits::WATCHES_PER_NODE_MAX.saturating_sub(self.permits.available_permits())
    }
}

/// A watch call and its sender.
struct WatchRequest {
    call: WatchCall,
    by: Requester,
    is_relayed: bool,
}

/// The part of a watch that one shard's log serves. Before a split record, that includes keys which
/// the shard no longer holds.
struct ShardWatch {
    shard: ShardId,
    range: KeyRange,
    subscriber: Subscriber,
    wait: SplitWait,
    /// The refusal of the keys' own shard, while its ancestors are searched for `after_seq`.
    compacted: Option<Refusal>,
}

/// The channel to a watch's client, and the position of the last message sent.
struct Subscriber {
    to: mpsc::Sender<wire::WatchResponse>,
    at: Option<WatchPosition>,
}

impl Subscriber {
    /// Sends a message. A client that does not read for too long is refused with the position to
    /// resume from.
    async fn send(&mut self, message: wire::WatchResponse) -> Result<(), Refusal> {
        let position = message.position.map(WatchPosition::from);
        match self.to.send_timeout(message, limits::WATCH_STALL_MAX).await {
            Ok(()) => {
                self.at = position.or(self.at);
                Ok(())
            }
            Err(SendTimeoutError::Timeout(_)) => {
                let after = limits::WATCH_STALL_MAX;
                let why = format!(
                    "the client read nothing for {after:?}; resume the watch from the returned position"
                );
                let refusal = Refusal::new(Reason::TooSlow, why);
                Err(match self.at {
                    Some(at) => refusal.position(at),
                    None => refusal,
                })
            }
            Err(SendTimeoutError::Closed(_)) => {
                Err(Refusal::interrupted("the client has disconnected"))
            }
        }
    }
}

impl KvService {
    /// Starts a watch on a task that follows every shard of the range until one of them fails.
    /// `is_relayed` is true if the caller is a node that follows a shard for its own client.
    pub(crate) async fn begin_watch(
        &self,
        call: WatchCall,
        by: Requester,
        is_relayed: bool,
    ) -> Result<WatchStream, Refusal> {
        let (to, messages) = mpsc::channel(WATCH_MESSAGES_MAX);
        let watch = WatchRequest {
            call,
            by,
            is_relayed,
        };
        let parts = self.parts(&watch, &to).await?;
        let permits = self.watch_permits(parts.len())?;
        let (final_status, end) = oneshot::channel();
        let service = self.clone();
        tokio::spawn(async move {
            let refusal = tokio::select! {
                refusal = service.follow_all(&watch, parts, permits) => refusal,
                () = service.ctx.lifecycle.closed() => Refusal::new(Reason::NotReady, "the node is stopping"),
                () = to.closed() => return,
            };
            if refusal.reason != Reason::WrongChain {
                // `wrong_chain` has already counted its refusals.
                service.ctx.metrics.record_refusal(refusal.reason.as_str());
            }
            // The client may have disconnected.
            let _ = final_status.send(refusal.to_status());
        });
        let end = futures::stream::once(end);
        let end = end.filter_map(|status| future::ready(status.ok().map(Err)));
        Ok(Box::pin(ReceiverStream::new(messages).map(Ok).chain(end)))
    }

    fn watch_permits(&self, count: usize) -> Result<OwnedSemaphorePermit, Refusal> {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let free = Arc::clone(&self.ctx.watches.permits).try_acquire_many_owned(count);
        free.map_err(|_| {
            let why = format!(
                "node {} already serves its limit of {} shard watches; try another node or retry later",
                self.ctx.identity.node,
                self.ctx.watches.count()
            );
            self.ctx.metrics.record_refusal(Reason::Overloaded.as_str());
            Refusal::new(Reason::Overloaded, why).retry_after(RETRY_AFTER)
        })
    }

    /// Follows all parts, and the parts that splits turn them into, until one fails.
    async fn follow_all(
        &self,
        watch: &WatchRequest,
        parts: Vec<ShardWatch>,
        mut permits: OwnedSemaphorePermit,
    ) -> Refusal {
        let mut running = FuturesUnordered::new();
        let mut next = parts;
        loop {
            for part in next {
                running.push(self.follow_part(watch, part));
            }
            next = match running.next().await {
                Some(Ok(parts)) => parts,
                Some(Err(refusal)) => return refusal,
                None => return Refusal::new(Reason::Internal, "the watch has no shard"),
            };
            match self.watch_permits(next.len().saturating_sub(1)) {
                Ok(more) => permits.merge(more),
                Err(refusal) => return refusal,
            }
        }
    }

    /// Follows one part until it ends. Returns the parts that continue it.
    async fn follow_part(
        &self,
        watch: &WatchRequest,
        mut part: ShardWatch,
    ) -> Result<Vec<ShardWatch>, Refusal> {
        let before = part.subscriber.at;
        let refusal = self.follow(watch, &mut part).await;
        if part.subscriber.at != before {
            part.wait = SplitWait::default();
        }
        self.continuation(watch, part, refusal).await
    }

    /// Follows one shard, locally if this node is a member and otherwise through one. Fails over
    /// between members, and ends when all have refused. A call that is marked as forwarded is
    /// served only locally.
    async fn follow(&self, watch: &WatchRequest, part: &mut ShardWatch) -> Refusal {
        let WatchRequest { call, by, .. } = watch;
        let (range, subscriber) = (&part.range, &mut part.subscriber);
        let me = self.ctx.identity.node;
        // The members that have refused since the watch last made progress.
        let mut refused: BTreeMap<NodeId, Refusal> = BTreeMap::new();
        loop {
            // A member may know better which shard holds the keys of a watch from now.
            let shard = subscriber.at.map_or(part.shard, |at| at.shard);
            let chain = self.find_chain(shard, range, by).await;
            let local = chain.as_ref().and_then(|chain| self.local(chain));
            // The SDK of 0.2 sends a position from before a split to the members of the new shard.
            // It would retry forever, so relay the watch up to the error at the split record.
            let has_moved = chain
                .as_ref()
                .is_some_and(|it| it.range.overlap(range).is_none());
            if call.header.forwarded && (local.is_some() || watch.is_relayed || !has_moved) {
                return match local {
                    Some(shard) => self.watch_local(call, &shard, range, subscriber).await,
                    None => self.ctx.refusals.wrong_chain(shard),
                };
            }
            let members = chain.iter().flat_map(|chain| chain.members.iter().rev());
            let others = members.map(|m| m.node).filter(|node| *node != me);
            let mut candidates = local.iter().map(|_| me).chain(others);
            let Some(node) = candidates.find(|node| !refused.contains_key(node)) else {
                return final_refusal(refused)
                    .unwrap_or_else(|| self.ctx.refusals.wrong_chain(shard));
            };
            let before = subscriber.at;
            let refusal = match local.filter(|_| node == me) {
                Some(shard) => self.watch_local(call, &shard, range, subscriber).await,
                None => {
                    self.watch_remote(node, call, &by.caller, range, subscriber)
                        .await
                }
            };
            // The local replica is worth waiting for: it has the previous values.
            let is_splitting =
                |it: &ChainConfig| self.ctx.topology.is_splitting(&it.range.start, me);
            let will_serve = node == me
                && matches!(refusal.reason, Reason::NotReady | Reason::WrongChain)
                && chain.as_ref().is_some_and(is_splitting);
            if will_serve || !can_fail_over(refusal.reason) {
                return refusal;
            }
            if subscriber.at != before {
                refused.clear();
            }
            refused.insert(node, refusal);
        }
    }

    /// Follows a shard on the local replica.
    async fn watch_local(
        &self,
        call: &WatchCall,
        shard: &Arc<Shard>,
        range: &KeyRange,
        subscriber: &mut Subscriber,
    ) -> Refusal {
        let prev_values = &self.ctx.watches.prev_values;
        let registration = call
            .previous_wanted
            .then(|| prev_values.register(range.clone()));
        let mut watch = Watch::new(shard.id, range.clone(), subscriber.at);
        let mut moved = shard.moved.subscribe();
        loop {
            // Mark before polling, so that no change in between is missed.
            moved.mark_unchanged();
            let step = watch.poll(&shard.replica.read(), clock::now());
            let made = match step {
                WatchStep::Records(groups) => watch.consume(&groups, clock::now()),
                WatchStep::Stored { after, commit } => {
                    // Records from the disk are this watch's own copy, so it waits without them.
                    let read = loop {
                        let read = self.ctx.watches.read_from_log(shard.id, after).await;
                        let bytes = read.iter().flatten().map(Group::weight).sum();
                        if self.ctx.responses.try_charge(bytes).is_ok() {
                            break read;
                        }
                        drop(read);
                        if let Err(refusal) = self.ctx.responses.wait_for_room().await {
                            return refusal;
                        }
                    };
                    match read {
                        Ok(groups) => watch.consume_stored(&groups, commit, clock::now()),
                        Err(end) => Err(end),
                    }
                }
                WatchStep::Mark(mark) => Ok(vec![mark]),
                WatchStep::Wait(until) => {
                    // The replica is polled again in either case.
                    drop(tokio::time::timeout(clock::until(until), moved.changed()).await);
                    continue;
                }
                WatchStep::Rest(until) => {
                    tokio::time::sleep(clock::until(until)).await;
                    continue;
                }
                WatchStep::End(end) => Err(end),
            };
            match made {
                Ok(batches) => {
                    for batch in batches {
                        if let Err(refusal) = check_client_support(call, &batch) {
                            return refusal;
                        }
                        let result = match registration {
                            Some(_) => self.with_previous(shard, batch).await,
                            None => vec![batch],
                        };
                        for batch in result {
                            let mut message = batch.into();
                            if let Err(refusal) =
                                body::charge(&self.ctx.responses, &mut message).await
                            {
                                return refusal;
                            }
                            if let Err(refusal) = subscriber.send(message).await {
                                return refusal;
                            }
                        }
                    }
                    // Yield, so that filtering a long log does not starve other tasks.
                    tokio::task::yield_now().await;
                }
                Err(end) => {
                    if matches!(end, WatchEnd::Damaged { .. }) {
                        tracing::error!(shard = shard.id.get(), why = %end, "a watch hit a corrupt log record; another member may have it intact");
                    }
                    match self.skip_gap(shard, range, subscriber.at, &end).await {
                        Ok(None) => {}
                        Ok(after_gap) => {
                            subscriber.at = after_gap;
                            watch = Watch::new(shard.id, range.clone(), after_gap);
                            continue;
                        }
                        Err(refusal) => return refusal,
                    }
                    if let (WatchEnd::Split { .. }, Some(registration)) = (&end, registration) {
                        self.ctx.watches.linger(registration);
                    }
                    return self.end_refusal(shard, subscriber.at, &end);
                }
            }
        }
    }

    /// Converts the end of a local watch at `at` to a refusal with the route that helps the client.
    fn end_refusal(&self, shard: &Shard, at: Option<WatchPosition>, end: &WatchEnd) -> Refusal {
        let topology = &self.ctx.topology;
        let refusal = end.to_client_error(shard.id, shard.replica.read().commit());
        let route = match end {
            WatchEnd::Split { child, .. } => Some((**child).clone()),
            WatchEnd::Misrouted => topology.last_child(shard.id),
            // A bare seq may be from before the shard was split off, and so in its parent's log.
            WatchEnd::Compacted { .. } if at.is_some_and(|at| at.recovered.is_none()) => {
                topology.parent(shard.id).and_then(|it| topology.chain(it))
            }
            _ if refusal.reason == Reason::NotReady => topology.chain(shard.id),
            _ => None,
        };
        topology.with_chain(route, refusal)
    }

    /// Adds the previous value to each change, if that value is cached and fits into a message.
    async fn with_previous(&self, shard: &Shard, batch: WatchBatch) -> Vec<WatchBatch> {
        let Some(newest) = batch.changes.last().map(|change| change.seq) else {
            return vec![batch];
        };
        // Records are applied shortly after their commit, but a state transfer may skip them, so
        // the wait is bounded.
        let began = clock::now();
        while shard.replica.read().applied() < newest
            && clock::now().since(began) < limits::WATCH_PROGRESS_INTERVAL
        {
            tokio::time::sleep(APPLY_POLL).await;
        }
        let log_time = shard.replica.read().log_time();
        let prev_values = &self.ctx.watches.prev_values;
        add_previous(batch, |change| {
            let row = prev_values.row(change.seq, &change.key);
            row.map(|row| row.map(|row| row.into_row(log_time)))
        })
    }
}

/// Refuses a batch with an append unless the client supports those. A client of release 0.1 would
/// treat the change as a broken connection and retry forever.
fn check_client_support(call: &WatchCall, batch: &WatchBatch) -> Result<(), Refusal> {
    let is_append = |change: &&WatchChange| matches!(change.now, KeyChange::Longer { .. });
    let append = batch.changes.iter().find(is_append);
    match append.filter(|_| !call.appends_known) {
        None => Ok(()),
        Some(WatchChange { seq, .. }) => {
            let why = format!(
                "the change at seq {seq} is an append, which this client does not support: \
                 upgrade it to catena 0.2, or in a custom client handle APPEND and set \
                 `appends_known`"
            );
            Err(Refusal::new(Reason::Invalid, why))
        }
    }
}

/// Returns true if another member may be able to continue a watch that was refused for `reason`.
const fn can_fail_over(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::WrongChain
            | Reason::NotReady
            | Reason::Compacted
            | Reason::Overloaded
            | Reason::Interrupted
    )
}

/// Selects the refusal to return after all members have refused. It is `Compacted` only if all
/// their refusals are, and then carries the oldest available position.
fn final_refusal(refused: BTreeMap<NodeId, Refusal>) -> Option<Refusal> {
    let (gone, other): (Vec<_>, Vec<_>) = refused
        .into_values()
        .partition(|refusal| refusal.reason == Reason::Compacted);
    let oldest = gone.into_iter().min_by_key(|refusal| refusal.position);
    other.into_iter().next_back().or(oldest)
}

#[cfg(test)]
mod tests {
    use catena_proto::call::Header;
    use catena_proto::watch::WatchFrom;

    use super::*;

    #[test]
    fn client_without_append_support_is_refused_only_at_an_append() {
        let batch = |now| WatchBatch {
            position: WatchPosition {
                shard: ShardId::new(1),
                seq: Seq::new(9),
                recovered: None,
            },
            changes: vec![WatchChange {
                seq: Seq::new(8),
                key: "k".into(),
                now,
                previous: None,
            }],
        };
        let (base, suffix) = (Seq::new(3), "more".into());
        let append = batch(KeyChange::Longer { base, suffix });
        let put = batch(KeyChange::Put("v".into()));
        let mut call = WatchCall {
            header: Header::default(),
            range: KeyRange::all(),
            from: WatchFrom::Positions(Vec::new()),
            previous_wanted: false,
            appends_known: false,
        };
        assert_eq!(check_client_support(&call, &put), Ok(()));
        let refusal = check_client_support(&call, &append).expect_err("appends are not supported");
        assert!(!can_fail_over(refusal.reason), "{refusal}");
        assert!(refusal.message.contains("upgrade"), "{refusal}");
        call.appends_known = true;
        assert_eq!(check_client_support(&call, &append), Ok(()));
    }

    #[test]
    fn compacted_is_returned_only_if_all_members_agree_with_the_oldest_position() {
        let gone = |oldest| {
            let oldest = Seq::new(oldest);
            WatchEnd::Compacted { oldest }.to_client_error(ShardId::new(1), oldest)
        };
        let all = [(1, gone(30)), (2, gone(20))].map(|(n, r)| (NodeId::new(n), r));
        let mut refused = BTreeMap::from(all);
        let result = final_refusal(refused.clone()).and_then(|r| r.position);
        assert_eq!(result.map(|at| at.seq), Some(Seq::new(20)));
        refused.insert(
            NodeId::new(3),
            WatchEnd::Behind.to_client_error(ShardId::new(1), Seq::ZERO),
        );
        let result = final_refusal(refused).map(|r| r.reason);
        assert_eq!(result, Some(Reason::NotReady));
    }
}
