//! Schedules faults. Pure: the same seed yields the same schedule.
//!
//! Faults overlap, because that is where bugs hide, but a cluster that is always half broken shows
//! nothing. So at most a minority of a chain's members is impaired at a time, a fault that hits all
//! of them runs alone, and victims get time to recover after each fault.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::rng::Rng;

use super::{Fault, Kind, Topology};
use crate::live::testbed::Member;

/// The fault-free time at the start of a run, in which clients connect and the report gets a
/// baseline.
const QUIET_START: Duration = Duration::from_secs(2);
/// Time that a victim needs to be detected as failed, catch up as a learner and rejoin its chains.
const RECOVERY: Duration = Duration::from_secs(4);
/// Maximum pause between the starts of two faults.
const PAUSE_MS_MAX: u64 = 3_000;
/// Maximum number of splits in a run. A split is never healed, and each chain prolongs every
/// recovery.
const SPLITS_MAX: usize = 24;

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// The start time, relative to the start of the run.
    pub at: Duration,
    /// The time from the fault's start until it is healed.
    pub lasts: Duration,
    /// The fault to inject, with its victims and parameters.
    pub fault: Fault,
}

impl Planned {
    fn end(&self) -> Duration {
        self.at + self.lasts
    }

    /// Returns true if the two faults can both run at their scheduled times.
    fn is_compatible_with(&self, other: &Self) -> bool {
        let apart = |one: &Self, next: &Self| next.at >= one.end() + RECOVERY;
        if apart(self, other) || apart(other, self) {
            return true;
        }
        let (mine, theirs) = (self.fault.impaired(), other.fault.impaired());
        let disturbs =
            |one: &Self, other: &BTreeSet<Member>| one.is_exclusive() && !other.is_empty();
        self.fault.kind != other.fault.kind
            && mine.is_disjoint(&theirs)
            && !disturbs(self, &theirs)
            && !disturbs(other, &mine)
    }

    /// Returns true if the fault must not overlap with another one that degrades or stops a member.
    fn is_exclusive(&self) -> bool {
        !matches!(
            self.fault.kind,
            Kind::Kill
                | Kind::Stop
                | Kind::MastersDead
                | Kind::StoreGone
                | Kind::Clock
                | Kind::Loss
                | Kind::Delay
                | Kind::Bandwidth
                | Kind::Partition
                | Kind::OneWay
                | Kind::DiskFull
                | Kind::DiskSlow
                | Kind::MasterDiskHangs
                | Kind::MasterDiskSlow
                | Kind::Split
                | Kind::SplitKill
                | Kind::Merge
                | Kind::MergeKill
                | Kind::MergeStop
                | Kind::MergePartition
        )
    }
}

/// Returns the range of a fault's duration in milliseconds: from unnoticeable to long enough for
/// the masters to react.
const fn lasts_ms(kind: Kind) -> (u64, u64) {
    match kind {
        // Long enough to restart every node and wait for each.
        Kind::RollingRestart | Kind::RollingReplace => (15_000, 30_000),
        Kind::OutageThenDisk => (12_000, 16_000),
        Kind::MastersDead => (5_000, 20_000),
        // Longer than the time within which the chains must heal.
        Kind::HostStop | Kind::HostDiskHangs | Kind::Pattern => (6_500, 9_000),
        Kind::PowerCut => (500, 4_000),
        Kind::Clock | Kind::StoreGone => (2_000, 15_000),
        Kind::DiskLies | Kind::OldDisk | Kind::Churn => (2_000, 8_000),
        Kind::Split | Kind::SplitKill => (3_000, 8_000),
        Kind::Merge | Kind::MergeKill | Kind::MergeStop | Kind::MergePartition => (4_000, 9_000),
        Kind::BitFlip | Kind::Emptied => (200, 3_000),
        _ => (300, 8_000),
    }
}

/// Schedules the faults for a run of `length`. Every fault ends, and its victims have time to
/// recover, before the run ends.
///
/// Each kind is drawn once before any is drawn again.
#[must_use]
pub fn plan(seed: u64, kinds: &[Kind], topology: &Topology, length: Duration) -> Vec<Planned> {
    let mut rng = Rng::new(seed);
    let mut planned: Vec<Planned> = Vec::new();
    let (mut kinds, mut bag) = (kinds.to_vec(), Vec::new());
    let mut at = QUIET_START;
    // Consecutive kinds that did not fit. The schedule is full when none fits.
    let mut misses = 0;
    while misses < kinds.len() {
        if bag.is_empty() {
            bag.clone_from(&kinds);
        }
        let kind = bag.swap_remove(rng.index(bag.len()));
        let splits = || {
            planned
                .iter()
                .filter(|step| step.fault.kind.is_split())
                .count()
        };
        if kind.is_split() && splits() == SPLITS_MAX {
            kinds.retain(|kind| !kind.is_split());
            bag.retain(|kind| !kind.is_split());
            continue;
        }
        let Some(fault) = Fault::draw(kind, topology, &mut rng) else {
            misses += 1;
            continue;
        };
        let (min_ms, max_ms) = lasts_ms(kind);
        // In a short run, no single fault may take most of the time.
        let lasts = Duration::from_millis(min_ms + rng.below(max_ms - min_ms)).min(length / 4);
        let mut next = Planned { at, lasts, fault };
        while let Some(end) = blocked_until(&next, &planned, topology) {
            next.at = end;
        }
        if next.end() + RECOVERY > length {
            misses += 1;
            continue;
        }
        misses = 0;
        at = next.at + Duration::from_millis(rng.below(PAUSE_MS_MAX));
        planned.push(next);
    }
    planned.sort_by_key(|planned| planned.at);
    planned
}

