//! The slowest requests of each second, with the time that each of their stages took.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use super::names::{Client, Key};

/// The time from which a request is slow, as by default in Redis.
pub const SLOW_MIN: Duration = Duration::from_millis(10);
/// The keys that are kept of one request.
pub(super) const KEYS_MAX: usize = 8;
/// The requests that are kept of one second. When all are slow, the log still covers a minute.
const PER_TICK_MAX: usize = 4;
const REQUESTS_MAX: usize = 64 * PER_TICK_MAX;

/// The wait that a request is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Its turn: behind earlier requests of its connection, or under a rate limit.
    Queue,
    /// Its rows.
    Read,
    /// The node's disk, for rows that are not in memory.
    Disk,
    /// A commit: its own, or that of a write which it must see.
    Commit,
    /// Room or time to send its response.
    Reply,
}

const STAGE_NAMES: [&str; 5] = ["queue", "read", "disk", "commit", "reply"];

/// The time that a request has spent in each stage.
#[derive(Clone, Copy, Debug)]
pub struct Stages {
    spent_us: [u32; STAGE_NAMES.len()],
    current: Stage,
}

impl Stages {
    /// Returns the stages of a request that has queued for `queued`, and is now in `stage`.
    #[inline]
    #[must_use]
    pub fn after(queued: Duration, stage: Stage) -> Self {
        let mut spent_us = [0; STAGE_NAMES.len()];
        spent_us[Stage::Queue as usize] = micros(queued);
        let current = stage;
        Self { spent_us, current }
    }

    /// Returns the stage that the request is in.
    #[must_use]
    pub const fn current(&self) -> Stage {
        self.current
    }

    /// Ends the current stage, `elapsed` after the request began to queue.
    pub fn enter(&mut self, next: Stage, elapsed: Duration) {
        let earlier_us: u32 = self.spent_us.iter().sum();
        self.spent_us[self.current as usize] += micros(elapsed).saturating_sub(earlier_us);
        self.current = next;
    }

    /// Returns the time of the stages that have ended.
    #[must_use]
    pub fn total(&self) -> Duration {
        Duration::from_micros(self.spent_us.iter().sum::<u32>().into())
    }

    /// Returns the name and the microseconds of each stage that took any time.
    pub fn spent_us(&self) -> impl Iterator<Item = (&'static str, u32)> {
        let all = STAGE_NAMES.into_iter().zip(self.spent_us);
        all.filter(|(_, us)| *us > 0)
    }
}

#[inline]
fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

/// A request that took at least [`SLOW_MIN`]. It has no value and no other argument.
#[derive(Clone, Debug)]
pub struct SlowRequest {
    /// A number that grows with each request of the same API.
    pub id: u64,
    /// The sender.
    pub client: Client,
    /// The name of the command or the method.
    pub operation: &'static str,
    /// The first of its keys.
    pub keys: Vec<Key>,
    /// Its time.
    pub stages: Stages,
    /// The time of its response.
    pub ended: SystemTime,
}

#[derive(Debug, Default)]
pub(super) struct SlowLog {
    /// The newest first.
    requests: VecDeque<SlowRequest>,
    /// The number of those that belong to the current second.
    current: usize,
    next_id: u64,
}

impl SlowLog {
    pub(super) fn add(&mut self, request: SlowRequest) {
        let id = self.next_id;
        self.next_id += 1;
        self.requests.push_front(SlowRequest { id, ..request });
        match self.fastest().filter(|_| self.current == PER_TICK_MAX) {
            Some((at, _)) => drop(self.requests.remove(at)),
            None => self.current += 1,
        }
        self.requests.truncate(REQUESTS_MAX);
    }

    /// Returns the time that a request must exceed to stay in the log.
    pub(super) fn floor(&self) -> Duration {
        let times = self.times().take(self.current);
        let least = times.min().filter(|_| self.current == PER_TICK_MAX);
        least.unwrap_or_default()
    }

    /// Returns the position and time of the fastest among a new request and those of its second.
    fn fastest(&self) -> Option<(usize, Duration)> {
        let times = self.times().take(self.current + 1).enumerate();
        times.min_by_key(|(_, time)| *time)
    }

    fn times(&self) -> impl Iterator<Item = Duration> {
        self.requests.iter().map(|request| request.stages.total())
    }

    pub(super) const fn tick(&mut self) {
        self.current = 0;
    }

    pub(super) fn clear(&mut self) {
        (self.requests, self.current) = Default::default();
    }

    pub(super) fn list(&self) -> Vec<SlowRequest> {
        self.requests.iter().cloned().collect()
    }
}
