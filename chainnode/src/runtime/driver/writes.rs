//! Passes clients' writes through the window and the batcher to their replicas.

use std::sync::Arc;

use catena_proto::ids::ShardId;
use catena_proto::limits::BATCH_OPS_MAX;
use catena_proto::op::Outcome;
use catena_proto::time::Mono;
use catena_proto::transaction::batch_of;

use super::Driver;
use super::batcher::by_shard;
use crate::replica::{Backlog, Reply, Submission};
use crate::runtime::base::clock;
use crate::runtime::read::preread::preread_from_memory;
use crate::runtime::state::topology::Shard;
use crate::runtime::state::work::{WriteMode, Writes};

impl Driver {
    pub(super) fn on_writes(&mut self, now: Mono, writes: Writes) {
        if self.drain.mode != WriteMode::Accept {
            return self.hold(writes.requests);
        }
        let count = writes.requests.len();
        let admitted = self.window.admit(now, writes);
        if admitted.len() < count {
            self.ctx
                .metrics
                .record_delayed((count - admitted.len()) as u64);
        }
        self.batcher.add(admitted, now);
    }

    /// Holds writes back during a graceful shutdown, behind those that still wait for the window.
    pub(super) fn hold(&mut self, requests: Vec<(ShardId, Submission)>) {
        for (shard, requests) in by_shard(vec![self.window.take_waiting(), requests]) {
            let bytes_max = self.ctx.admission.writes_bytes();
            let replies = &mut self.round.replies;
            self.drain.hold(shard, requests, bytes_max, replies);
        }
    }

    /// Passes the batched writes to their replicas if the batch is due.
    pub(super) fn release_batch(&mut self) {
        let now = clock::now();
        self.resume_quota_waits(now);
        self.advance_window(now);
        let shards = &self.shards;
        let uncommitted = |shard| {
            shards.get(&shard).map_or(0, |handle: &Arc<Shard>| {
                let replica = handle.replica.read();
                replica.last().get().saturating_sub(replica.commit().get())
            })
        };
        let batch = self.batcher.take_ready(now, uncommitted);
        if batch.is_empty() {
            return;
        }
        let mut backlogs = Vec::with_capacity(batch.len());
        for (shard, requests) in batch {
            let (entries, replies) = (self.round.log.len(), self.round.replies.len());
            self.step_writes(now, shard, requests);
            let added = self.round.log.len() - entries;
            if added == 0 {
                continue;
            }
            backlogs.extend(self.backlog(shard).map(|backlog| (shard, backlog)));
            let is_grant = |reply: &Reply| matches!(reply.result, Ok(Outcome::Granted(_)));
            if self.round.replies[replies..].iter().any(is_grant) {
                self.succession.on_handover(now, added);
            }
        }
        self.window.on_batch(now, backlogs);
    }

    /// Reads the rows again that a wait has outdated. Otherwise the head would send the write back,
    /// and later writes of its key would overtake it.
    pub(super) fn refresh_preread(&self, shard: ShardId, write: &mut Submission) {
        let command = &write.request.command;
        if batch_of(command).is_none_or(|batch| batch.count() <= BATCH_OPS_MAX)
            && let Ok(prior) = preread_from_memory(&self.ctx.reads, shard, command, true)
        {
            write.request.prior = prior;
        }
    }

    fn backlog(&self, shard: ShardId) -> Option<Backlog> {
        self.shards.get(&shard)?.replica.read().backlog()
    }

    /// Moves the writes for which the window has room to the batcher.
    fn advance_window(&mut self, now: Mono) {
        let backlog = |shard| self.shards.get(&shard)?.replica.read().backlog();
        self.window
            .observe(now, || self.ctx.traffic.is_contended(), backlog);
        let mut released = self.window.release(now, &mut self.round.replies);
        for (shard, write) in &mut released {
            self.refresh_preread(*shard, write);
        }
        self.batcher.add(released, now);
        if self.window.next_cost().is_some() {
            // The writes that the batcher expects are waiting for this batch to commit.
            self.batcher.hurry();
        }
    }
}