/// Returns the time until which `next` must be postponed, or `None` if nothing conflicts with it.
fn blocked_until(next: &Planned, planned: &[Planned], topology: &Topology) -> Option<Duration> {
    let clash = planned.iter().find(|other| !next.is_compatible_with(other));
    if let Some(other) = clash {
        return Some(other.end() + RECOVERY);
    }
    let overlapping: Vec<&Planned> = planned
        .iter()
        .filter(|other| other.at < next.end() + RECOVERY && next.at < other.end() + RECOVERY)
        .collect();
    let impaired = |planned: &Planned| {
        let impaired = planned.fault.impaired();
        impaired
            .iter()
            .filter(|m| matches!(m, Member::Node(_)))
            .count()
    };
    // Faults that hit every node already run alone.
    let others: usize = overlapping.iter().map(|other| impaired(other)).sum();
    let spare = (topology.replicas.saturating_sub(1) / 2).max(1);
    if impaired(next) == 0 || others == 0 || others + impaired(next) <= spare {
        return None;
    }
    let impairing = overlapping.iter().filter(|other| impaired(other) > 0);
    impairing.map(|other| other.end() + RECOVERY).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology() -> Topology {
        Topology {
            nodes: vec![1, 2, 3, 4],
            masters: vec![1, 2, 3],
            replicas: 3,
        }
    }

    const MINUTES: Duration = Duration::from_secs(300);

    #[test]
    fn the_same_seed_yields_the_same_schedule() {
        let text = |seed| format!("{:?}", plan(seed, Kind::ALL, &topology(), MINUTES));
        assert_eq!(text(7), text(7));
        assert_ne!(text(7), text(8));
    }

    #[test]
    fn every_fault_ends_in_time_and_every_kind_is_scheduled() {
        let (named, usual): (Vec<Kind>, _) =
            Kind::ALL.iter().partition(|kind| kind.is_on_request());
        for (seed, kinds) in (0..200).flat_map(|seed| [(seed, &named), (seed, &usual)]) {
            let planned = plan(seed, kinds, &topology(), 2 * MINUTES);
            for one in &planned {
                assert!(one.at >= QUIET_START && one.end() + RECOVERY <= 2 * MINUTES);
            }
            for kind in kinds {
                let is_scheduled = planned.iter().any(|one| one.fault.kind == *kind);
                assert!(is_scheduled, "seed {seed}: {kind} was never scheduled");
            }
        }
    }

    #[test]
    fn only_cluster_wide_faults_impair_more_than_a_minority() {
        for seed in 0..200 {
            let planned = plan(seed, Kind::ALL, &topology(), MINUTES);
            let all_at_once = |one: &&Planned| {
                !matches!(
                    one.fault.kind,
                    Kind::PowerCut | Kind::RollingRestart | Kind::Pattern
                ) && !one.fault.kind.is_on_request()
            };
            // The number of impaired members peaks at the start of some fault.
            for moment in &planned {
                let active = planned.iter().filter(all_at_once);
                let active = active.filter(|one| one.at <= moment.at && moment.at < one.end());
                let nodes: BTreeSet<Member> = active.flat_map(|one| one.fault.impaired()).collect();
                let nodes = nodes.iter().filter(|m| matches!(m, Member::Node(_)));
                assert!(nodes.count() <= 1, "seed {seed} at {:?}", moment.at);
            }
        }
    }

    #[test]
    fn splits_are_bounded_and_the_other_faults_go_on() {
        let kinds = [Kind::Split, Kind::SplitKill, Kind::Stop];
        let planned = plan(1, &kinds, &topology(), 12 * MINUTES);
        let splits = planned.iter().filter(|one| one.fault.kind.is_split());
        assert_eq!(splits.count(), SPLITS_MAX);
        assert!(planned.last().is_some_and(|one| one.at > 11 * MINUTES));
    }

    #[test]
    fn short_runs_and_runs_without_masters_get_faults() {
        let length = Duration::from_secs(20);
        let kinds = [Kind::Kill, Kind::Stop, Kind::Partition];
        for seed in 0..100 {
            assert!(plan(seed, &kinds, &topology(), length).len() >= 2, "{seed}");
        }
        let no_masters = Topology {
            masters: Vec::new(),
            ..topology()
        };
        assert_eq!(plan(1, &[Kind::MastersDead], &no_masters, MINUTES), []);
        assert!(!plan(1, Kind::ALL, &no_masters, MINUTES).is_empty());
        assert_eq!(plan(1, &[], &topology(), MINUTES), []);
    }
}
