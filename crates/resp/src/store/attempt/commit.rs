//! The write that ends an attempt: a conditional batch, or a native increment.

use std::mem::take;

use bytes::Bytes;
use catena_client::{Batch, BatchOutcome, Cause, Error, Seq};
use catena_proto::batch::{Change, ChangeOp, Condition};
use futures::future::join;

use super::Transaction;
use crate::limits::{GROUP_BYTES_MAX, GROUP_OPS_MAX};
use crate::reply::Reply;
use crate::store::failure::Failure;
use crate::store::now_us;
use crate::store::shards::Shards;
use crate::transaction::{Forecast, Run, Unit};

/// Conflicts after which a group keeps its ticket until its batch has committed.
const CONFLICTS_BEFORE_HOLDING: u32 = 2;

impl Transaction<'_> {
    /// Commits a run whose rows are in `shards`. Returns `None` after a conflict.
    pub(super) async fn commit(
        &mut self,
        run: Run,
        shards: &Shards,
    ) -> Result<Option<Vec<Reply>>, Failure> {
        match self.counter(&run) {
            Some((row, amounts)) => self.increment(row, &amounts).await,
            None => self.send_batch(run, shards).await,
        }
    }

    async fn send_batch(
        &mut self,
        run: Run,
        shards: &Shards,
    ) -> Result<Option<Vec<Reply>>, Failure> {
        let Run {
            replies,
            mut commit,
            ..
        } = run;
        // A batch that fails returns the current rows. Its retry thus has a head start on the
        // writer that won, which must read them.
        let mut reads: Vec<Bytes> = Vec::new();
        if self.is_contended
            && commit.ops() + commit.conditions.len() <= GROUP_OPS_MAX
            && commit.bytes() + self.loader.rows.bytes() <= GROUP_BYTES_MAX
        {
            reads.extend(
                commit
                    .conditions
                    .iter()
                    .map(|condition| condition.key.clone()),
            );
        }
        let batch = reads.iter().cloned().fold(Batch::new(), Batch::read);
        let sent_ms = now_us() / 1000;
        if let Some(ticket) = &mut self.ticket
            && !commit.changes.is_empty()
        {
            ticket.forecast = Forecast::of(&commit, &self.loader.rows, &ticket.row);
        }
        // A group that keeps losing keeps its ticket, so that its retries need no separate read.
        // So does one that spans shards, because the next batch would overtake its prepares.
        let ticket = self
            .ticket
            .take_if(|_| self.conflicts < CONFLICTS_BEFORE_HOLDING && shards.len() <= 1);
        let conditioned = Vec::from_iter(commit.conditions.iter().map(|it| it.key.clone()));
        let ends = [commit.keys().min().cloned(), commit.keys().max().cloned()];
        let batch = fill(
            batch,
            take(&mut commit.conditions),
            take(&mut commit.changes),
        );
        // The SDK's task writes the batch first, so that it reaches the head before the next one.
        let returned = async {
            if let Some(ticket) = ticket {
                tokio::task::yield_now().await;
                drop(ticket);
            }
        };
        let (response, ()) = join(self.client.batch(batch), returned).await;
        let response = response?;
        let BatchOutcome::Written(written) = response.done else {
            if let BatchOutcome::Mismatch { condition, .. } = response.done {
                self.conflicting_row = conditioned.get(condition).cloned();
                self.lost_rows = conditioned;
            }
            if let Some(ticket) = &mut self.ticket {
                ticket.forecast = Forecast::default();
            }
            self.loader.clear();
            self.loader
                .insert_from_head(&reads, response.rows.unwrap_or_default(), sent_ms)?;
            return Ok(None);
        };
        if written.version == Seq::ZERO {
            // The batch spanned shards. Only a read reveals the versions of its rows.
            if shards.len() <= 1 {
                self.learn_routes(ends);
            }
            return Ok(Some(replies));
        }
        self.next.assumed = commit.assumed_rows(written.version);
        let store = &self.executor.store;
        for (row, deadline) in commit.deadlines {
            store.0.deadlines.insert(&row, written.version, deadline);
        }
        if let Some(at) = shards.get(&written.shard) {
            store.note_committed(*at, written.version);
        }
        Ok(Some(replies))
    }

    /// Makes the client learn of a split by reading rows, so that later groups avoid spanning it.
    fn learn_routes(&self, rows: [Option<Bytes>; 2]) {
        for row in rows.into_iter().flatten() {
            let client = self.client.clone();
            tokio::spawn(async move { drop(client.get(row).await) });
        }
    }

    /// Returns the row and the amounts if a contended group only counts one live key up, or down.
    fn counter(&self, run: &Run) -> Option<(Bytes, Vec<i64>)> {
        let is_contended = (self.is_contended || self.is_counting) && self.ticket.is_none();
        let ([condition], true) = (&run.commit.conditions[..], is_contended) else {
            return None;
        };
        let amount = |(unit, reply): (&Unit, &Reply)| match (unit, reply) {
            (Unit::Call(call), Reply::Integer(_)) => call.increment(),
            _ => None,
        };
        let amounts: Vec<i64> = self
            .units
            .iter()
            .zip(&run.replies)
            .map(amount)
            .collect::<Option<_>>()?;
        let is_monotonic = amounts.iter().all(|by| *by >= 0) || amounts.iter().all(|by| *by <= 0);
        let fits = amounts
            .iter()
            .try_fold(0_i64, |sum, by| sum.checked_add(*by))
            .is_some();
        (is_monotonic && fits && !self.loader.rows.has_expired(&condition.key))
            .then(|| (condition.key.clone(), amounts))
    }

    /// Lets the head add the sum, which cannot conflict, and derives each reply from the result.
    async fn increment(
        &mut self,
        row: Bytes,
        amounts: &[i64],
    ) -> Result<Option<Vec<Reply>>, Failure> {
        let sum: i64 = amounts.iter().sum();
        let mut value = match self.client.increment(row, sum).await {
            Ok(counter) => counter.value - sum,
            Err(Error::Failed(Cause::NotANumber | Cause::Overflow)) => {
                self.loader.clear();
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        self.next.is_counting = true;
        let reply = |by: &i64| {
            value += by;
            Reply::Integer(value)
        };
        Ok(Some(amounts.iter().map(reply).collect()))
    }
}

fn fill(mut batch: Batch, conditions: Vec<Condition>, changes: Vec<Change>) -> Batch {
    for Condition { key, expect } in conditions {
        batch = batch.expect(key, expect);
    }
    changes
        .into_iter()
        .fold(batch, |batch, Change { key, op }| match op {
            ChangeOp::Put { value, ttl: None } => batch.put(key, value),
            ChangeOp::Put {
                value,
                ttl: Some(ttl),
            } => batch.put_with_ttl(key, value, ttl),
            ChangeOp::Delete => batch.delete(key),
            ChangeOp::Incr { by } => batch.increment(key, by),
            ChangeOp::Append { suffix } => batch.append(key, suffix),
            ChangeOp::SetTtl { ttl } => batch.set_ttl(key, ttl),
        })
}
