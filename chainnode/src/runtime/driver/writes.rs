//! Passes clients' writes through the window and the batcher to their replicas.
//!
//! The batching is adaptive, after Nagle's algorithm (RFC 896) with the commit as the
//! acknowledgment.
//!
//! A group of records costs every member a frame, an fsync and several wake-ups regardless of its
//! size, and groups of different shards share that cost. So while earlier writes are uncommitted,
//! new writes of all shards are queued until at least as many are queued as are in flight. Writes
//! that have just committed count as in flight a little longer, because their clients are about to
//! send again. A single client is never delayed, and many clients converge on a few large batches.
//! See `docs/internals/data-path.md`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use catena_proto::ids::ShardId;
use catena_proto::limits::BATCH_OPS_MAX;
use catena_proto::op::{Command, Outcome};
use catena_proto::time::Mono;
use catena_proto::transaction::batch_of;
use catena_proto::turn::concerns_turn;
use foldhash::fast::RandomState;

use super::Driver;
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

/// The longest delay of a request, so that a chain that does not commit still receives or refuses
/// its requests. With all cores busy, a commit can take half of this.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// Time within which a busy client sends its next write after a response: a few round trips inside
/// a data center.
const RETURN_WITHIN: Duration = Duration::from_millis(2);
/// Divisor of the lead that releases a batch: the queued requests must exceed the expected ones by
/// a sixteenth, rounded down. Without a lead, two equal halves of the clients would alternate
/// forever.
const LEAD_DIVISOR: u64 = 16;
/// Number of queued requests that releases the batch at once.
const COUNT_MAX: usize = 4096;
/// Bytes of queued requests that release the batch at once.
const BYTES_MAX: usize = 1 << 20;

/// The queued writes of all shards, and the counts of recently released ones.
#[derive(Debug, Default)]
pub(crate) struct WriteBatcher {
    /// Requests in arrival order.
    queued: Vec<Vec<(ShardId, Submission)>>,
    count: usize,
    bytes: usize,
    /// True if other requests cannot run before a queued one: it asks for a turn or ends one, or
    /// the write window is full.
    is_urgent: bool,
    /// The arrival time of the oldest queued request.
    since: Mono,
    in_flight: BTreeMap<ShardId, InFlight>,
    /// Clients expected to send again: recently committed requests, minus the arrivals since.
    returning: u64,
    /// The time after which `returning` no longer counts.
    returning_until: Mono,
}

/// The released requests of one shard that are not committed yet.
#[derive(Debug)]
struct InFlight {
    /// Number of released requests that are not committed yet.
    count: u64,
    /// The time of the first release or of the latest commit.
    at: Mono,
}

impl WriteBatcher {
    /// Queues requests, in order.
    pub(crate) fn add(&mut self, requests: Vec<(ShardId, Submission)>, now: Mono) {
        if requests.is_empty() {
            return;
        }
        if self.queued.is_empty() {
            self.since = now;
        }
        self.count += requests.len();
        self.returning = self.returning.saturating_sub(requests.len() as u64);
        self.bytes += requests.iter().map(|(_, r)| r.bytes()).sum::<usize>();
        self.is_urgent |= requests
            .iter()
            .any(|(_, r)| concerns_turn(&r.request.command));
        self.queued.push(requests);
    }

    /// Makes the queued requests due at once.
    pub(crate) const fn hurry(&mut self) {
        self.is_urgent = !self.queued.is_empty();
    }

    /// Returns all queued requests if the batch is due, and none otherwise. `uncommitted` returns a
    /// shard's number of uncommitted records.
    pub(crate) fn take_ready(
        &mut self,
        now: Mono,
        uncommitted: impl Fn(ShardId) -> u64,
    ) -> BTreeMap<ShardId, Vec<Submission>> {
        // Update even with an empty queue: the return window starts at the commit.
        let expected = self.expected(now, uncommitted);
        if self.queued.is_empty() {
            return BTreeMap::new();
        }
        let is_due = self.is_urgent
            || self.count >= COUNT_MAX
            || self.bytes >= BYTES_MAX
            || now >= self.since.plus(WAIT_MAX);
        if !is_due && (self.count as u64) < expected + expected / LEAD_DIVISOR {
            return BTreeMap::new();
        }
        let ready = by_shard(std::mem::take(&mut self.queued));
        for (shard, requests) in &ready {
            let in_flight = self.in_flight.entry(*shard);
            let in_flight = in_flight.or_insert(InFlight { count: 0, at: now });
            in_flight.count += requests.len() as u64;
        }
        (self.count, self.bytes, self.is_urgent) = (0, 0, false);
        ready
    }

