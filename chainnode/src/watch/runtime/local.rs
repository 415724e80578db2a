//! A watch that this node serves itself, from the log of the watch's shard and from those of the
//! shards that had its keys before.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use catena_proto::call::StaleBound;
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Seq, ShardId};
use catena_proto::record::Group;
use catena_proto::watch::{KeyChange, WatchBatch, WatchCall, WatchChange, WatchPosition};
use catena_proto::{limits, wire};
use catena_shares::Party;
use prost::Message;
use tokio::sync::{Mutex, watch};

use super::logs::{WatchedLog, WatchedLogs};
use super::{ShardWatch, Subscriber, body};
use crate::replica::{Replica, Watch, WatchEnd, WatchGap, WatchStep};
use crate::runtime::base::clock;
use crate::runtime::base::limits::TIMEOUT_DEFAULT;
use crate::runtime::server::admit::Admitted;
use crate::runtime::server::response_size::add_previous;
use crate::runtime::server::unary::kv::KvService;
use crate::runtime::state::topology::Shard;
use crate::watch::{LogCandidate, LogSearch};

/// Interval between checks while waiting for committed records to be applied.
const APPLY_POLL: Duration = Duration::from_millis(5);
/// The most that a step pays for the records that it filters, because it does not copy their values.
const FILTERED_BYTES_MAX: usize = 48 << 10;

impl KvService {
    /// Follows a part on this node. `holder` is the replica of its shard, or of the shard that has
    /// the first key of that one now.
    pub(super) async fn watch_local(
        &self,
        call: &Admitted<WatchCall>,
        holder: &Arc<Shard>,
        part: &mut ShardWatch,
    ) -> Refusal {
        let (topology, watches) = (&self.ctx.topology, &self.ctx.watches);
        let (named, subscriber) = (part.named().unwrap_or(holder.id), &mut part.subscriber);
        let (range, party) = (subscriber.range.clone(), subscriber.outlet.party);
        let registration = call.previous_wanted.then(|| watches.register(&range));
        let first_key = topology.first_key(named).unwrap_or_default();
        let (mut logs, mut log) = (WatchedLogs::new(self, holder), WatchedLog::of(holder));
        // Up to a promotion, the log has a standby's cuts, and not the changes of its primary.
        let oldest = topology.mode.promoted_seq();
        if let at @ Some(_) = subscriber.at.filter(|at| at.seq < oldest) {
            let end = WatchEnd::Compacted { oldest };
            match self.skip_gap(party, holder, &range, at, &end).await {
                Ok(None) => return self.end_refusal(named, holder, at, &end),
                Ok(after_gap) => subscriber.at = after_gap,
                Err(refusal) => return refusal,
            }
        }
        if let Some(at) = subscriber.at {
            match logs.open(named, at.seq).await {
                Ok(own) => log = own.filter(|own| at.seq < own.last()).unwrap_or(log),
                Err(end) => return self.end_refusal(named, holder, subscriber.at, &end),
            }
        }
        let (mut lead, mut trail) = (LogCandidate::to(log.id), LogSearch::new(holder.id));
        let mut watch = Watch::new(named, range.clone(), subscriber.at);
        let mut came_from = named;
        loop {
            let end = match self.read_log(call, &log, &mut watch, subscriber).await {
                Ok(end) => end,
                Err(refusal) => return refusal,
            };
            // A bare seq stays bare, since the next log has other recoveries.
            let is_reached = |position: &WatchPosition| {
                watch.position().is_some_and(|at| at.seq == position.seq)
            };
            let mut at = subscriber.at.filter(is_reached).or(watch.position());
            match &end {
                WatchEnd::Damaged { .. } => {
                    tracing::error!(shard = log.id.get(), why = %end, "a watch hit a corrupt log record; another member may have it intact");
                }
                // The client follows a split of its own shard, and knows nothing of other ones.
                WatchEnd::Split { child, .. }
                    if child.shard != named && child.range.start >= first_key =>
                {
                    registration
                        .into_iter()
                        .for_each(|registered| watches.linger(party, registered));
                    return self.end_refusal(named, &log.shard, at, &end);
                }
                WatchEnd::Split { at: seq, child } => {
                    let (seq, recovered) = (*seq, Some(child.recovered));
                    at = at.map(|at| WatchPosition {
                        seq,
                        recovered,
                        ..at
                    });
                }
                _ => {}
            }
            match self
                .skip_gap(party, holder, &range, subscriber.at, &end)
                .await
            {
                Ok(None) => {}
                Ok(after_gap) => {
                    (subscriber.at, log, lead) = (
                        after_gap,
                        WatchedLog::of(holder),
                        LogCandidate::to(holder.id),
                    );
                    watch = watch.moved(holder.id, after_gap, false);
                    continue;
                }
                Err(refusal) => return refusal,
            }
            let seq = at.map_or(Seq::ZERO, |at| at.seq);
            // The client searches the parent of its own shard by itself, wherever that is now.
            let parent = topology.parent(log.id);
            let parent = parent.filter(|parent| log.id != named || !self.is_running(*parent));
            let moving = async {
                if at.is_none() || !logs.extend(&mut log, seq, &end).await? {
                    let from = log.id;
                    (lead, log) = logs.next(&mut trail, (lead, parent), (seq, end)).await?;
                    came_from = if log.id == from { named } else { from };
                }
                Ok(())
            };
            if let Err(end) = Box::pin(moving).await {
                return self.end_refusal(named, holder, subscriber.at, &end);
            }
            watch = watch.moved(came_from, at, lead.may_search);
        }
    }

