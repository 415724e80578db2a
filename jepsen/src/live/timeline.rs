//! The run over time, in a bounded number of slots: what was answered and how fast, and who served.
//!
//! A run of any length keeps `SLOTS_MAX` slots: when they are full, each two
//! become one and a slot lasts twice as long. So everything in a slot can be added.

#![allow(clippy::disallowed_methods, reason = "runtime: reads the clock")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::latencies::Latencies;
use super::testbed::Member;

#[doc(hidden)]
pub use crate::compat::harness::timeline::*;

/// Most slots: about as many as a chart can show.
const SLOTS_MAX: usize = 480;
/// How long a slot lasts at first.
const SLOT_FIRST: Duration = Duration::from_millis(500);

/// How an operation ended, as far as a chart cares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    /// Answered.
    Ok,
    /// Definitely not done.
    Failed,
    /// Perhaps done.
    Unknown,
}

/// What a look at a member showed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberState {
    /// It does its part: all its replicas serve; it leads, or follows a leader.
    Serves,
    /// It answers, and has nothing to do: a spare.
    Spare,
    /// It answers, and does not do its part.
    Waits,
    /// It does not answer.
    Silent,
}

/// Reads, or writes, in a slot.
#[derive(Clone, Debug, Default)]
pub struct OpStats {
    /// Answered.
    pub ok: u64,
    /// Definitely not done.
    pub failed: u64,
    /// Perhaps done.
    pub unknown: u64,
    /// Latencies of what was answered.
    pub latencies: Latencies,
}

/// A stretch of time.
#[derive(Clone, Debug, Default)]
pub struct Slot {
    /// Gets and scans.
    pub reads: OpStats,
    /// Everything else.
    pub writes: OpStats,
    /// How often each member was seen in each state, in the order of [`MemberState`].
    pub members: BTreeMap<Member, [u32; 4]>,
}

/// How often a role was looked for, and how often somebody filled it and served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// Looks.
    pub looked: u64,
    /// Looks that found it filled.
    pub served: u64,
}

impl Availability {
    /// Of 100; `None` without a look.
    #[must_use]
    pub fn percent(self) -> Option<f64> {
        (self.looked > 0).then(|| self.served as f64 * 100.0 / self.looked as f64)
    }
}

/// The run so far.
#[derive(Clone, Debug)]
pub struct TimeSeries {
    /// How long a slot lasts.
    pub slot: Duration,
    /// From the start of the run on.
    pub slots: Vec<Slot>,
    /// Availability of each role.
    pub roles: BTreeMap<&'static str, Availability>,
}

/// See the module.
#[derive(Debug)]
pub struct Timeline {
    began: Instant,
    record: Mutex<TimeSeries>,
}

impl Timeline {
    /// Begins now.
    #[must_use]
    pub fn new(began: Instant) -> Self {
        let record = TimeSeries {
            slot: SLOT_FIRST,
            slots: Vec::new(),
            roles: BTreeMap::new(),
        };
        Self {
            began,
            record: Mutex::new(record),
        }
    }

    /// Counts an operation that ended now.
    pub fn record_operation(&self, is_read: bool, done: OpOutcome, took: Duration) {
        let at = self.began.elapsed();
        let mut record = self.record.lock();
        let slot = record.slot_at(at);
        let side = if is_read {
            &mut slot.reads
        } else {
            &mut slot.writes
        };
        match done {
            OpOutcome::Ok => {
                side.ok += 1;
                side.latencies
                    .add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
            }
            OpOutcome::Failed => side.failed += 1,
            OpOutcome::Unknown => side.unknown += 1,
        }
    }

    /// Counts a look at every member, and at who fills which role.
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
        for (member, sight) in members {
            slot.members.entry(member).or_default()[sight as usize] += 1;
        }
    }

    /// What there is so far.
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

    /// Makes each two slots one.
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

    /// Everything that was answered, failed, and is unknown: of reads, then of writes.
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
        for (member, sights) in other.members {
            let sums = self.members.entry(member).or_default();
            for (sum, sight) in sums.iter_mut().zip(sights) {
                *sum += sight;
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
