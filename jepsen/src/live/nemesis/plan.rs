//! Which fault comes when. Pure: the same seed, the same plan.
//!
//! Faults overlap, since that is where bugs are; but a cluster in which half of everything is broken all the time shows
//! nothing. So at most a minority of a chain's members is hurt at any time, what takes all of them has the stage for
//! itself, and after each fault its victims get some time to recover.

use std::collections::BTreeSet;
use std::time::Duration;

use catena_proto::rng::Rng;

use super::{Fault, Kind, Topology};
use crate::live::testbed::Member;

/// Nothing happens at first: clients find their way, and the report has something to compare with.
const QUIET_START: Duration = Duration::from_secs(2);
/// What a victim needs to be a member again: to be found missing, to follow, to be appended.
const RECOVERY: Duration = Duration::from_secs(4);
/// Longest pause between two begins.
const PAUSE_MS_MAX: u64 = 3_000;

/// A fault with its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// When it begins, from the start of the run.
    pub at: Duration,
    /// How long it lasts.
    pub lasts: Duration,
    /// What happens.
    pub fault: Fault,
}

impl Planned {
    fn end(&self) -> Duration {
        self.at + self.lasts
    }

    /// Whether both may be under way at once. Both have taken their places on the time line.
    fn goes_with(&self, other: &Self) -> bool {
        let apart = |one: &Self, next: &Self| next.at >= one.end() + RECOVERY;
        if apart(self, other) || apart(other, self) {
            return true;
        }
        let (mine, theirs) = (self.fault.hurt(), other.fault.hurt());
        let disturbs =
            |one: &Self, other: &BTreeSet<Member>| one.needs_the_stage() && !other.is_empty();
        self.fault.kind != other.fault.kind
            && mine.is_disjoint(&theirs)
            && !disturbs(self, &theirs)
            && !disturbs(other, &mine)
    }

    /// Whether it is bad, or delicate, enough without another victim.
    fn needs_the_stage(&self) -> bool {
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
        )
    }
}

/// How long a fault of that kind lasts, in milliseconds: from what nobody should notice to what the masters act on.
const fn lasts_ms(kind: Kind) -> (u64, u64) {
    match kind {
        // All nodes, one after the other, each waited for.
        Kind::RollingRestart => (15_000, 30_000),
        Kind::MastersDead => (5_000, 20_000),
        Kind::PowerCut => (500, 4_000),
        Kind::Clock | Kind::StoreGone => (2_000, 15_000),
        Kind::DiskLies | Kind::OldDisk | Kind::Churn => (2_000, 8_000),
        Kind::BitFlip | Kind::Emptied => (200, 3_000),
        _ => (300, 8_000),
    }
}

/// Plans the faults of a run of that length. Each has ended, and its victims had time, before the run's end.
///
/// Every kind comes once before any comes twice.
#[must_use]
pub fn plan(seed: u64, kinds: &[Kind], shape: &Topology, length: Duration) -> Vec<Planned> {
    let mut rng = Rng::new(seed);
    let mut planned: Vec<Planned> = Vec::new();
    let mut bag: Vec<Kind> = Vec::new();
    let mut at = QUIET_START;
    // Kinds in a row that found no place: when none of them does, the run is full.
    let mut without_place = 0;
    while without_place < kinds.len() {
        if bag.is_empty() {
            bag = kinds.to_vec();
        }
        let kind = bag.swap_remove(rng.index(bag.len()));
        let Some(fault) = Fault::draw(kind, shape, &mut rng) else {
            without_place += 1;
            continue;
        };
        let (least, most) = lasts_ms(kind);
        // In a short run no fault takes all the time.
        let lasts = Duration::from_millis(least + rng.below(most - least)).min(length / 4);
        let mut next = Planned { at, lasts, fault };
        while let Some(end) = in_its_way(&next, &planned, shape) {
            next.at = end;
        }
        if next.end() + RECOVERY > length {
            without_place += 1;
            continue;
        }
        without_place = 0;
        at = next.at + Duration::from_millis(rng.below(PAUSE_MS_MAX));
        planned.push(next);
    }
    planned.sort_by_key(|planned| planned.at);
    planned
}