    /// Returns the number of requests in flight plus the returning clients. The count of a chain
    /// that makes no progress is dropped after [`WAIT_MAX`], so that it does not delay the other
    /// chains.
    fn expected(&mut self, now: Mono, uncommitted: impl Fn(ShardId) -> u64) -> u64 {
        if now >= self.returning_until {
            self.returning = 0;
        }
        let (mut sum, mut committed) = (0, 0);
        self.in_flight.retain(|shard, in_flight| {
            let remaining = uncommitted(*shard);
            if remaining < in_flight.count {
                committed += in_flight.count - remaining;
                *in_flight = InFlight {
                    count: remaining,
                    at: now,
                };
            } else if now >= in_flight.at.plus(WAIT_MAX) {
                return false;
            }
            sum += in_flight.count;
            in_flight.count > 0
        });
        if committed > 0 {
            self.returning += committed;
            self.returning_until = now.plus(RETURN_WITHIN);
        }
        sum + self.returning
    }

    /// Returns true if no request is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Returns the next time at which the queued requests may become due.
    pub(crate) fn next_at(&self) -> Option<Mono> {
        let longest = self.since.plus(WAIT_MAX);
        let next = match self.returning {
            0 => longest,
            _ => longest.min(self.returning_until),
        };
        (!self.queued.is_empty()).then_some(next)
    }
}

/// Groups requests by shard, keeping their order. Counts them first, because requests are large and
/// a growing vector would move them.
pub(crate) fn by_shard(
    lists: Vec<Vec<(ShardId, Submission)>>,
) -> BTreeMap<ShardId, Vec<Submission>> {
    // Clients choose the shard ids, so the hasher is randomized.
    let mut shards: HashMap<ShardId, (usize, Vec<Submission>), RandomState> = HashMap::default();
    for (shard, _) in lists.iter().flatten() {
        shards.entry(*shard).or_default().0 += 1;
    }
    for list in lists {
        for (shard, request) in list {
            let (count, requests) = shards.entry(shard).or_default();
            requests.reserve_exact(std::mem::take(count));
            requests.push(request);
        }
    }
    shards
        .into_iter()
        .map(|(shard, (_, requests))| (shard, requests))
        .collect()
}

/// The number of writes at which a step ends, because it holds the replica's lock against readers.
/// Each step makes a group, so the other members' steps are as short. All groups of a round still
/// share one frame and one fsync.
const STEP_WRITES: usize = 256;

/// Divides a shard's requests into steps. A batch counts by its operations, and stays whole.
pub(super) fn in_steps(requests: Vec<Submission>) -> impl Iterator<Item = Vec<Submission>> {
    let mut rest = requests.into_iter();
    std::iter::from_fn(move || {
        let mut writes = 0;
        let last = rest.as_slice().iter().position(|submission| {
            writes += match &submission.request.command {
                Command::LoadRows(rows) => rows.len(),
                Command::MirrorRows(mirror) => mirror.rows.len(),
                command => batch_of(command).map_or(1, |batch| batch.count().max(1)),
            };
            writes >= STEP_WRITES
        });
        let step: Vec<_> = match last {
            Some(last) if last + 1 < rest.len() => rest.by_ref().take(last + 1).collect(),
            // This reuses the memory of `requests`.
            _ => std::mem::take(&mut rest).collect(),
        };
        (!step.is_empty()).then_some(step)
    })
}

/// The longest delay of a group: some round trips inside a data center.
const DELAY_MAX: Duration = Duration::from_millis(4);

/// The group of records that waits for further holders of a turn, so that successive ones share it.
///
/// Each holder's batch arrives alone, a round trip after the one before, and cannot wait in the
/// batcher: the next turn begins only once it is in the replica's log. A group for each would cost
/// every member a frame and an fsync, and that work would delay the next holder. So the driver keeps
/// the group from the disk and the peers while another holder is about to add to it.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// The time at which the group leaves; `None` if none waits.
    until: Option<Mono>,
    /// The number of the group's entries for the log.
    entries: usize,
}

