//! The write window: the limit on the cost that a node's heads have logged and not yet committed.
//!
//! A log is first in, first out, so a write waits for all that is in flight. The window keeps the
//! excess in front of the log, in a fair queue, where light clients can pass it. It reads neither a
//! clock nor a replica. See `docs/internals/fair-shares.md`.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catena_proto::ids::{Seq, ShardId};
use catena_proto::time::Mono;
use catena_proto::turn::concerns_turn;
use catena_shares::{Demand, FairQueue, Party, REQUEST_COST, Share};

use crate::replica::{Backlog, Refusal, Reply, Submission};
use crate::runtime::state::work::Writes;

/// Time after which waiting writes are looked at again, for deadlines and stuck shards.
const RECHECK_AFTER: Duration = Duration::from_millis(20);
/// The longest wait. Rights are not checked again, so it also bounds the delay of a revocation.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Time between searches for late writes behind others, and the most that one search removes.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
const SWEPT_MAX: usize = 1024;
/// The number of batches in a full window: about one for each stage of a chain.
const BATCHES_PER_WINDOW: usize = 4;
/// The writes that wait for stuck shards may take the budget divided by this.
const STUCK_BUDGET_DIVISOR: usize = 4;
/// Age of an overdue batch from which that limit applies, so that one slow fsync refuses nothing.
const REFUSE_AFTER: Duration = Duration::from_secs(2);
/// The smallest window beside a light client. So few writes commit about as fast as one.
const CONTENDED_COST_MIN: usize = 64 * REQUEST_COST;
/// The rate that heavy parties keep at any commit time. If so little takes long, the cause is the
/// disk or the network, and a smaller window would help nobody.
const COST_PER_MS_MIN: usize = 4 * REQUEST_COST;
/// The smallest window otherwise, which holds all small writes that a pipe may have in flight.
const COST_MIN: usize = 16 << 20;
/// The target as a multiple of the shortest commit time, so that it suits any disk and network.
const TARGET_FACTOR: u32 = 3;
/// The lowest target beside a light client. Below it, the scheduler's delays would set the window.
const CONTENDED_TARGET_MIN: Duration = Duration::from_millis(2);
/// The lowest target otherwise. It keeps every stage of a chain busy, and a new client still
/// completes enough requests to be noticed.
const TARGET_MIN: Duration = Duration::from_millis(150);
/// Time after which the shortest commit time may double, in case the disk has become slower.
const BASE_LIFETIME: Duration = Duration::from_secs(10);
/// The longest pause after a write that is larger than the window.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The shortest time without a commit after which a shard is stuck.
const STUCK_AFTER_MIN: Duration = Duration::from_millis(250);

struct Waiting {
    shard: ShardId,
    write: Submission,
    /// The end of its wait, after three quarters of its time. If writes left just before their
    /// deadlines, a long queue would commit only those whose clients have given up.
    until: Mono,
    _memory: Share,
}

/// A batch that is not committed yet.
struct Flight {
    since: Mono,
    /// The cost of those of its writes that count against the window.
    cost: usize,
    /// Its last position in each shard that has not committed it.
    ends: Vec<(ShardId, Seq)>,
}

/// A shard that is stuck or crowded, or still has writes from such a time.
#[derive(Default)]
struct SlowShard {
    /// The position whose commit is overdue. The shard takes no part of the window meanwhile.
    stuck_at: Option<Seq>,
    /// The time at which that position was logged.
    stuck_since: Mono,
    /// True if it gets only the writes of light parties.
    is_closed: bool,
    /// Writes that have left the node's queue while it was closed, and their cost.
    parked: FairQueue<Waiting>,
    parked_cost: usize,
}

#[derive(Default)]
pub(super) struct WriteWindow {
    size: WindowSize,
    queue: FairQueue<Waiting>,
    slow: BTreeMap<ShardId, SlowShard>,
    /// The parties that may have waiting writes.
    parties: BTreeSet<Party>,
    sweep_at: Mono,
    flights: Vec<Flight>,
    /// The cost of `flights`.
    in_flight: usize,
    /// The cost that has passed the window and is still in the batcher.
    batched: usize,
    /// The limit on `batched`, so that no batch takes a replica from uncrowded to overloaded.
    batch_cost_max: usize,
    /// The limit on the cost of the parked writes of all stuck shards.
    stuck_cost_max: usize,
}

impl WriteWindow {
    /// Takes the limits on one replica's uncommitted records and on all waiting writes.
    pub(super) const fn set_limits(&mut self, pending_bytes: usize, waiting_bytes: usize) {
        self.batch_cost_max = pending_bytes / 4;
        self.stuck_cost_max = waiting_bytes / STUCK_BUDGET_DIVISOR;
    }

