//! Batched reads of a pipe: all gets of one shard share one view of its replica and one lease
//! check.
//!
//! A read is first tried from memory, on the connection's task. If it needs the disk, the same code
//! repeats it from the start in the read pool (`misses`).

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use catena_proto::call::{CallId, CallResponse, Freshness, StaleBound};
use catena_proto::conversion::frames::Route;
use catena_proto::errors::Refusal;
use catena_proto::ids::Seq;
use catena_proto::limits::PIPE_FRAME_BYTES_MAX;
use catena_proto::op::Row;
use catena_shares::REQUEST_COST;
use catena_shares::load::Stage;
use futures::{FutureExt, StreamExt};

use super::tally::Ticket;
use super::traces::UNTRACED;
use super::{Connection, Frame, Get, ResponseQueue, WaitingGet, use_unary, value_bytes};
use crate::replica::{KeyState, ReadView, Replica};
use crate::runtime::base::clock;
use crate::runtime::base::limits::{PIPE_IN_FLIGHT_MAX, TIMEOUT_DEFAULT};
use crate::runtime::base::metrics::Op;
use crate::runtime::read::ReadPath;
use crate::runtime::read::point::{Lookup, Source, at_least, holds, is_bounded, state_after};
use crate::runtime::server::bulk::SMALL_BYTES_MAX;
use crate::runtime::state::topology::Shard;

/// The most reads that share one view of their replica.
pub(super) const READS_AT_ONCE: usize = 256;

/// A read that waits until `seq` is committed, and no prepare up to it locks its key.
pub(super) struct CommitWait {
    get: WaitingGet,
    shard: Arc<Shard>,
    view: ReadView,
    seq: Seq,
}

/// One pass over a list of reads, which sorts them by outcome.
pub(super) struct Reader<'a> {
    pub(super) path: &'a ReadPath,
    pub(super) source: Source,
    pub(super) responses: &'a mut ResponseQueue,
    /// Size of the values in `responses`, in bytes, at which the pass ends.
    pub(super) response_bytes_max: usize,
    pub(super) waits: Vec<CommitWait>,
    /// Reads that need the disk.
    pub(super) misses: Vec<Get>,
}

impl Connection {
    /// Returns true if the client is an SDK. Custom clients, and those of forwarded unary
    /// calls, expect no position in the response to a linearizable read.
    pub(super) const fn wants_commit_point(&self) -> bool {
        self.aliases.is_none() && !self.is_forwarded
    }

    /// Returns the next frame of responses. If they are large on average, it waits like other bulk
    /// work.
    pub(super) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Frame> {
        let (party, bytes) = (self.sender.party(), self.responses.bytes);
        if self.release.is_none() && bytes > SMALL_BYTES_MAX * self.responses.queue.len() {
            let frame_bytes = bytes.min(PIPE_FRAME_BYTES_MAX);
            self.ctx.traffic.record(party, frame_bytes);
            self.release = self.ctx.bulk.enqueue(party, frame_bytes);
        }
        if let Some(release) = &mut self.release
            && release.poll_unpin(context).is_pending()
        {
            self.charge = self.ctx.responses.charge(party, bytes);
            self.on_responses_held();
            return Poll::Pending;
        }
        self.release = None;
        Poll::Ready(self.pack())
    }

    /// Records that the queued responses have to wait for a later frame.
    pub(super) fn on_responses_held(&mut self) {
        let newest_first = self.responses.queue.iter().rev().map(|(call, _)| *call);
        self.traces.enter(Stage::Reply, newest_first);
    }

    /// Resumes the postponed reads that are still valid.
    pub(super) fn resume_reads(&mut self) {
        if self.reads.is_empty() {
            return;
        }
        let reads = std::mem::take(&mut self.reads);
        let reads = self.readmit(reads);
        self.get_all(reads);
    }

    /// Returns the waiting reads that may go on. Refuses those whose deadline has passed or whose
    /// grant has been revoked.
    pub(super) fn readmit(&mut self, mut gets: Vec<WaitingGet>) -> Vec<Get> {
        let now = clock::now();
        for get in gets.extract_if(.., |get| get.deadline <= now) {
            self.refuse(get.call, self.expired(now.since(get.call.since)));
        }
        let recheck = self.sender.recheck_if_enforced(&self.ctx.security);
        let readmit = |get: WaitingGet| {
            let call = get.call;
            let refuse = |why| self.responses.push(call, CallResponse::Refused(why));
            let checked = get.try_map_key(|key| recheck.readmit(key));
            checked.map_err(refuse).ok()
        };
        // Both kinds of get have one layout, so this reuses the vector.
        gets.into_iter().filter_map(readmit).collect()
    }