impl Succession {
    /// Notes a step that has added `entries` for the log, and has granted a turn.
    pub(super) fn on_handover(&mut self, now: Mono, entries: usize) {
        self.until.get_or_insert(now.plus(DELAY_MAX));
        self.entries += entries;
    }

    /// Returns true if the round, which now has `entries` for the log, keeps waiting. Any entry
    /// without a handover ends the wait, so other writes and the last holder are not delayed.
    pub(super) fn keeps(&mut self, now: Mono, entries: usize, is_urgent: bool) -> bool {
        let keeps =
            self.until.is_some_and(|until| now < until) && entries == self.entries && !is_urgent;
        if !keeps {
            *self = Self::default();
        }
        keeps
    }

    pub(super) const fn next_at(&self) -> Option<Mono> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use catena_proto::batch::Batch;
    use catena_proto::op::WriteOp;

    use super::*;
    use crate::replica::{ReplyTo, Request};

    const ONE: ShardId = ShardId::new(1);
    const TWO: ShardId = ShardId::new(2);
    const NOW: Mono = Mono::from_millis(1);

    fn requests(shard: ShardId, count: usize, bytes: usize) -> Vec<(ShardId, Submission)> {
        let request = Request {
            reply_to: ReplyTo {
                connection: 1,
                request: 1,
            },
            id: None,
            command: Command::Write {
                key: Bytes::from_static(b"k"),
                op: WriteOp::Put {
                    value: Bytes::from(vec![0; bytes]),
                },
            },
            prior: None,
            deadline: NOW,
        };
        vec![(shard, request.into()); count]
    }

    /// Returns the number of requests released per shard, given `uncommitted` records in each.
    fn taken(batcher: &mut WriteBatcher, now: Mono, uncommitted: u64) -> Vec<(ShardId, usize)> {
        let taken = batcher.take_ready(now, |_| uncommitted);
        let counts = taken.iter().map(|(shard, all)| (*shard, all.len()));
        counts.collect()
    }

    #[test]
    fn single_request_is_not_delayed() {
        let mut batcher = WriteBatcher::default();
        batcher.add(requests(ONE, 1, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 0), [(ONE, 1)]);
        assert_eq!(taken(&mut batcher, NOW, 0), []);
        assert_eq!(batcher.next_at(), None);
    }

    #[test]
    fn requests_wait_until_they_match_the_number_in_flight() {
        let mut batcher = WriteBatcher::default();
        batcher.add(requests(ONE, 8, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 0), [(ONE, 8)]);
        batcher.add(requests(ONE, 7, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 8), []);
        batcher.add(requests(ONE, 1, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 8), [(ONE, 8)]);
    }

    #[test]
    fn returning_clients_are_awaited_briefly() {
        let after_commit = || {
            let mut batcher = WriteBatcher::default();
            batcher.add(requests(ONE, 8, 1), NOW);
            assert_eq!(taken(&mut batcher, NOW, 0), [(ONE, 8)]);
            assert_eq!(taken(&mut batcher, NOW, 0), [], "all are committed");
            batcher.add(requests(ONE, 1, 1), NOW);
            assert_eq!(taken(&mut batcher, NOW, 0), [], "seven more may come");
            batcher
        };
        let mut batcher = after_commit();
        batcher.add(requests(ONE, 3, 1), NOW);
        assert_eq!(
            taken(&mut batcher, NOW, 0),
            [(ONE, 4)],
            "half of them came back"
        );

        let mut batcher = after_commit();
        let later = NOW.plus(RETURN_WITHIN);
        assert_eq!(batcher.next_at(), Some(later));
        assert_eq!(
            taken(&mut batcher, later, 0),
            [(ONE, 1)],
            "the others did not come back"
        );
    }

    #[test]
    fn one_half_of_many_clients_waits_for_the_other() {
        let mut batcher = WriteBatcher::default();
        batcher.add(requests(ONE, 64, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 0), [(ONE, 64)]);
        batcher.add(requests(ONE, 64, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 64), []);
        assert_eq!(
            taken(&mut batcher, NOW, 0),
            [],
            "the other half has committed"
        );
        batcher.add(requests(ONE, 64, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 0), [(ONE, 128)]);
    }

