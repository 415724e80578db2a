//! The candidates of a sample that are evicted next, and the weight that they give their shard.

use std::collections::VecDeque;
use std::time::Duration;

use catena_proto::quota::Policy;
use catena_proto::rng::Rng;
use catena_proto::time::Mono;

use super::candidate::{Candidate, ranks_by_use};
use crate::space::quota::PROBE_BYTES;

/// Candidates for each victim. More would be closer to exact LRU, and cost more reads.
const CANDIDATES_PER_VICTIM: usize = 4;
/// The time after which an excess that is too small for the next victim counts twice.
const DOUBLES_EVERY: Duration = Duration::from_millis(100);
/// The idle times and TTLs that make a difference between shards, in seconds.
const SECONDS_MIN: f64 = 0.1;
const SECONDS_MAX: f64 = 1e8;

/// The keys that a shard evicts next, in order.
#[derive(Debug)]
pub(crate) struct Victims {
    queue: VecDeque<Candidate>,
    rng: Rng,
    /// The time since which an excess has been too small for the next victim, and the excess that
    /// would have been enough, in bytes.
    deferred: Option<(Mono, u64)>,
}

impl Victims {
    pub(crate) const fn new(seed: u64) -> Self {
        Self {
            queue: VecDeque::new(),
            rng: Rng::new(seed),
            deferred: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Replaces the victims with the first candidates of `sample`. Returns their median rank.
    pub(crate) fn choose_from(&mut self, mut sample: Vec<Candidate>) -> Option<Mono> {
        // Of the keys whose uses are forgotten, the one that was written first goes first.
        sample.sort_unstable_by_key(|candidate| (candidate.rank, candidate.version));
        sample.truncate(sample.len().div_ceil(CANDIDATES_PER_VICTIM));
        sample.shrink_to_fit();
        self.queue = sample.into();
        Some(self.queue.get(self.queue.len() / 2)?.rank)
    }

    /// Removes and returns the victims that free about `excess_bytes`.
    ///
    /// An excess below the size of one victim is rounded at random. If every shard rounded its share
    /// up, they would together free far too much. An excess that remains is rounded up in the end.
    pub(crate) fn take(&mut self, excess_bytes: u64, now: Mono) -> Vec<Candidate> {
        let (mut taken, mut left) = (Vec::new(), excess_bytes);
        while let Some(victim) = self.queue.pop_front_if(|next| next.bytes <= left) {
            left -= victim.bytes;
            taken.push(victim);
        }
        let deferred = self.deferred.take();
        if let Some(next) = self
            .queue
            .front()
            .filter(|_| taken.is_empty() && left > PROBE_BYTES)
        {
            let (since, enough) = deferred.unwrap_or_else(|| (now, self.rng.below(next.bytes) + 1));
            let doublings = now.since(since).div_duration_f64(DOUBLES_EVERY) as u32;
            if left >= enough.unbounded_shr(doublings) {
                taken.extend(self.queue.pop_front());
            } else {
                self.deferred = Some((since, enough));
            }
        }
        taken
    }
}

/// Returns the factor on a shard's size by which the shards of a prefix divide its excess, if the
/// shard's victims have this rank.
///
/// It grows with time, so a shard that has been spared is sampled again sooner or later.
pub(crate) fn coldness(policy: Policy, rank: Mono, now: Mono) -> f64 {
    let squared = |span: Duration| span.as_secs_f64().clamp(SECONDS_MIN, SECONDS_MAX).powi(2);
    if ranks_by_use(policy) {
        squared(now.since(rank))
    } else {
        1.0 / squared(rank.since(now))
    }
}