    /// Requeues the reads that have finished waiting for a commit, or refuses them if the wait
    /// failed.
    pub(super) fn poll_commit_waits(&mut self, context: &mut Context<'_>) {
        while !self.commit_waits.is_empty()
            && let Poll::Ready(Some((get, waited))) = self.commit_waits.poll_next_unpin(context)
        {
            match waited {
                Ok(()) => self.reads.push(get),
                Err(refusal) => self.refuse(get.call, refusal),
            }
        }
    }

    /// Serves the reads of a frame, with one lock and lease check per shard before and after. Reads
    /// are postponed once the response queue is full.
    pub(super) fn get_all(&mut self, mut gets: Vec<Get>) {
        if self.predictor.is_active() {
            let is_large = |get: &mut Get| {
                self.predictor
                    .expects_oversized(&self.ctx.large_keys, &get.key)
            };
            for get in gets.extract_if(.., is_large) {
                self.responses.push(get.call, use_unary());
            }
        }
        gets.sort_by_key(|get| (get.stale.is_some(), get.shard));
        let (done, waits, misses) = self.read_from_memory(&gets);
        self.reads.extend(gets.drain(done..).map(Get::wait));
        self.traces
            .enter(Stage::Disk, misses.iter().map(|get| get.call));
        self.misses.add_gets(misses);
        self.wait_for_commits(waits);
    }

    /// Queues the responses that need no wait. Returns the number of reads processed, and those
    /// among them that wait for a commit or need the disk.
    pub(super) fn read_from_memory(&mut self, gets: &[Get]) -> (usize, Vec<CommitWait>, Vec<Get>) {
        if gets.len() > 1 {
            let keys = gets.iter().take(READS_AT_ONCE).map(|get| &get.key[..]);
            self.ctx.reads.prefetch(&keys.collect::<Vec<_>>());
        }
        let mut reader = Reader {
            path: &self.ctx.reads,
            source: Source::Memory,
            responses: &mut self.responses,
            response_bytes_max: self.ctx.responses.pipe_bytes_max(),
            waits: Vec::new(),
            misses: Vec::new(),
        };
        (reader.read(gets), reader.waits, reader.misses)
    }

    pub(super) fn wait_for_commits(&mut self, waits: Vec<CommitWait>) {
        for wait in waits {
            let CommitWait {
                mut get,
                shard,
                view,
                seq,
            } = wait;
            if self.commit_waits.len() >= PIPE_IN_FLIGHT_MAX {
                let refusal = self.overloaded("reads wait for a commit");
                self.refuse(get.call, refusal);
                continue;
            }
            self.traces.enter(Stage::Commit, [get.call].into_iter());
            let path = Arc::clone(&self.ctx.reads);
            let wait = async move {
                if get.stale.is_some_and(|bound| !is_bounded(bound)) {
                    let is_locked = |replica: &Replica, seq| replica.is_locked(&get.key, seq);
                    path.wait_briefly(&shard, view, get.deadline, is_locked)
                        .await;
                    get.waited_for = Some(Seq::ZERO);
                    return (get, Ok(()));
                }
                let committed = path
                    .wait_for_key(&shard, view, &get.key, seq, get.deadline)
                    .await;
                // A stale read waits once: a replica that still lacks the record refuses it.
                let is_over = matches!(committed, Ok(true)) || get.stale.is_some();
                get.waited_for = is_over.then_some(seq);
                (get, committed.map(drop))
            };
            self.commit_waits.push(wait.boxed());
        }
    }
}

