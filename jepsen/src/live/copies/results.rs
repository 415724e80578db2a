//! The results of the workload, and the faults that limit what a copy promises. Pure.

use std::collections::{BTreeMap, VecDeque};

use super::history::Span;
use super::methods::Method;
use crate::live::nemesis::Kind;
use crate::live::summary::{FaultRecord, FinalCheck};

/// Number of violations of one check that are shown.
const VIOLATIONS_SHOWN: usize = 3;
/// Number of faults that are remembered: more than a run injects within the backup's retention.
const DISTURBANCES_KEPT: usize = 1_000;
/// The distance from a fault at which it still matters. Its records may be uploaded after an outage
/// of the store, and are replayed until the next full copy.
const REACH_MS: u64 = 30_000;

/// The first violations of a check, and their number.
#[derive(Debug, Default)]
pub(super) struct Violations {
    count: usize,
    first: Vec<String>,
}

impl Violations {
    pub(super) fn add(&mut self, violation: String) {
        self.count += 1;
        if self.first.len() < VIOLATIONS_SHOWN {
            self.first.push(violation);
        }
    }

    fn check(&self, promise: &'static str, mut detail: String) -> FinalCheck {
        if self.count > 0 {
            detail += &format!("; {} wrong:\n{}", self.count, self.first.join("\n"));
        }
        FinalCheck {
            promise,
            is_kept: self.count == 0,
            detail,
        }
    }
}

/// The attempts of one method.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    pub(super) succeeded: u64,
    /// The successes whose time was not checked, because a clock was wrong.
    pub(super) untimed: u64,
    pub(super) failed: u64,
    pub(super) violations: Violations,
}

#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) attempts: BTreeMap<Method, Attempts>,
    pub(super) gaps: Violations,
    /// The end of the last gap that was judged.
    judged_ms: u64,
    excused_gaps: u64,
    /// Lost writes, and faults that could not be injected or healed.
    pub(super) findings: Violations,
    pub(super) faults: Vec<FaultRecord>,
}

impl Results {
    /// Judges the gaps between the restorable `spans` that ended before `before_ms`.
    pub(super) fn judge_gaps(&mut self, spans: &[Span], before_ms: u64, faults: &Disturbances) {
        for pair in spans.windows(2) {
            let gap = Span::new(pair[0].to_ms, pair[1].from_ms);
            if gap.to_ms <= self.judged_ms || gap.to_ms > before_ms {
                continue;
            }
            self.judged_ms = gap.to_ms;
            if faults.may_cause_gap(gap) {
                self.excused_gaps += 1;
            } else {
                let (ms, from_ms) = (gap.to_ms.saturating_sub(gap.from_ms), gap.from_ms);
                self.gaps
                    .add(format!("{ms} ms from {from_ms} cannot be restored"));
            }
        }
    }

    pub(super) fn checks(&self, writes: u64) -> Vec<FinalCheck> {
        let methods = self.attempts.iter().map(|(method, attempts)| {
            let mut detail = format!(
                "{} succeeded, {} failed and said so",
                attempts.succeeded, attempts.failed
            );
            if attempts.untimed > 0 {
                detail += &format!("; {} not checked for their time", attempts.untimed);
            }
            attempts.violations.check(method.promise(), detail)
        });
        let excused = format!(
            "{} allowed by wrong clocks or lost disks",
            self.excused_gaps
        );
        let others = [
            self.gaps.check("the backup has no gaps", excused),
            (self.findings).check("the copied keys were written", format!("{writes} writes")),
        ];
        methods.chain(others).collect()
    }
}

/// The recent faults, each with its number in the schedule.
#[derive(Clone, Debug, Default)]
pub(super) struct Disturbances(VecDeque<(usize, Kind, Span)>);

impl Disturbances {
    pub(super) fn begin(&mut self, number: usize, kind: Kind, now_ms: u64) {
        if self.0.len() == DISTURBANCES_KEPT {
            self.0.pop_front();
        }
        self.0
            .push_back((number, kind, Span::new(now_ms, u64::MAX)));
    }

    pub(super) fn end(&mut self, number: usize, now_ms: u64) {
        if let Some((.., span)) = self.0.iter_mut().rfind(|fault| fault.0 == number) {
            span.to_ms = now_ms;
        }
    }

    /// Returns true if a fault of one of `kinds` was active near `span`.
    pub(super) fn any_near(&self, kinds: &[Kind], span: Span) -> bool {
        let near = Span::new(
            span.from_ms.saturating_sub(REACH_MS),
            span.to_ms.saturating_add(REACH_MS),
        );
        let mut faults = self.0.iter();
        faults.any(|(_, kind, active)| kinds.contains(kind) && active.overlap(near).is_some())
    }

    /// A log that only one replica still had is lost with that replica's disk, and a wrong clock
    /// misplaces the ends of a span.
    fn may_cause_gap(&self, gap: Span) -> bool {
        use Kind::{BitFlip, Clock, DiskLies, Emptied, OldDisk};
        self.any_near(&[BitFlip, Clock, DiskLies, Emptied, OldDisk], gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_counts_once_unless_it_is_recent_or_a_disk_was_lost() {
        let spans = [(0, 100), (105, 300), (305, 500), (505, 600)];
        let spans = spans.map(|(from, to)| Span::new(from * 1000, to * 1000));
        let (mut results, mut faults) = (Results::default(), Disturbances::default());
        for (number, kind, from_ms) in [(0, Kind::Kill, 99_000), (1, Kind::Emptied, 299_000)] {
            faults.begin(number, kind, from_ms);
            faults.end(number, from_ms + 1000);
        }
        for _ in 0..2 {
            results.judge_gaps(&spans, 400_000, &faults);
            assert_eq!(
                results.gaps.first,
                ["5000 ms from 100000 cannot be restored"]
            );
            assert_eq!(results.excused_gaps, 1);
        }
        results.judge_gaps(&spans, u64::MAX, &faults);
        assert_eq!(results.gaps.count, 2);
        assert!(!results.checks(0)[0].is_kept);
    }
}
