//! Queues for commands on the same keys, which commit together instead of racing each other.
//!
//! A lane runs one group at a time, and lives while it has work. Lanes only reduce conflicts:
//! correctness rests on the conditions of each commit, so a job that has keys in two lanes simply
//! joins the first.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use catena_client::{Cause, Error, ShardId};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task;
use tokio::time::Instant;

use super::Executor;
use super::attempt::Start;
use super::failure::Failure;
use super::pace::{Pace, gather_timeout};
use crate::commands::Effect;
use crate::limits::{GROUP_BYTES_MAX, GROUP_OPS_MAX, RETRY_TIMEOUT};
use crate::reply::Reply;
use crate::transaction::{Rows, Unit};

/// Claims from which overwrites of different rows share commits. With fewer, waiting for a lane
/// would cost more time than it saves.
const BUSY_CLAIMS_MIN: usize = 16;
/// Lanes for those overwrites in each shard. Several keep the chain's pipeline full.
const SHARED_LANES: u64 = 3;

/// The replies to the first units of a job, and the units that were not executed.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) replies: Vec<Reply>,
    pub(super) rest: Vec<Unit>,
}

/// Consecutive units of one connection. Each connection has at most one job.
#[derive(Debug)]
struct Job {
    /// The task of the connection.
    client: Option<task::Id>,
    units: Vec<Unit>,
    ops: usize,
    bytes: usize,
    queued: Instant,
    /// The hashes of the rows that the job has claimed for its lane.
    claims: Vec<u64>,
    done: oneshot::Sender<Done>,
}

impl Job {
    fn complete(self, replies: Vec<Reply>, rest: Vec<Unit>) {
        // The connection may have closed.
        let _ = self.done.send(Done { replies, rest });
    }
}

#[derive(Debug, Default)]
pub(super) struct Lanes {
    hasher: RandomState,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The lane of each claimed row, and the number of claims.
    claimed: HashMap<u64, (u64, usize)>,
    /// The claims of all rows.
    claim_count: usize,
    /// The waiting jobs of the lanes that have any.
    waiting: HashMap<u64, VecDeque<Job>>,
    lanes_created: u64,
    /// The lanes that wait for the clients of their last group.
    gathering: HashMap<u64, Gathering>,
}

/// A client that sends one command at a time is back soon after its reply. A group that started
/// without it would split the clients in two, and double the commits.
#[derive(Debug)]
struct Gathering {
    missing: HashSet<Option<task::Id>>,
    /// Dropped to wake the lane.
    _wake: oneshot::Sender<()>,
}

impl State {
    /// Returns true if overwrites should share commits. A row counts once for each of its jobs, or
    /// the node would seem idle as soon as they do share.
    const fn is_busy(&self) -> bool {
        self.claim_count >= BUSY_CLAIMS_MIN
    }

    /// Returns true if `units` only overwrite, and other jobs wait in their lane that name none of
    /// their rows. The next group then leaves those rows to other nodes, as a pause would.
    fn leaves_gap(&self, lane: u64, units: &[Unit]) -> bool {
        let waiting = self.waiting.get(&lane);
        let Some(jobs) = waiting.filter(|_| units.iter().all(Unit::is_overwrite)) else {
            return false;
        };
        let (mut written, mut is_disjoint) = (BTreeSet::new(), true);
        for unit in units {
            unit.visit_rows(&mut |row, _| written.extend([row]));
        }
        let next = jobs.iter().flat_map(|job| &job.units);
        for unit in next.take(GROUP_OPS_MAX) {
            unit.visit_rows(&mut |row, _| is_disjoint &= !written.contains(row));
        }
        is_disjoint
    }

    /// Claims the rows that no other lane has, and removes the others from `rows`.
    fn claim(&mut self, lane: u64, rows: &mut Vec<u64>) {
        rows.retain(|row| {
            let (owner, claims) = self.claimed.entry(*row).or_insert((lane, 0));
            *claims += usize::from(*owner == lane);
            *owner == lane
        });
        self.claim_count += rows.len();
    }