    /// Returns true if `shard` has a chain of its own.
    fn is_running(&self, shard: ShardId) -> bool {
        let chain = self.ctx.topology.chain(shard);
        chain.is_some_and(|chain| chain.shard == shard)
    }

    /// Sends the changes that one log has for `watch`, and returns why that ends.
    async fn read_log(
        &self,
        call: &Admitted<WatchCall>,
        log: &WatchedLog,
        watch: &mut Watch,
        subscriber: &mut Subscriber,
    ) -> Result<WatchEnd, Refusal> {
        let (watches, shard) = (&self.ctx.watches, &log.shard);
        let mut moved = shard.moved.subscribe();
        let (bulk, party) = (&self.ctx.bulk, subscriber.outlet.party);
        let (mut was_paused, mut is_released) = (false, false);
        loop {
            // Mark before polling, so that no change in between is missed.
            moved.mark_unchanged();
            let (step, is_paused) = log.poll(watch);
            let is_merging = is_paused || matches!(step, WatchStep::Merge { .. });
            if call.previous_wanted && is_merging && !was_paused {
                // The stream that continues after a merge also has the neighbor's keys.
                watches.linger(party, watches.register(&KeyRange::all()));
            }
            was_paused = is_paused;
            let made = match step {
                // The watch polls again after its wait, so it holds no records meanwhile, and takes
                // the newer ones in the same step.
                WatchStep::Records(groups) if !std::mem::replace(&mut is_released, true) => {
                    let bytes: usize = groups.iter().map(Group::weight).sum();
                    drop(groups);
                    bulk.before_step(party, bytes.min(FILTERED_BYTES_MAX)).await;
                    continue;
                }
                WatchStep::Records(groups) => watch.consume(&groups, clock::now()),
                WatchStep::Stored { after, commit } => {
                    let read = self.read_stored(party, log, after).await?;
                    read.and_then(|groups| watch.consume_stored(&groups, commit, clock::now()))
                }
                WatchStep::Mark(mark) => Ok(vec![mark]),
                WatchStep::Merge { mark, start } => {
                    let (shard_id, start_key) = (log.id.get(), start);
                    let merge = Some(wire::WatchMerge {
                        shard_id,
                        start_key,
                    });
                    subscriber
                        .send(wire::WatchResponse {
                            merge,
                            ..mark.into()
                        })
                        .await?;
                    continue;
                }
                WatchStep::Wait(until) => {
                    let changed = changed_in_line(&shard.watch_line, &mut moved);
                    // The replica is polled again in either case.
                    drop(tokio::time::timeout(clock::until(until), changed).await);
                    continue;
                }
                WatchStep::Rest(until) => {
                    tokio::time::sleep(clock::until(until)).await;
                    continue;
                }
                WatchStep::End(end) => Err(end),
            };
            is_released = false;
            let batches = match made {
                Ok(batches) => batches,
                Err(end) => return Ok(end),
            };
            for batch in batches {
                check_client_support(call, &batch)?;
                let batches = if call.previous_wanted {
                    self.with_previous(shard, batch).await
                } else {
                    vec![batch]
                };
                for batch in batches {
                    let mut message = batch.into();
                    body::charge(&self.ctx.responses, party, &mut message).await?;
                    bulk.before_response(party, message.encoded_len()).await;
                    subscriber.send(message).await?;
                }
            }
            // Yield, so that filtering a long log does not starve other tasks.
            tokio::task::yield_now().await;
        }
    }