impl Reader<'_> {
    /// Processes `gets` until the response queue is full. Returns the number processed.
    pub(super) fn read(&mut self, gets: &[Get]) -> usize {
        let mut rest = gets;
        while let Some(first) = rest.first().filter(|_| self.has_room()) {
            if let Some(bound) = first.stale {
                self.stale(first, bound);
                rest = &rest[1..];
                continue;
            }
            let same = |get: &&Get| get.shard == first.shard && get.stale.is_none();
            let count = rest.iter().take(READS_AT_ONCE).take_while(same).count();
            let done = self.get_shard(&rest[..count]);
            rest = &rest[done..];
        }
        gets.len() - rest.len()
    }

    /// Returns true if another value may be read. One that no frame can carry is a step of bulk work
    /// by itself.
    fn has_room(&self) -> bool {
        let (bytes, most) = (self.responses.bytes, PIPE_FRAME_BYTES_MAX / 2);
        let fits = |(_, last): &(_, CallResponse)| value_bytes(last) <= most;
        bytes < self.response_bytes_max
            && (bytes <= most || self.responses.queue.back().is_none_or(fits))
    }

    fn refuse(&mut self, get: &Get, refusal: Refusal) {
        self.responses
            .push(get.call, CallResponse::Refused(refusal));
    }

    fn wait(&mut self, get: &Get, shard: &Arc<Shard>, view: ReadView, seq: Seq) {
        let (get, shard) = (get.clone().wait(), Arc::clone(shard));
        self.waits.push(CommitWait {
            get,
            shard,
            view,
            seq,
        });
    }

    fn stale(&mut self, get: &Get, bound: StaleBound) {
        let Some(shard) = self.path.topology.shard(get.shard) else {
            return self.refuse(get, self.path.refusals.wrong_chain(get.shard));
        };
        let is_locked = |replica: &Replica, seq| replica.is_locked(&get.key, seq);
        if get.waited_for.is_none()
            && let Some((view, seq)) = self.path.stale_wait(&shard, bound, is_locked)
        {
            return self.wait(get, &shard, view, seq);
        }
        let seen = get.waited_for.unwrap_or(bound.seen);
        let here = StaleBound { seen, ..bound };
        match self.path.get_stale(&shard, &get.key, here, self.source) {
            Ok(Some((row, freshness))) => {
                let freshness = at_least(freshness, bound.seen);
                self.responses.push(get.call, read_response(row, freshness))
            }
            Ok(None) => self.misses.push(get.clone()),
            Err(refusal) => self.refuse(get, refusal),
        }
    }

    /// Processes linearizable reads of one shard. Returns the number processed.
    fn get_shard(&mut self, batch: &[Get]) -> usize {
        let id = batch[0].shard;
        let Some(shard) = self.path.topology.shard(id) else {
            for get in batch {
                self.refuse(get, self.path.refusals.wrong_chain(id));
            }
            return batch.len();
        };
        shard.mark_read();
        let (view, states) = {
            let replica = shard.replica.read();
            let here = |get: &Get| holds(&replica, &get.key);
            let states: Vec<_> = batch
                .iter()
                .map(|get| here(get).then(|| state_after(&replica, &get.key, get.waited_for)))
                .collect();
            (replica.read_view(), states)
        };
        if let Err(refusal) = self.path.admit(&shard, &view) {
            for (get, state) in batch.iter().zip(states) {
                let moved = || self.path.refusals.wrong_shard(id, &get.key);
                self.refuse(get, state.map_or_else(moved, |_| refusal.clone()));
            }
            return batch.len();
        }
        let first = self.responses.queue.len();
        let (mut done, mut arena) = (0, ValueArena::default());
        for (get, state) in batch.iter().zip(states) {
            if !self.has_room() {
                break;
            }
            done += 1;
            let Some(state) = state else {
                self.refuse(get, self.path.refusals.wrong_shard(id, &get.key));
                continue;
            };
            let lookup = match (state, self.source) {
                (KeyState::InEngine, Source::Memory) => {
                    let copy = |value: &[u8]| arena.copy(value, batch.len() + 1 - done);
                    Ok(self.path.lookup_cached(&get.key, &view, copy))
                }
                (state, source) => self.path.lookup(&get.key, state, &view, source),
            };
            match lookup {
                Ok(Lookup::Found(row)) => {
                    self.responses.push(get.call, read_response(row, CURRENT))
                }
                Ok(Lookup::Wait(seq)) => self.wait(get, &shard, view, seq),
                Ok(Lookup::Miss) => self.misses.push(get.clone()),
                Err(refusal) => self.refuse(get, refusal),
            }
        }
        let responded = self.responses.queue.len() - first;
        self.path.metrics.reads.inc_by(responded as u64);
        let keys = batch.iter().take(responded).map(|get| &get.key[..]);
        shard.meter.on_reads(keys);
        let used = batch[..done].iter().map(|get| &get.key[..]);
        self.path.topology.recency.on_reads(used);
        let verified = self.path.verify(&shard, &view);
        let mut count = 0;
        for (_, response) in self.responses.queue.range_mut(first..) {
            if matches!(
                response,
                CallResponse::Row { .. } | CallResponse::Absent { .. }
            ) {
                count += 1;
                match (&verified, response) {
                    (Err(refusal), response) => {
                        self.responses.bytes -= value_bytes(response);
                        *response = CallResponse::Refused(refusal.clone());
                    }
                    // The engine may have applied a deletion since `view`, so only the commit point
                    // after the read is sure to include it.
                    (Ok(after), CallResponse::Absent { freshness })
                        if batch[0].wants_commit_point =>
                    {
                        freshness.applied = after.commit;
                    }
                    (Ok(_), _) => {}
                }
            }
        }
        if verified.is_ok() && count > 0 {
            let took = clock::now().since(batch[0].call.since);
            self.path.metrics.stats.record_reads(count, took);
            self.path.record_served(self.source, count);
        }
        done
    }
}