    fn release(&mut self, rows: &[u64]) {
        for row in rows {
            if let Entry::Occupied(mut entry) = self.claimed.entry(*row) {
                self.claim_count -= 1;
                entry.get_mut().1 -= 1;
                if entry.get().1 == 0 {
                    entry.remove();
                }
            }
        }
    }
}

/// The right to run a lane. Dropping it passes the lane to a task if jobs are waiting, so a closed
/// connection cannot strand them.
struct Turn<'a> {
    executor: &'a Executor,
    lane: u64,
    claims: Vec<u64>,
    pace: Pace,
    next: Start,
    /// If the next group waits for the clients of the last: its timeout, and the signal.
    gathered: Option<(Duration, oneshot::Receiver<()>)>,
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.executor.store.0.lanes.state.lock();
        // A lane keeps its rows during a pause, so that a lone client's next command waits too.
        let mut claims = std::mem::take(&mut self.claims);
        if self.pace.pause.is_zero() && self.gathered.is_none() {
            state.release(&std::mem::take(&mut claims));
            if !state.waiting.contains_key(&self.lane) {
                return;
            }
        }
        drop(state);
        // There is no runtime while the process exits.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let (executor, next) = (self.executor.clone(), std::mem::take(&mut self.next));
            let (lane, gathered) = (self.lane, self.gathered.take());
            runtime.spawn(drive(executor, lane, claims, self.pace, next, gathered));
        }
    }
}

enum Admission {
    /// No lane has the rows. The caller runs its units itself, in a new lane with these claims.
    First(u64, Vec<u64>),
    Queued(oneshot::Receiver<Done>),
}

impl Lanes {
    /// Takes the units if they must wait. `shard` is given if they only overwrite rows of it.
    fn admit(&self, units: &mut Vec<Unit>, shard: Option<ShardId>) -> Admission {
        // Overwrites cannot conflict, so they claim only one row, to share commits on a hot key.
        let (mut claims, mut others) = (Vec::new(), Vec::new());
        for unit in units.iter() {
            unit.visit_rows(&mut |row, effect| {
                let is_claimed = claims.is_empty() || effect != Effect::Overwrite;
                let list = if is_claimed { &mut claims } else { &mut others };
                if list.len() < GROUP_OPS_MAX {
                    list.push(self.hasher.hash_one(row));
                }
            });
        }
        let mut state = self.state.lock();
        let owner = |row: &u64| state.claimed.get(row).map(|(lane, _)| *lane);
        let mut lane = claims.iter().chain(&others).find_map(owner);
        // On a busy node, overwrites of any rows share commits, by claiming a row that stands for
        // their shard.
        if let (None, Some(shard), [row]) = (lane, shard, &mut claims[..])
            && state.is_busy()
        {
            *row = self.hasher.hash_one((shard, *row % SHARED_LANES));
            lane = owner(row);
        }
        let Some(lane) = lane else {
            state.lanes_created += 1;
            let lane = state.lanes_created;
            state.claim(lane, &mut claims);
            return Admission::First(lane, claims);
        };
        state.claim(lane, &mut claims);
        let ((done, receiver), client) = (oneshot::channel(), task::try_id());
        state.waiting.entry(lane).or_default().push_back(Job {
            client,
            ops: units.iter().map(Unit::ops).sum(),
            bytes: units.iter().map(Unit::bytes).sum(),
            units: std::mem::take(units),
            queued: Instant::now(),
            claims,
            done,
        });
        if let Entry::Occupied(mut gathering) = state.gathering.entry(lane) {
            gathering.get_mut().missing.remove(&client);
            if gathering.get().missing.is_empty() {
                gathering.remove();
            }
        }
        Admission::Queued(receiver)
    }
}

