//! Writes that wait until their prefix has room, after evictions or with its next grant.
//!
//! A head refuses such a write. If that reached the client, a fast writer would use up its budget for
//! retries, and slow to a few writes a second. So the driver withholds the refusal for a while, and
//! submits the write again. The write has not been executed, so it may be refused at any time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::ShardId;
use catena_proto::op::Command;
use catena_proto::time::Mono;
use catena_proto::transaction::batch_of;
use catena_proto::turn::concerns_turn;
use catena_shares::REQUEST_COST;

use super::Driver;
use crate::replica::{Input, Refusal, Reply, Submission};
use crate::runtime::state::work::WriteMode;

/// The time before its deadline at which a write gets its refusal, so that it arrives in time.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);
/// The latest deadline of a write that begins to wait. Its user's grant is not checked again.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The time without any room after which all writes of a prefix get their refusal.
const STALL_MAX: Duration = Duration::from_secs(2);
/// Interval between the checks of both.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// The cost that is submitted again in one step, since room comes in small amounts.
const STEP_COST: usize = 256 << 10;
/// The limit on waiting writes is the budget for clients' writes divided by this.
const BUDGET_DIVISOR: usize = 4;

/// The waiting writes, by shard and prefix.
#[derive(Default)]
pub(super) struct QuotaWait {
    queues: BTreeMap<(ShardId, Bytes), Queue>,
    /// The cost of all waiting writes.
    cost: usize,
    check_at: Mono,
    /// The prefix whose writes are being submitted again. They must not join another queue, which
    /// may hold later writes of their keys.
    resuming: Option<Bytes>,
}

#[derive(Default)]
struct Queue {
    writes: VecDeque<Submission>,
    /// The time since which the prefix has had no room.
    since: Mono,
    /// The head's count of changes to its room when the writes were last submitted again.
    room_changes: Option<u64>,
}

fn keys_of(write: &Submission) -> impl Iterator<Item = &Bytes> {
    let single = match &write.request.command {
        Command::Write { key, .. } => Some(key),
        _ => None,
    };
    let batch = batch_of(&write.request.command).into_iter();
    batch.flat_map(|batch| batch.keys()).chain(single)
}

fn cost_of(write: &Submission) -> usize {
    write.bytes() + REQUEST_COST
}

fn refusal_of(write: &Submission, prefix: Bytes) -> Reply {
    Reply::refused(write.request.reply_to, Refusal::AwaitsQuota { prefix })
}

impl QuotaWait {
    pub(super) fn next_at(&self) -> Option<Mono> {
        (!self.queues.is_empty()).then_some(self.check_at)
    }

    /// Takes the refusals of those `writes` that may wait out of the `replies` to their step.
    ///
    /// The writes of a key must not succeed out of order. A write is therefore refused once a later
    /// one, such as a delete, has passed it.
    fn withhold(
        &mut self,
        now: Mono,
        shard: ShardId,
        writes: Vec<Submission>,
        replies: &mut Vec<Reply>,
        cost_max: usize,
    ) {
        let mut refused = BTreeMap::new();
        for reply in &*replies {
            if let Err(Refusal::AwaitsQuota { prefix }) = &reply.result {
                refused.insert(reply.to, prefix.clone());
            }
        }
        if refused.is_empty() && self.queues.keys().all(|(id, _)| *id != shard) {
            return;
        }
        let (mut passed, mut waiting) = (BTreeSet::<Bytes>::new(), Vec::new());
        for write in writes.into_iter().rev() {
            let Some(prefix) = refused.remove(&write.request.reply_to) else {
                passed.extend(keys_of(&write).cloned());
                continue;
            };
            if keys_of(&write).all(|key| key.starts_with(&prefix) && !passed.contains(key))
                && self
                    .resuming
                    .as_ref()
                    .is_none_or(|resuming| *resuming == prefix)
                && write.request.deadline.since(now) > DEADLINE_MARGIN
                && !concerns_turn(&write.request.command)
            {
                waiting.push((prefix, write));
            }
        }
        if !passed.is_empty() {
            self.refuse_if(replies, |write, _| {
                keys_of(write).any(|key| passed.contains(key))
            });
        }
        let mut withheld = BTreeSet::new();
        for (prefix, mut write) in waiting.into_iter().rev() {
            if self.cost >= cost_max {
                break;
            }
            write.request.deadline = write.request.deadline.min(now.plus(WAIT_MAX));
            self.cost += cost_of(&write);
            withheld.insert(write.request.reply_to);
            self.queue_of((shard, prefix), now).push_back(write);
        }
        replies.retain(|reply| !withheld.contains(&reply.to));
    }

    fn queue_of(&mut self, id: (ShardId, Bytes), since: Mono) -> &mut VecDeque<Submission> {
        let writes = VecDeque::new();
        &mut self
            .queues
            .entry(id)
            .or_insert(Queue {
                writes,
                since,
                room_changes: None,
            })
            .writes
    }

    /// Refuses the writes that `is_over` selects, given the time since which they have had no room.
    fn refuse_if(&mut self, replies: &mut Vec<Reply>, is_over: impl Fn(&Submission, Mono) -> bool) {
        self.queues
            .retain(|(_, prefix), Queue { writes, since, .. }| {
                writes.retain(|write| {
                    let is_refused = is_over(write, *since);
                    if is_refused {
                        self.cost -= cost_of(write);
                        replies.push(refusal_of(write, prefix.clone()));
                    }
                    !is_refused
                });
                !writes.is_empty()
            });
    }
}