/// The end of one that has to be over first.
fn in_its_way(next: &Planned, planned: &[Planned], shape: &Topology) -> Option<Duration> {
    let clash = planned.iter().find(|other| !next.goes_with(other));
    if let Some(other) = clash {
        return Some(other.end() + RECOVERY);
    }
    let beside: Vec<&Planned> = planned
        .iter()
        .filter(|other| other.at < next.end() + RECOVERY && next.at < other.end() + RECOVERY)
        .collect();
    let hurt = |planned: &Planned| {
        let hurt = planned.fault.hurt();
        hurt.iter().filter(|m| matches!(m, Member::Node(_))).count()
    };
    // What takes everybody down is alone already.
    let others: usize = beside.iter().map(|other| hurt(other)).sum();
    let spare = (shape.replicas.saturating_sub(1) / 2).max(1);
    if hurt(next) == 0 || others == 0 || others + hurt(next) <= spare {
        return None;
    }
    let hurting = beside.iter().filter(|other| hurt(other) > 0);
    hurting.map(|other| other.end() + RECOVERY).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape() -> Topology {
        Topology {
            nodes: vec![1, 2, 3, 4],
            masters: vec![1, 2, 3],
            replicas: 3,
        }
    }

    const MINUTES: Duration = Duration::from_secs(300);

    #[test]
    fn the_same_seed_plans_the_same() {
        let text = |seed| format!("{:?}", plan(seed, Kind::ALL, &shape(), MINUTES));
        assert_eq!(text(7), text(7));
        assert_ne!(text(7), text(8));
    }

    #[test]
    fn everything_has_ended_in_time_and_every_kind_had_its_turn() {
        for seed in 0..200 {
            let planned = plan(seed, Kind::ALL, &shape(), 2 * MINUTES);
            for one in &planned {
                assert!(one.at >= QUIET_START && one.end() + RECOVERY <= 2 * MINUTES);
            }
            for kind in Kind::ALL {
                let came = planned.iter().any(|one| one.fault.kind == *kind);
                assert!(came, "seed {seed}: {kind} never came");
            }
        }
    }

    #[test]
    fn a_chain_is_never_hurt_beyond_a_minority_but_by_a_fault_that_means_to() {
        for seed in 0..200 {
            let planned = plan(seed, Kind::ALL, &shape(), MINUTES);
            let all_at_once =
                |one: &&Planned| !matches!(one.fault.kind, Kind::PowerCut | Kind::RollingRestart);
            // Somebody's begin is when most are hurt.
            for moment in &planned {
                let under_way = planned.iter().filter(all_at_once);
                let under_way =
                    under_way.filter(|one| one.at <= moment.at && moment.at < one.end());
                let nodes: BTreeSet<Member> = under_way.flat_map(|one| one.fault.hurt()).collect();
                let nodes = nodes.iter().filter(|m| matches!(m, Member::Node(_)));
                assert!(nodes.count() <= 1, "seed {seed} at {:?}", moment.at);
            }
        }
    }

    #[test]
    fn a_short_run_has_faults_too_and_one_without_masters_has_others() {
        let length = Duration::from_secs(20);
        let kinds = [Kind::Kill, Kind::Stop, Kind::Partition];
        for seed in 0..100 {
            assert!(plan(seed, &kinds, &shape(), length).len() >= 2, "{seed}");
        }
        let nobody = Topology {
            masters: Vec::new(),
            ..shape()
        };
        assert_eq!(plan(1, &[Kind::MastersDead], &nobody, MINUTES), []);
        assert!(!plan(1, Kind::ALL, &nobody, MINUTES).is_empty());
        assert_eq!(plan(1, &[], &shape(), MINUTES), []);
    }
}