impl Executor {
    /// Executes the first of `units`, together with the waiting commands for the same rows.
    pub(super) async fn run_in_lane(&self, mut units: Vec<Unit>) -> Done {
        let count = units.len();
        // A unit that spans shards stays out of the shared lanes, which it could hold up.
        let is_overwrite = units.iter().all(Unit::is_overwrite);
        let shard = (is_overwrite.then(|| self.store.only_shard(&units))).flatten();
        let (lane, claims) = match self.store.0.lanes.admit(&mut units, shard) {
            Admission::First(lane, claims) => (lane, claims),
            Admission::Queued(done) => {
                return done.await.unwrap_or_else(|_| {
                    let lost = Error::Unknown(Cause::Internal("the command's task ended".into()));
                    Done {
                        replies: vec![Failure::Sdk(lost).reply(&self.resources.counters); count],
                        rest: Vec::new(),
                    }
                });
            }
        };
        // Most commands of a busy node only wait, and need no room for a transaction.
        Box::pin(self.run_first(lane, claims, units)).await
    }

    /// Executes the first of `units` in a new lane.
    async fn run_first(&self, lane: u64, claims: Vec<u64>, mut units: Vec<Unit>) -> Done {
        let mut turn = Turn {
            executor: self,
            lane,
            claims,
            pace: Pace::default(),
            next: Start::default(),
            gathered: None,
        };
        let replies = turn.transact(&mut units, Instant::now()).await;
        units.drain(..replies.len());
        Done {
            replies,
            rest: units,
        }
    }
}

impl Turn<'_> {
    async fn transact(&mut self, units: &mut [Unit], since: Instant) -> Vec<Reply> {
        let start = Start {
            is_contended: self.pace.is_contended(),
            ..std::mem::take(&mut self.next)
        };
        let group = self.executor.transact(units, since, start).await;
        self.pace.note(&group, super::now_us().cast_unsigned());
        self.next = group.next;
        if self.pace.is_pause_optional && self.leaves_gap(units) {
            self.pace.pause = Duration::ZERO;
        }
        if !self.pace.pause.is_zero() {
            self.next.assumed = Rows::default();
        }
        group.replies
    }

    /// See [`State::leaves_gap`].
    fn leaves_gap(&self, units: &[Unit]) -> bool {
        let state = self.executor.store.0.lanes.state.lock();
        state.leaves_gap(self.lane, units)
    }

    /// Removes the waiting jobs that fit one commit.
    fn take_group(&mut self) -> VecDeque<Job> {
        let mut state = self.executor.store.0.lanes.state.lock();
        let Entry::Occupied(mut waiting) = state.waiting.entry(self.lane) else {
            return VecDeque::new();
        };
        let (mut ops, mut bytes) = (0, 0);
        let fits = |job: &&Job| {
            (ops, bytes) = (ops + job.ops, bytes + job.bytes);
            ops <= GROUP_OPS_MAX && bytes <= GROUP_BYTES_MAX
        };
        let count = waiting.get().iter().take_while(fits).count().max(1);
        match count == waiting.get().len() {
            true => waiting.remove(),
            false => waiting.get_mut().drain(..count).collect(),
        }
    }

    /// Makes the next group wait for the clients of `jobs`, unless a lone client uses the lane.
    fn expect_back(&mut self, jobs: &VecDeque<Job>) {
        let mut state = self.executor.store.0.lanes.state.lock();
        if self.pace.should_gather() && (jobs.len() > 1 || state.waiting.contains_key(&self.lane)) {
            let (wake, gathered) = oneshot::channel();
            let gathering = Gathering {
                missing: jobs.iter().map(|job| job.client).collect(),
                _wake: wake,
            };
            state.gathering.insert(self.lane, gathering);
            self.gathered = Some((gather_timeout(jobs.len()), gathered));
        }
    }

    /// Puts jobs that were not begun back at the front of the queue.
    fn put_back(&self, jobs: VecDeque<Job>) {
        let mut state = self.executor.store.0.lanes.state.lock();
        for mut job in jobs.into_iter().rev() {
            state.claim(self.lane, &mut job.claims);
            state.waiting.entry(self.lane).or_default().push_front(job);
        }
    }
}