    #[test]
    fn requests_of_a_shard_keep_their_order() {
        let list = |of: [(ShardId, usize); 2]| {
            of.into_iter()
                .flat_map(|(shard, bytes)| requests(shard, 1, bytes))
                .collect()
        };
        let sorted = by_shard(vec![list([(TWO, 1), (ONE, 2)]), list([(TWO, 3), (TWO, 4)])]);
        assert_eq!((sorted[&ONE].len(), sorted[&TWO].len()), (1, 3));
        assert!(sorted[&TWO].iter().map(Submission::bytes).is_sorted());
    }

    #[test]
    fn a_step_ends_with_the_request_that_fills_it() {
        let steps = |count, batch_at: Option<usize>| {
            let mut all = Vec::from_iter(requests(ONE, count, 1).into_iter().map(|(_, one)| one));
            if let Some(at) = batch_at {
                all[at].request.command = Command::Batch(Batch {
                    reads: vec!["k".into(); 1000],
                    ..Batch::default()
                });
            }
            Vec::from_iter(in_steps(all).map(|step| step.len()))
        };
        assert_eq!(steps(256, None), [256]);
        assert_eq!(steps(600, None), [256, 256, 88]);
        assert_eq!(steps(300, Some(9)), [10, 256, 34]);
    }

    #[test]
    fn requests_of_all_shards_are_released_together() {
        let mut batcher = WriteBatcher::default();
        batcher.add(requests(ONE, 8, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 0), [(ONE, 8)]);
        batcher.add(requests(TWO, 4, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 8), []);
        batcher.add(requests(ONE, 4, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 8), [(ONE, 4), (TWO, 4)]);
    }

    #[test]
    fn stuck_chain_delays_others_no_more_than_a_busy_one() {
        let stuck = |shard| if shard == ONE { 100_000 } else { 0 };
        let mut batcher = WriteBatcher::default();
        batcher.add(requests(ONE, 4, 1), NOW);
        assert_eq!(batcher.take_ready(NOW, stuck).len(), 1);
        batcher.add(requests(TWO, 3, 1), NOW);
        assert_eq!(batcher.take_ready(NOW, stuck).len(), 0);
        batcher.add(requests(TWO, 1, 1), NOW);
        assert_eq!(batcher.take_ready(NOW, stuck).len(), 1);
        assert_eq!(batcher.take_ready(NOW, stuck).len(), 0);
        // The stuck chain's old requests no longer count.
        let later = NOW.plus(WAIT_MAX);
        batcher.add(requests(TWO, 1, 1), later);
        assert_eq!(batcher.take_ready(later, stuck).len(), 1);
    }

    #[test]
    fn time_count_and_byte_limits_release_the_batch() {
        let mut batcher = WriteBatcher::default();
        batcher.add(requests(ONE, 100, 1), NOW);
        assert_eq!(taken(&mut batcher, NOW, 0), [(ONE, 100)]);
        batcher.add(requests(ONE, 1, 1), NOW);
        assert_eq!(batcher.next_at(), Some(NOW.plus(WAIT_MAX)));
        assert_eq!(taken(&mut batcher, NOW, 100), []);
        assert_eq!(
            taken(&mut batcher, NOW.plus(WAIT_MAX), 100),
            [(ONE, 1)],
            "a chain that does not commit still gets its requests"
        );
        let now = NOW.plus(WAIT_MAX);
        batcher.add(requests(ONE, COUNT_MAX, 1), now);
        assert_eq!(taken(&mut batcher, now, u64::MAX), [(ONE, COUNT_MAX)]);
        batcher.add(requests(ONE, 1, BYTES_MAX), now);
        assert_eq!(taken(&mut batcher, now, u64::MAX), [(ONE, 1)]);
    }

    #[test]
    fn a_group_waits_only_for_further_holders_and_not_for_long() {
        let at = Mono::from_millis;
        for (now_ms, entries, is_urgent, keeps) in [
            (3, 2, false, true),
            (4, 2, false, false),
            (3, 3, false, false),
            (3, 2, true, false),
        ] {
            let mut succession = Succession::default();
            succession.on_handover(at(0), 1);
            succession.on_handover(at(2), 1);
            assert_eq!(succession.keeps(at(now_ms), entries, is_urgent), keeps);
            assert_eq!(succession.next_at(), keeps.then_some(at(4)));
        }
    }
}