    /// Converts the end of a watch of the shard `named` to a refusal with the route that helps the
    /// client. The watch was at `at` in the log of `shard`.
    fn end_refusal(
        &self,
        named: ShardId,
        shard: &Shard,
        at: Option<WatchPosition>,
        end: &WatchEnd,
    ) -> Refusal {
        let topology = &self.ctx.topology;
        let refusal = end.to_client_error(named, shard.replica.read().commit());
        let route = match end {
            WatchEnd::Split { child, .. } => Some((**child).clone()),
            WatchEnd::Misrouted => topology
                .last_child(shard.id)
                .or_else(|| topology.chain(named)),
            // A bare seq may be from before the shard was split off, and so in its parent's log.
            WatchEnd::Compacted { .. } if at.is_some_and(|at| at.recovered.is_none()) => {
                let parent = topology
                    .parent(named)
                    .filter(|parent| self.is_running(*parent));
                parent.and_then(|parent| topology.chain(parent))
            }
            _ if refusal.reason == Reason::NotReady => topology.chain(named),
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
        let is_applied =
            |replica: &Replica| replica.applied() >= newest || !replica.ownership().applies_log();
        while !is_applied(&shard.replica.read())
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

/// Refuses a batch with an append unless the client supports those. A custom client that does not
/// know them would miss the change.
fn check_client_support(call: &WatchCall, batch: &WatchBatch) -> Result<(), Refusal> {
    let is_append = |change: &&WatchChange| matches!(change.now, KeyChange::Longer { .. });
    let append = batch.changes.iter().find(is_append);
    match append.filter(|_| !call.appends_known) {
        None => Ok(()),
        Some(WatchChange { seq, .. }) => {
            let why = format!(
                "the change at seq {seq} is an append, which this client does not support: \
                 handle APPEND and set `appends_known`"
            );
            Err(Refusal::new(Reason::Invalid, why))
        }
    }
}

/// The wait of a shard's watches for its next commit.
///
/// If a commit woke a thousand tasks at once, its own response would wait behind them. So only the
/// first watch in a line waits for the commit, and each wakes the next when it leaves.
///
/// Waits until `moved` has a value that it has not seen. All its waiters must use the same `line`.
pub(super) async fn changed_in_line<T>(line: &Mutex<()>, moved: &mut watch::Receiver<T>) {
    // Checked after joining the line, because a watch ahead may have seen a newer value already.
    let has_missed = poll_fn(|_| match moved.has_changed() {
        Ok(false) => Poll::Pending,
        _ => Poll::Ready(()),
    });
    let _first = tokio::select! {
        biased;
        first = line.lock() => first,
        () = has_missed => return,
    };
    // The caller polls its replica in either case.
    let _ = moved.changed().await;
}

impl KvService {
    /// Returns the position at which a watch at `at` continues in spite of `end`, if its key has
    /// provably not changed in between.
    pub(super) async fn skip_gap(
        &self,
        party: Party,
        shard: &Arc<Shard>,
        range: &KeyRange,
        at: Option<WatchPosition>,
        end: &WatchEnd,
    ) -> Result<Option<WatchPosition>, Refusal> {
        let at = at.filter(|_| {
            matches!(
                end,
                WatchEnd::Compacted { .. } | WatchEnd::BeforeMerge { .. }
            )
        });
        let Some(gap) = at.and_then(|at| WatchGap::of(&shard.replica.read(), range, at)) else {
            return Ok(None);
        };
        let (bound, deadline) = (StaleBound::default(), clock::now().plus(TIMEOUT_DEFAULT));
        let reads = &self.ctx.reads;
        let read = reads.wait_and_get_stale(party, shard, &gap.key, bound, deadline);
        match Box::pin(read).await {
            Ok((row, _)) => Ok(gap.skip(row.map(|row| row.version))),
            // A watch has no deadline, and another member may be faster.
            Err(late) if late.reason == Reason::Deadline => {
                Err(Refusal::new(Reason::NotReady, late.message))
            }
            Err(refusal) => Err(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::call::Header;
    use catena_proto::watch::WatchFrom;
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};

    use super::super::can_fail_over;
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
        assert!(refusal.message.contains("appends_known"), "{refusal}");
        call.appends_known = true;
        assert_eq!(check_client_support(&call, &append), Ok(()));
    }

    #[tokio::test]
    async fn every_watch_wakes_and_one_that_has_missed_a_commit_does_not_wait() {
        let (line, (commits, mut behind)) = (Mutex::default(), watch::channel(0));
        commits.send_replace(1);
        let wait = |_| async { changed_in_line(&line, &mut commits.subscribe()).await };
        let mut waiting: FuturesUnordered<_> = (0..10).map(wait).collect();
        assert!(futures::poll!(waiting.next()).is_pending());
        assert!(changed_in_line(&line, &mut behind).now_or_never().is_some());
        commits.send_replace(2);
        assert_eq!(waiting.count().await, 10);
    }
}
