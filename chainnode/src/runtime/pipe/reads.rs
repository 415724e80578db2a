//! The reads of a pipe's frames: one look at a replica answers all that are for its shard.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use catena_proto::call::{Answer, Freshness, StaleBound};
use catena_proto::errors::Refusal;
use catena_proto::ids::Seq;
use catena_proto::limits;
use catena_proto::op::Row;
use futures::{FutureExt, StreamExt};

use super::super::clock;
use super::super::limits::PIPE_UNDER_WAY_MAX;
use super::super::reads::Look;
use super::super::strangers::not_here;
use super::{Connection, Get, value_bytes};

/// Reads that share a look at their replica.
const READS_AT_ONCE: usize = 256;

impl Connection {
    /// Goes on with reads that were postponed; whose time is over by now is not looked at.
    pub(super) fn resume_reads(&mut self) {
        if self.reads.is_empty() {
            return;
        }
        let now = clock::now();
        let reads = std::mem::take(&mut self.reads);
        let (rest, gone): (Vec<Get>, Vec<Get>) =
            reads.into_iter().partition(|get| get.deadline > now);
        for get in gone {
            self.refuse(get.call, self.expired(now.since(get.since)));
        }
        self.get_all(rest);
    }

    /// Answers of reads that had to wait.
    pub(super) fn take_late(&mut self, context: &mut Context<'_>) {
        while self.answers_bytes < limits::PIPE_ANSWERS_BYTES_MAX
            && let Poll::Ready(Some((call, answer))) = self.late.poll_next_unpin(context)
        {
            self.answer(call, answer);
        }
    }

    fn stale(&mut self, get: &Get, bound: StaleBound) {
        let (id, key) = (get.call, get.key.clone());
        let Some(held) = self.shared.shard(get.shard) else {
            let refusal = not_here(&self.shared, get.shard);
            return self.refuse(id, refusal);
        };
        let answer = |read: Result<(Option<Row>, Freshness), Refusal>| match read {
            Ok((Some(row), freshness)) => Answer::Row { row, freshness },
            Ok((None, freshness)) => Answer::Absent { freshness },
            Err(refusal) => Answer::Refused(refusal),
        };
        if held.replica.read().commit() >= bound.seen {
            let read = self.shared.get_stale(&held, &key, bound);
            self.answer(id, answer(read));
        } else if self.late.len() >= PIPE_UNDER_WAY_MAX {
            let refusal = self.overloaded("reads wait for a commit");
            self.refuse(id, refusal);
        } else {
            let (shared, until) = (Arc::clone(&self.shared), get.deadline);
            let read = async move {
                let read = shared.get_stale_after(&held, &key, bound, until).await;
                (id, answer(read))
            };
            self.late.push(read.boxed());
        }
    }

    /// All reads of a frame: one lock and one check a shard, before and after. What finds no room any more is postponed.
    pub(super) fn get_all(&mut self, mut gets: Vec<Get>) {
        gets.sort_by_key(|get| (get.stale.is_some(), get.shard));
        if gets.len() > 1 {
            let keys = gets.iter().take(READS_AT_ONCE).map(|get| &get.key[..]);
            self.shared.engine.prefetch(&keys.collect::<Vec<_>>());
        }
        let mut rest = gets.as_slice();
        while let Some(first) = rest.first() {
            if !self.has_room() {
                self.reads = rest.to_vec();
                return;
            }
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
    }

    /// Reads of one shard; how many of them have been dealt with.
    fn get_shard(&mut self, batch: &[Get]) -> usize {
        let id = batch[0].shard;
        let Some(shard) = self.shared.shard(id) else {
            for get in batch {
                self.refuse(get.call, not_here(&self.shared, id));
            }
            return batch.len();
        };
        shard.note_read();
        let (view, states) = {
            let replica = shard.replica.read();
            let here = |key: &Bytes| replica.chain().is_some_and(|c| c.range.contains(key));
            let states: Vec<_> = batch
                .iter()
                .map(|get| here(&get.key).then(|| replica.key_state(&get.key)))
                .collect();
            (replica.read_view(), states)
        };
        if let Err(refusal) = self.shared.admitted(&shard, &view) {
            for get in batch {
                self.refuse(get.call, refusal.clone());
            }
            return batch.len();
        }
        let first = self.answers.len();
        let (mut done, since) = (0, batch[0].since);
        for (get, state) in batch.iter().zip(states) {
            if !self.has_room() {
                break;
            }
            done += 1;
            let Some(state) = state else {
                self.refuse(get.call, not_here(&self.shared, id));
                continue;
            };
            match self.shared.look(&get.key, state, &view) {
                Ok(Look::Found(row)) => self.answer(get.call, read_answer(row)),
                Ok(Look::Wait(_)) if self.late.len() >= PIPE_UNDER_WAY_MAX => {
                    let refusal = self.overloaded("reads wait for a commit");
                    self.refuse(get.call, refusal);
                }
                Ok(Look::Wait(seq)) => {
                    let (shared, shard) = (Arc::clone(&self.shared), Arc::clone(&shard));
                    let (call, key, deadline) = (get.call, get.key.clone(), get.deadline);
                    let read = async move {
                        let read = shared.get_after(&shard, &key, view, seq, deadline).await;
                        if read.is_ok() {
                            shared.tally.read(1, clock::now().since(since));
                        }
                        (call, read.map_or_else(Answer::Refused, read_answer))
                    };
                    self.late.push(read.boxed());
                }
                Err(refusal) => self.refuse(get.call, refusal),
            }
        }
        self.shared.metrics.reads.inc_by(done as u64);
        let verified = self.shared.verified(&shard, &view);
        let mut count = 0;
        for (_, answer) in self.answers.range_mut(first..) {
            if matches!(answer, Answer::Row { .. } | Answer::Absent { .. }) {
                count += 1;
                if let Err(refusal) = &verified {
                    self.answers_bytes -= value_bytes(answer);
                    *answer = Answer::Refused(refusal.clone());
                }
            }
        }
        if verified.is_ok() && count > 0 {
            self.shared.tally.read(count, clock::now().since(since));
        }
        done
    }
}

fn read_answer(row: Option<Row>) -> Answer {
    let freshness = Freshness {
        applied: Seq::ZERO,
        lag_ms: 0,
    };
    match row {
        Some(row) => Answer::Row { row, freshness },
        None => Answer::Absent { freshness },
    }
}