    /// Returns the writes that may go to the batcher now, and queues the others.
    pub(super) fn admit(&mut self, now: Mono, writes: Writes) -> Vec<(ShardId, Submission)> {
        let Writes {
            mut requests,
            mut share,
            demand,
        } = writes;
        let (party, cost) = (share.party(), share.cost() + requests.len() * REQUEST_COST);
        if demand == Some(Demand::Heavy) {
            self.size.set_contended(true);
        }
        let is_closed = |shard| self.slow.get(shard).is_some_and(|slow| slow.is_closed);
        let is_open = self.slow.is_empty() || !requests.iter().any(|(shard, _)| is_closed(shard));
        match demand {
            None => return requests,
            // A party's writes keep their order.
            _ if self.has_waiting(party) => {}
            Some(Demand::Light) => return requests,
            _ if !is_open => {}
            Some(Demand::Ordinary) if self.size.is_contended() => return requests,
            _ if self.queue.is_empty() && self.fits(now, cost) => {
                self.batched += cost;
                return requests;
            }
            _ => {}
        }
        self.parties.insert(party);
        // Others wait for the keys of a turn, so its holder is not delayed.
        let waits = |(_, write): &mut (ShardId, Submission)| {
            !concerns_turn(&write.request.command) || write.bytes() > CONTENDED_COST_MIN
        };
        for (shard, write) in requests.extract_if(.., waits) {
            let bytes = write.bytes();
            let until = now.plus(WAIT_MAX.min(write.request.deadline.since(now) * 3 / 4));
            let waiting = Waiting {
                shard,
                write,
                until,
                _memory: share.split(bytes),
            };
            self.queue.push(party, bytes + REQUEST_COST, waiting);
        }
        requests
    }

    /// Notes the commits since the last call. `backlog` returns `None` for a shard that refuses
    /// writes anyway, and `is_contended` whether a party is still heavy.
    pub(super) fn observe(
        &mut self,
        now: Mono,
        is_contended: impl FnOnce() -> bool,
        backlog: impl Fn(ShardId) -> Option<Backlog>,
    ) {
        if self.size.is_contended() {
            self.size.set_contended(is_contended());
        }
        let is_full = self
            .next_cost()
            .is_some_and(|cost| self.in_flight + cost > self.size.cost() / 2);
        self.flights.retain_mut(|flight| {
            let is_pending = |(shard, end): &(ShardId, Seq)| {
                backlog(*shard).is_some_and(|backlog| backlog.is_uncommitted(*end))
            };
            while flight.ends.pop_if(|end| !is_pending(end)).is_some() {}
            let age = now.since(flight.since);
            if !flight.ends.is_empty() && age < self.size.stuck_after() {
                return true;
            }
            for (shard, end) in flight.ends.drain(..).filter(is_pending) {
                let slow = self.slow.entry(shard).or_default();
                (slow.stuck_at, slow.stuck_since) = (Some(end), flight.since);
            }
            self.size.on_commit(now, flight.cost, age, is_full);
            self.in_flight -= flight.cost;
            false
        });
        // A stuck shard may only be far away, so it keeps a window of its own.
        let stuck_bytes_max = self.size.cost_min();
        self.slow.retain(|shard, slow| {
            let backlog = backlog(*shard).unwrap_or_default();
            slow.stuck_at.take_if(|end| !backlog.is_uncommitted(*end));
            let is_stuck = slow.stuck_at.is_some();
            slow.is_closed = backlog.is_crowded || (is_stuck && backlog.bytes > stuck_bytes_max);
            slow.is_closed || is_stuck || !slow.parked.is_empty()
        });
    }