/// The freshness of a linearizable read.
const CURRENT: Freshness = Freshness {
    applied: Seq::ZERO,
    lag_ms: 0,
};

fn read_response(row: Option<Row>, freshness: Freshness) -> CallResponse {
    match row {
        Some(row) => CallResponse::Row { row, freshness },
        None => CallResponse::Absent { freshness },
    }
}

/// The longest value that shares an allocation, in bytes.
const SHARED_BYTES_MAX: usize = 256;
/// The largest allocation, in bytes. It bounds what a queued response keeps alive beyond its value.
const CHUNK_BYTES_MAX: usize = 4 << 10;
/// The fewest values for which a chunk pays: it takes two allocations.
const CHUNK_VALUES_MIN: usize = 4;

/// The unused part of the newest chunk that the small values of a batch of gets share. Their
/// responses leave together, so an allocation for each would be wasted.
#[derive(Default)]
pub(super) struct ValueArena(BytesMut);

impl ValueArena {
    /// Copies `value`. `remaining` is the most values that the batch still has, including this one.
    pub(super) fn copy(&mut self, value: &[u8], remaining: usize) -> Bytes {
        let fits = value.len() <= self.0.capacity();
        if value.len() > SHARED_BYTES_MAX || (!fits && remaining < CHUNK_VALUES_MIN) {
            return Bytes::copy_from_slice(value);
        }
        if !fits {
            self.0 = BytesMut::with_capacity((value.len() * remaining).min(CHUNK_BYTES_MAX));
        }
        self.0.extend_from_slice(value);
        self.0.split().freeze()
    }
}

/// Gets of a client in the node's process, which need no frame if memory has their rows.
///
/// They get the checks and metrics of a get in a frame. One that would wait leaves no trace here,
/// and the client sends it in a frame.
impl Connection {
    /// Calls `on_response` with the index and the response of each key that needs no wait.
    pub(super) fn serve_directly(
        &mut self,
        Route { shard, epoch }: Route,
        keys: &[&Bytes],
        on_response: &mut dyn FnMut(usize, CallResponse),
    ) {
        let is_serving = self.opened && self.is_receiving && !self.ctx.lifecycle.is_stopping();
        if !is_serving
            || !self.responses.queue.is_empty()
            || !self.has_room()
            || self.ctx.slowdown.delay().is_some()
            || self.ctx.topology.is_recovered_since(shard, epoch)
        {
            return;
        }
        let (since, mut gets) = (clock::now(), std::mem::take(&mut self.direct_gets));
        let cost = keys.len() * REQUEST_COST;
        self.ctx.traffic.record(self.sender.party(), cost);
        let sender = self.sender.clone();
        let rights = self.ctx.rights_of(&sender);
        for (index, key) in (0..).zip(keys) {
            let (id, op) = (CallId::new(index), Op::Get);
            let call = Ticket {
                id,
                op,
                shard,
                since,
                trace: UNTRACED,
            };
            match self.ctx.admit_in(&rights, Bytes::clone(key)) {
                Ok(key) => gets.push(Get {
                    shard,
                    call,
                    key,
                    stale: None,
                    waited_for: None,
                    wants_commit_point: self.wants_commit_point(),
                    deadline: since.plus(TIMEOUT_DEFAULT),
                }),
                Err(refusal) => self.responses.push(call, CallResponse::Refused(refusal)),
            }
        }
        self.read_from_memory(&gets);
        gets.clear();
        self.direct_gets = gets;
        let now = clock::now();
        self.responses.bytes = 0;
        for (call, response) in self.responses.queue.drain(..) {
            if let CallResponse::Refused(refusal) = &response {
                self.ctx.metrics.stats.record_refusal(refusal);
            }
            self.tally.begin(call.id, call.op, shard, call.since);
            self.tally.finish(call, &response, now);
            on_response(call.id.get() as usize, response);
        }
        self.tally.record(now);
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn copies_keep_their_bytes_in_chunks_of_bounded_size(
            values in vec(vec(any::<u8>(), 0..300), 0..100),
        ) {
            let (mut arena, mut copies) = (ValueArena::default(), Vec::new());
            for (index, value) in values.iter().enumerate() {
                copies.push(arena.copy(value, values.len() - index));
                prop_assert!(arena.0.capacity() < CHUNK_BYTES_MAX);
            }
            prop_assert_eq!(copies, values);
        }
    }
}
