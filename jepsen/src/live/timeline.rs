//! A time series of a run in bounded memory: operation counts, latencies and member states.
//!
//! A run of any length has at most `SLOTS_MAX` time slots. When they are used up, adjacent pairs
//! are merged and the slot duration doubles, so everything in a slot must be additive.

#![allow(clippy::disallowed_methods, reason = "runtime: reads the clock")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::latencies::Latencies;
use super::testbed::Member;

/// Maximum number of slots: about as many as a chart can show.
const SLOTS_MAX: usize = 480;
/// The initial duration of a slot.
const INITIAL_SLOT: Duration = Duration::from_millis(500);

/// The outcome of an operation, without its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    /// The operation succeeded.
    Ok,
    /// The operation failed without effect.
    Failed,
    /// The operation may or may not have taken effect.
    Unknown,
}

/// The state of a member, as seen by a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// A node whose replicas all serve, or a master that knows a leader.
    Serves,
    /// A node that responds and has no replicas.
    Spare,
    /// The member responds but is not serving.
    Waits,
    /// The member does not respond.
    Silent,
}

/// Counts and latencies of the reads, or of the writes, in a slot.
#[derive(Clone, Debug, Default)]
pub struct OpStats {
    /// The number of operations that succeeded.
    pub ok: u64,
    /// The number of operations that failed without effect.
    pub failed: u64,
    /// The number of operations that may or may not have taken effect.
    pub unknown: u64,
    /// Latencies of the successful operations.
    pub latencies: Latencies,
}

/// The statistics of one time slot.
#[derive(Clone, Debug, Default)]
pub struct Slot {
    /// The statistics of gets and scans.
    pub reads: OpStats,
    /// The statistics of all operations other than gets and scans.
    pub writes: OpStats,
    /// The number of probes that saw each member in each state, in the order of [`MemberState`].
    pub members: BTreeMap<Member, [u32; 4]>,
}

/// The availability of a role, such as the head of a chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// Number of times that the role was probed.
    pub looked: u64,
    /// Number of probes that found the role filled and serving.
    pub served: u64,
}

impl Availability {
    /// Returns the availability in percent, or `None` without probes.
    #[must_use]
    pub fn percent(self) -> Option<f64> {
        (self.looked > 0).then(|| self.served as f64 * 100.0 / self.looked as f64)
    }
}

/// The statistics of a run over time.
#[derive(Clone, Debug)]
pub struct TimeSeries {
    /// The duration of each slot.
    pub slot: Duration,
    /// The slots, from the start of the run.
    pub slots: Vec<Slot>,
    /// Availability of each role.
    pub roles: BTreeMap<&'static str, Availability>,
}

/// A thread-safe recorder of a [`TimeSeries`].
#[derive(Debug)]
pub struct Timeline {
    began: Instant,
    record: Mutex<TimeSeries>,
}

impl Timeline {
    /// Creates an empty timeline that starts at `began`.
    #[must_use]
    pub fn new(began: Instant) -> Self {
        let record = TimeSeries {
            slot: INITIAL_SLOT,
            slots: Vec::new(),
            roles: BTreeMap::new(),
        };
        Self {
            began,
            record: Mutex::new(record),
        }
    }

    /// Records an operation that has just completed.
    pub fn record_operation(&self, is_read: bool, outcome: OpOutcome, latency: Duration) {
        let at = self.began.elapsed();
        let mut record = self.record.lock();
        let slot = record.slot_at(at);
        let stats = if is_read {
            &mut slot.reads
        } else {
            &mut slot.writes
        };
        match outcome {
            OpOutcome::Ok => {
                stats.ok += 1;
                stats
                    .latencies
                    .add(u64::try_from(latency.as_micros()).unwrap_or(u64::MAX));
            }
            OpOutcome::Failed => stats.failed += 1,
            OpOutcome::Unknown => stats.unknown += 1,
        }
    }

    /// Records one probe of the members' states and the roles' availability.
    pub fn record_probe(
        &self,
        members: impl IntoIterator<Item = (Member, MemberState)>,
        roles: impl IntoIterator<Item = (&'static str, Availability)>,
    ) {
        let at = self.began.elapsed();
        let mut record = self.record.lock();
        for (role, share) in roles {
            let sum = record.roles.entry(role).or_default();
            sum.looked += share.looked;
            sum.served += share.served;
        }
        let slot = record.slot_at(at);
        for (member, state) in members {
            slot.members.entry(member).or_default()[state as usize] += 1;
        }
    }

    /// Returns a copy of the time series.
    #[must_use]
    pub fn snapshot(&self) -> TimeSeries {
        self.record.lock().clone()
    }
}

impl TimeSeries {
    fn slot_at(&mut self, at: Duration) -> &mut Slot {
        let index = |slot: Duration| usize::try_from(at.as_nanos() / slot.as_nanos().max(1));
        while index(self.slot).unwrap_or(usize::MAX) >= SLOTS_MAX {
            self.halve();
        }
        let index = index(self.slot).unwrap_or(0);
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, Slot::default);
        }
        &mut self.slots[index]
    }

    /// Merges adjacent pairs of slots.
    fn halve(&mut self) {
        self.slot *= 2;
        let mut old = std::mem::take(&mut self.slots).into_iter();
        while let Some(mut slot) = old.next() {
            if let Some(next) = old.next() {
                slot.merge(next);
            }
            self.slots.push(slot);
        }
    }

    /// Returns the totals over all slots: of reads, then of writes.
    #[must_use]
    pub fn totals(&self) -> [OpStats; 2] {
        let mut all = Slot::default();
        for slot in &self.slots {
            all.reads.merge(&slot.reads);
            all.writes.merge(&slot.writes);
        }
        [all.reads, all.writes]
    }
}

impl Slot {
    fn merge(&mut self, other: Self) {
        self.reads.merge(&other.reads);
        self.writes.merge(&other.writes);
        for (member, states) in other.members {
            let sums = self.members.entry(member).or_default();
            for (sum, state) in sums.iter_mut().zip(states) {
                *sum += state;
            }
        }
    }
}

impl OpStats {
    fn merge(&mut self, other: &Self) {
        self.ok += other.ok;
        self.failed += other.failed;
        self.unknown += other.unknown;
        self.latencies.merge(&other.latencies);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_run_keeps_few_slots_and_loses_no_operation() {
        let mut record = Timeline::new(Instant::now()).snapshot();
        for second in 0..36_000 {
            let slot = record.slot_at(Duration::from_secs(second));
            slot.reads.ok += 1;
            slot.reads.latencies.add(1_000);
        }
        assert!(record.slots.len() <= SLOTS_MAX);
        assert!(record.slot * SLOTS_MAX as u32 >= Duration::from_secs(36_000));
        let [reads, writes] = record.totals();
        assert_eq!((reads.ok, writes.ok), (36_000, 0));
        assert!(reads.latencies.quantile(0.5).is_some_and(|us| us < 1_100.0));
    }
}