/// Runs the next group of a lane. Dropping the turn starts the one after it.
async fn drive(
    executor: Executor,
    lane: u64,
    claims: Vec<u64>,
    mut pace: Pace,
    next: Start,
    gathered: Option<(Duration, oneshot::Receiver<()>)>,
) {
    let pause = std::mem::take(&mut pace.pause);
    let mut turn = Turn {
        executor: &executor,
        lane,
        claims,
        pace,
        next,
        gathered: None,
    };
    if !pause.is_zero() {
        tokio::time::sleep(pause).await;
    }
    if let Some((timeout, gathered)) = gathered {
        let is_complete = tokio::time::timeout(timeout, gathered).await.is_ok();
        executor.store.0.lanes.state.lock().gathering.remove(&lane);
        turn.pace.note_gathering(is_complete);
    }
    let (mut jobs, now) = (turn.take_group(), Instant::now());
    // The turn releases the claims, even after a panic.
    turn.claims.extend(jobs.iter().flat_map(|job| &job.claims));
    while let Some(job) = jobs.pop_front_if(|job| now - job.queued > RETRY_TIMEOUT) {
        let fail = |unit| executor.fail(unit, &Failure::Contended);
        let replies = job.units.iter().map(fail).collect();
        job.complete(replies, Vec::new());
    }
    let lengths: Vec<usize> = jobs.iter().map(|job| job.units.len()).collect();
    let mut units: Vec<Unit> = jobs
        .iter_mut()
        .flat_map(|job| job.units.drain(..))
        .collect();
    let Some(since) = jobs.front().map(|job| job.queued) else {
        return;
    };
    let mut replies = turn.transact(&mut units, since).await.into_iter();
    // Overwrites of many rows share lanes, whose next commands go to any of them.
    if replies.len() == units.len() && !units.iter().all(Unit::is_overwrite) {
        turn.expect_back(&jobs);
    }
    let (mut units, mut unstarted) = (units.into_iter(), VecDeque::new());
    for (mut job, length) in jobs.into_iter().zip(lengths) {
        let own: Vec<Reply> = replies.by_ref().take(length).collect();
        let rest = units.by_ref().take(length).skip(own.len()).collect();
        if own.is_empty() {
            job.units = rest;
            unstarted.push_back(job);
        } else {
            job.complete(own, rest);
        }
    }
    turn.put_back(unstarted);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::commands::{Call, find};
    use crate::keyspace::Database;

    fn unit(words: &[&str]) -> Unit {
        let args = Vec::from_iter(words.iter().map(|word| Bytes::from(word.to_string())));
        let spec = find(&args[0]).expect("a command");
        Unit::Call(Call::new(spec, args, Database::default()).expect("valid"))
    }

    #[test]
    fn only_a_group_of_other_rows_replaces_the_pause_after_overwrites() {
        let (lanes, set) = (Lanes::default(), |key| unit(&["set", key, ""]));
        let Admission::First(lane, _) = lanes.admit(&mut vec![set("a")], None) else {
            panic!("no lane has the row");
        };
        let leaves_gap = |units: &[Unit]| lanes.state.lock().leaves_gap(lane, units);
        assert!(!leaves_gap(&[set("b")]), "a lone client would be next");
        let _queued = lanes.admit(&mut vec![set("a"), set("c")], None);
        assert!(leaves_gap(&[set("b"), set("d")]));
        assert!(!leaves_gap(&[set("b"), set("c")]));
        assert!(!leaves_gap(&[unit(&["incr", "b"])]));
    }

    #[test]
    fn overwrites_keep_sharing_commits_after_those_that_ran_alone_have_ended() {
        let (lanes, mut keys) = (Lanes::default(), 0..);
        let mut start_lanes = |count| {
            let first = |key: u32| {
                let set = unit(&["set", &key.to_string(), ""]);
                match lanes.admit(&mut vec![set], Some(ShardId::new(1))) {
                    Admission::First(_, claims) => Some(claims),
                    Admission::Queued(_) => None,
                }
            };
            Vec::from_iter(keys.by_ref().take(count).filter_map(first))
        };
        let alone = start_lanes(BUSY_CLAIMS_MIN);
        assert_eq!(alone.len(), BUSY_CLAIMS_MIN);
        assert_eq!(start_lanes(200).len() as u64, SHARED_LANES);
        lanes.state.lock().release(&alone.concat());
        assert_eq!(start_lanes(200).len(), 0);
    }
}