impl Driver {
    /// Passes writes to their replica, and keeps those that must wait for a quota.
    pub(super) fn step_writes(&mut self, now: Mono, shard: ShardId, writes: Vec<Submission>) {
        let mut copies = Vec::new();
        if let Some(handle) = self.shards.get(&shard) {
            let replica = handle.replica.read();
            let prefixes = || replica.allowances().prefixes();
            let is_limited = |key: &Bytes| prefixes().any(|prefix| key.starts_with(prefix));
            if prefixes().next().is_some() {
                copies.extend(
                    writes
                        .iter()
                        .filter(|write| keys_of(write).any(is_limited))
                        .cloned(),
                );
            }
        }
        let first = self.round.replies.len();
        self.step(shard, Input::Submissions(writes));
        if !copies.is_empty() && self.drain.mode == WriteMode::Accept {
            let mut replies = self.round.replies.split_off(first);
            let cost_max = self.ctx.admission.writes_bytes() / BUDGET_DIVISOR;
            self.quota_wait
                .withhold(now, shard, copies, &mut replies, cost_max);
            self.round.replies.append(&mut replies);
        }
    }

    /// Submits the waiting writes that may have room now, and refuses those whose wait is over.
    pub(super) fn resume_quota_waits(&mut self, now: Mono) {
        let Some(check_at) = self.quota_wait.next_at() else {
            return;
        };
        let is_leaving = self.drain.mode != WriteMode::Accept;
        if is_leaving || now >= check_at {
            self.quota_wait.check_at = now.plus(CHECK_EVERY);
            self.quota_wait
                .refuse_if(&mut self.round.replies, |write, since| {
                    is_leaving
                        || now.since(since) >= STALL_MAX
                        || write.request.deadline.since(now) <= DEADLINE_MARGIN
                });
        }
        let ready = self.quota_wait.queues.iter().filter(|((shard, _), queue)| {
            queue.room_changes.is_none() || queue.room_changes != self.room_changes(*shard)
        });
        for id in Vec::from_iter(ready.map(|(id, _)| id.clone())) {
            self.resume_queue(now, &id);
        }
    }

    /// Submits the writes of a queue until one of them must wait again.
    fn resume_queue(&mut self, now: Mono, id: &(ShardId, Bytes)) {
        let Queue {
            writes: mut rest,
            since,
            ..
        } = self.quota_wait.queues.remove(id).unwrap_or_default();
        let (count, room_changes) = (rest.len(), self.room_changes(id.0));
        self.quota_wait.resuming = Some(id.1.clone());
        while !rest.is_empty() && !self.quota_wait.queues.contains_key(id) {
            let (mut writes, mut cost) = (Vec::new(), 0);
            while cost < STEP_COST
                && let Some(mut write) = rest.pop_front()
            {
                cost += cost_of(&write);
                self.refresh_preread(id.0, &mut write);
                writes.push(write);
            }
            self.quota_wait.cost -= cost;
            self.step_writes(now, id.0, writes);
        }
        self.quota_wait.resuming = None;
        if let Some(queue) = self.quota_wait.queues.get_mut(id) {
            queue.writes.append(&mut rest);
            queue.since = if queue.writes.len() < count {
                now
            } else {
                since
            };
            queue.room_changes = room_changes;
        }
    }

    /// Returns a head's count of changes to its room, or `None` if this node is not the head.
    fn room_changes(&self, shard: ShardId) -> Option<u64> {
        let replica = self.shards.get(&shard)?.replica.read();
        replica
            .is_head()
            .then(|| replica.allowances().room_changes())
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::op::WriteOp;

    use super::*;
    use crate::replica::{ReplyTo, Request};

    /// Takes each write's number, its key, and whether the head refuses it. Returns the numbers of
    /// the refusals that reach the clients.
    fn refusals(wait: &mut QuotaWait, step: &[(u64, &'static str, bool)]) -> Vec<u64> {
        let (mut writes, mut replies) = (Vec::new(), Vec::new());
        for &(request, key, is_refused) in step {
            let request = Request {
                reply_to: ReplyTo {
                    connection: 1,
                    request,
                },
                id: None,
                command: Command::Write {
                    key: key.into(),
                    op: WriteOp::Delete,
                },
                prior: None,
                deadline: Mono::ZERO.plus(100 * WAIT_MAX),
            };
            let write = Submission {
                request,
                caller: None,
            };
            replies.extend(is_refused.then(|| refusal_of(&write, "p".into())));
            writes.push(write);
        }
        let cost_max = 2 * cost_of(&writes[0]);
        wait.withhold(Mono::ZERO, ShardId::ZERO, writes, &mut replies, cost_max);
        replies.iter().map(|reply| reply.to.request).collect()
    }

    #[test]
    fn a_write_waits_under_one_prefix_and_for_a_bounded_time() {
        let wait = &mut QuotaWait::default();
        for (resuming, refused) in [("pa", 1), ("p", 0)] {
            wait.resuming = Some(resuming.into());
            assert_eq!(refusals(wait, &[(1, "pa", true)]).len(), refused);
        }
        let queue = wait.queue_of((ShardId::ZERO, "p".into()), Mono::ZERO);
        assert_eq!(queue[0].request.deadline, Mono::ZERO.plus(WAIT_MAX));
    }

    #[test]
    fn a_write_waits_within_the_limit_until_a_later_one_of_its_key_passes() {
        let wait = &mut QuotaWait::default();
        assert_eq!(
            refusals(wait, &[(1, "pa", true), (2, "pa", false), (3, "pa", true)]),
            [1]
        );
        assert_eq!(refusals(wait, &[(4, "pb", true), (5, "pc", true)]), [5]);
        assert_eq!(refusals(wait, &[(6, "pb", false)]), [4]);
        assert_eq!(refusals(wait, &[(7, "pa", false)]), [3]);
        assert_eq!((wait.cost, wait.next_at()), (0, None));
    }
}