    /// Returns the waiting writes that may go to the batcher now. Adds refusals to `replies`.
    pub(super) fn release(
        &mut self,
        now: Mono,
        replies: &mut Vec<Reply>,
    ) -> Vec<(ShardId, Submission)> {
        let mut released = Vec::new();
        if self.is_empty() {
            self.parties.clear();
            return released;
        }
        let mut refuse = |Waiting { shard, write, .. }| {
            let refusal = if now < write.request.deadline {
                Refusal::Overloaded { shard }
            } else {
                Refusal::DeadlinePassed
            };
            replies.push(Reply::refused(write.request.reply_to, refusal));
        };
        let is_late = |waiting: &Waiting| now >= waiting.until;
        if now >= self.sweep_at {
            self.sweep_at = now.plus(SWEEP_INTERVAL);
            self.sweep(is_late).into_iter().for_each(&mut refuse);
        }
        let mut slow_shards = std::mem::take(&mut self.slow);
        let (mut stuck_room, mut has_older) = (self.stuck_cost_max, false);
        for slow in slow_shards.values_mut() {
            while let Some((_, cost, next)) = slow.parked.peek()
                && (is_late(next) || (!slow.is_closed && self.may_release(now, cost)))
                && let Some((_, _, next)) = slow.parked.pop()
            {
                slow.parked_cost -= cost;
                if is_late(&next) {
                    refuse(next);
                } else {
                    self.batched += cost;
                    released.push((next.shard, next.write));
                }
            }
            if slow.stuck_at.is_some() && now.since(slow.stuck_since) >= REFUSE_AFTER {
                while slow.parked_cost > stuck_room
                    && let Some((_, cost, next)) = slow.parked.pop()
                {
                    slow.parked_cost -= cost;
                    refuse(next);
                }
                stuck_room -= slow.parked_cost;
            }
            has_older |= !slow.is_closed && !slow.parked.is_empty();
        }
        while let Some((party, cost, next)) = self.queue.peek().filter(|_| !has_older)
            && let closed = slow_shards
                .get_mut(&next.shard)
                .filter(|slow| slow.is_closed)
            && (is_late(next) || closed.is_some() || self.may_release(now, cost))
            && let Some((_, _, next)) = self.queue.pop()
        {
            let shard = next.shard;
            match closed {
                _ if is_late(&next) => refuse(next),
                Some(slow) => {
                    slow.parked_cost += cost;
                    slow.parked.push(party, cost, next);
                }
                None => {
                    self.batched += cost;
                    released.push((shard, next.write));
                }
            }
        }
        self.slow = slow_shards;
        released
    }

    /// Removes late writes, wherever they are in their queues.
    fn sweep(&mut self, is_late: impl Fn(&Waiting) -> bool + Copy) -> Vec<Waiting> {
        let (mut late, mut parties) = (Vec::new(), std::mem::take(&mut self.parties));
        parties.retain(|party| self.has_waiting(*party));
        for party in &parties {
            while late.len() < SWEPT_MAX
                && let Some(waiting) = self.queue.remove(*party, is_late)
            {
                late.push(waiting);
            }
            for slow in self
                .slow
                .values_mut()
                .filter(|slow| slow.parked.has(*party))
            {
                while late.len() < SWEPT_MAX
                    && let Some(waiting) = slow.parked.remove(*party, is_late)
                {
                    slow.parked_cost -= waiting.write.bytes() + REQUEST_COST;
                    late.push(waiting);
                }
            }
        }
        self.parties = parties;
        late
    }

    /// Removes all waiting writes. Those of one party and shard keep their order.
    pub(super) fn take_waiting(&mut self) -> Vec<(ShardId, Submission)> {
        let parked = self.slow.values_mut().map(|slow| {
            slow.parked_cost = 0;
            &mut slow.parked
        });
        parked
            .chain([&mut self.queue])
            .flat_map(|queue| std::iter::from_fn(move || queue.pop()))
            .map(|(_, _, waiting)| (waiting.shard, waiting.write))
            .collect()
    }

    /// Notes that the batcher has passed all its writes on, which has left these backlogs.
    pub(super) fn on_batch(
        &mut self,
        now: Mono,
        backlogs: impl IntoIterator<Item = (ShardId, Backlog)>,
    ) {
        let (cost, mut ends) = (std::mem::take(&mut self.batched), Vec::new());
        for (shard, backlog) in backlogs {
            if backlog.is_crowded {
                self.slow.entry(shard).or_default().is_closed = true;
            }
            if self
                .slow
                .get(&shard)
                .is_none_or(|slow| slow.stuck_at.is_none())
            {
                ends.push((shard, backlog.last));
            }
        }
        if !ends.is_empty() {
            self.in_flight += cost;
            self.flights.push(Flight {
                since: now,
                cost,
                ends,
            });
        }
    }

    /// Returns true if no write waits.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.slow.values().all(|slow| slow.parked.is_empty())
    }

    /// Returns the cost of the next write that waits for the window, and not for a closed shard.
    pub(super) fn next_cost(&self) -> Option<usize> {
        let mut open = self.slow.values().filter(|slow| !slow.is_closed);
        let parked = open.find_map(|slow| slow.parked.peek());
        parked
            .or_else(|| self.queue.peek())
            .map(|(_, cost, _)| cost)
    }

    /// Returns the next time at which a write may leave even without a commit.
    pub(super) fn next_at(&self, now: impl FnOnce() -> Mono) -> Option<Mono> {
        let now = (!self.is_empty()).then(now)?;
        let resumed = now.max(self.size.paused_until());
        let is_ready = self
            .next_cost()
            .is_some_and(|cost| self.may_release(resumed, cost));
        Some(if is_ready {
            resumed
        } else {
            now.plus(RECHECK_AFTER)
        })
    }

    fn has_waiting(&self, party: Party) -> bool {
        self.queue.has(party) || self.slow.values().any(|slow| slow.parked.has(party))
    }

    fn fits(&self, now: Mono, cost: usize) -> bool {
        now >= self.size.paused_until()
            && self.in_flight + self.batched + cost <= self.size.cost()
            && (self.batched == 0 || self.batched + cost <= self.batch_cost_max)
    }

    /// Returns true if a waiting write may leave. One of any size fits into an empty window.
    fn may_release(&self, now: Mono, cost: usize) -> bool {
        if self.in_flight + self.batched == 0 {
            return self.fits(now, 0);
        }
        // Smaller batches would waste fsyncs, and a single large one would leave the chain idle
        // while its commit returns.
        let batch_cost = CONTENDED_COST_MIN.max(self.size.cost() / BATCHES_PER_WINDOW);
        self.batched < batch_cost
            && self.in_flight + batch_cost <= self.size.cost()
            && self.fits(now, cost)
    }
}

/// The size of the write window, by delay-based congestion control: it grows while batches commit
/// within a target time, and shrinks while they do not. It must not read a clock.
#[derive(Debug, Default)]
struct WindowSize {
    /// The part of the window above its minimum.
    extra: usize,
    is_contended: bool,
    /// The shortest recent commit time of a small batch.
    base: Option<Duration>,
    base_until: Mono,
    /// The commit time of the last batch.
    latest: Duration,
    /// The shortest commit time of any batch. A lone client may send no small one.
    shortest: Option<Duration>,
    paused_until: Mono,
}

impl WindowSize {
    /// Returns the cost that may be in flight.
    fn cost(&self) -> usize {
        self.cost_min() + self.extra
    }

    /// Returns the size below which the window does not shrink.
    fn cost_min(&self) -> usize {
        if !self.is_contended {
            return COST_MIN;
        }
        let by_rate = COST_PER_MS_MIN * self.latest.as_millis() as usize;
        by_rate.clamp(CONTENDED_COST_MIN, COST_MIN)
    }

    const fn is_contended(&self) -> bool {
        self.is_contended
    }

    const fn set_contended(&mut self, is_contended: bool) {
        if self.is_contended != is_contended {
            (self.is_contended, self.extra) = (is_contended, 0);
        }
    }

    /// Returns the time before which the window admits nothing.
    const fn paused_until(&self) -> Mono {
        self.paused_until
    }

    /// Returns the age at which a batch stops counting against the window.
    fn stuck_after(&self) -> Duration {
        STUCK_AFTER_MIN.max(self.base() * 2 * TARGET_FACTOR)
    }

    fn base(&self) -> Duration {
        let shortest = self.shortest.filter(|_| !self.is_contended);
        self.base.or(shortest).unwrap_or_default()
    }

    /// Adapts to a batch of `cost` that has taken `latency`. `is_full` is true if writes wait.
    fn on_commit(&mut self, now: Mono, cost: usize, latency: Duration, is_full: bool) {
        self.latest = latency;
        self.shortest = Some(latency.min(self.shortest.unwrap_or(latency)));
        if cost <= CONTENDED_COST_MIN {
            let mut base = self.base.unwrap_or(latency);
            if now >= self.base_until {
                // Start small again, so that the window's own queue does not become the base.
                (base, self.extra) = (2 * base, 0);
                self.base_until = now.plus(BASE_LIFETIME);
            }
            self.base = Some(base.min(latency));
        }
        let (target_min, growth) = if self.is_contended {
            (CONTENDED_TARGET_MIN, cost / 4)
        } else {
            (TARGET_MIN, cost)
        };
        let target = target_min.max(self.base() * TARGET_FACTOR);
        if latency <= target {
            self.extra += if is_full { growth } else { 0 };
            return;
        }
        let excess = latency - target;
        if self.is_contended && cost > self.cost() {
            // A write cannot be divided, so the log is left to the others for a while instead.
            self.paused_until = now.plus(PAUSE_MAX.min(2 * excess));
        }
        let surplus = cost as f64 * excess.div_duration_f64(latency);
        self.extra = self.extra.saturating_sub(surplus as usize);
    }
}
