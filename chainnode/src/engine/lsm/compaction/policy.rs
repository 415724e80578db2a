//! Compaction policy: which runs to merge, and the size of tables. Pure functions of sizes.

/// Runs are merged when their total is this many times the largest. A byte is then rewritten at
/// most once for each fivefold growth of the state.
const TIER_RATIO: u64 = 5;
/// The number of runs above which runs are merged whatever their sizes, because a point read probes
/// one filter for each run.
const RUNS_TARGET: usize = 12;
/// The bytes that a merge can rewrite in less CPU time than a scan needs to seek in one more run.
const SEEK_BYTES: u64 = 1 << 10;
/// The fewest runs that are merged for scans. With two, each flush would cause a merge.
const SCAN_MERGE_RUNS_MIN: usize = 3;
/// The least that a merge costs, in bytes rewritten: it syncs a table and a manifest.
const MERGE_BYTES_MIN: u64 = 1 << 20;
/// The number of runs that causes a write stall: a flush first runs compaction steps itself.
pub(in crate::engine::lsm) const RUNS_MAX: usize = 32;
/// All runs are merged when they exceed this percentage of the live data. The documented bound is
/// 200; the rest is margin for the error of the estimate.
const SPACE_PERCENT_MAX: u64 = 160;
/// The least waste on disk that counts. Less is within the error of the sample, and within what the
/// dictionaries of a few tables take.
const STORED_SLACK_BYTES_MIN: u64 = 1 << 20;
/// Divisor of the live data's size that gives the amount of garbage at which all runs are merged
/// while disk space is short.
const SHORT_GARBAGE_DIVISOR: u64 = 64;
/// Upper limit of a table's target size without compression, in bytes. A compaction step should
/// take at most about a second.
const TABLE_BYTES_MAX: u64 = 64 << 20;
/// Divisor of the file system's size that caps the size of a table. The cap also keeps the free
/// space that compaction needs small.
const TABLE_DISK_DIVISOR: u64 = 128;
/// Free space that compaction needs, in tables. An input table is freed only once the compaction
/// has passed its last key, so on average half a table of each run is stored twice, in addition to
/// the output of the current step.
const HEADROOM_TABLES: u64 = RUNS_TARGET as u64 / 2 + 2;
/// Divisor of the file system's size that gives a margin of at most [`SHORT_BYTES_MAX`]. Disk space
/// counts as short below that margin plus twice the compaction headroom, which is well before the
/// node refuses writes.
const SHORT_DISK_DIVISOR: u64 = 4;
const SHORT_BYTES_MAX: u64 = 1 << 30;

/// The size of a file system.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine::lsm) struct DiskSize {
    pub(in crate::engine::lsm) free_bytes: u64,
    pub(in crate::engine::lsm) total_bytes: u64,
}

/// Returns the target size of a table.
pub(in crate::engine::lsm) fn table_bytes(buffer_bytes: u64, disk: DiskSize) -> u64 {
    let of_disk = (disk.total_bytes / TABLE_DISK_DIVISOR).clamp(1 << 20, TABLE_BYTES_MAX);
    buffer_bytes.clamp(1, of_disk)
}

/// Returns the free space that compactions of a state of `state_bytes` need.
pub(in crate::engine::lsm) fn headroom_bytes(state_bytes: u64, table_bytes: u64) -> u64 {
    state_bytes.min(HEADROOM_TABLES * table_bytes)
}

/// Returns true if space is so short that even a little garbage is worth a full compaction.
pub(in crate::engine::lsm) fn is_short(disk: DiskSize, headroom_bytes: u64) -> bool {
    let margin = (disk.total_bytes / SHORT_DISK_DIVISOR).min(SHORT_BYTES_MAX);
    disk.free_bytes < margin + 2 * headroom_bytes
}

/// Returns true if so much was deleted during a full compaction that it should start again. Each
/// restart needs the live data to halve, so all attempts together cost at most twice the first.
pub(in crate::engine::lsm) fn is_worth_restarting(live_at_start: u64, live_bytes: u64) -> bool {
    live_bytes < live_at_start / 2
}

/// Given the sizes of the runs, oldest first, returns the index of the oldest run to merge with all
/// newer ones; `None` if no merge is needed.
pub(in crate::engine::lsm) fn tier_to_merge(run_bytes: &[u64]) -> Option<usize> {
    let (mut total, mut largest) = (0, 1);
    let (mut tier, mut smallest) = (None, None);
    for (position, &bytes) in run_bytes.iter().enumerate().rev() {
        // The fewest runs, at least two, whose merge stays smaller than the run before them.
        if position + 2 < run_bytes.len() && bytes > total {
            smallest.get_or_insert(position + 1);
        }
        total += bytes;
        largest = largest.max(bytes);
        if total >= TIER_RATIO * largest {
            tier = Some(position);
        }
    }
    tier.or((run_bytes.len() > RUNS_TARGET).then(|| smallest.unwrap_or(0)))
}

/// The bytes that merges may rewrite for the sake of scans, which seek in every run.
///
/// Scans earn it with their seeks beyond the first, so these merges cost no more than the seeks
/// have.
#[derive(Debug, Default)]
pub(in crate::engine::lsm) struct ScanCredit(u64);

impl ScanCredit {
    /// Adds the credit of `seeks`, up to `bytes_max`, which also limits the size of a merge.
    pub(in crate::engine::lsm) fn earn(&mut self, seeks: u64, bytes_max: u64) {
        let earned = seeks.saturating_mul(SEEK_BYTES);
        self.0 = self.0.saturating_add(earned).min(bytes_max);
    }

    /// Like [`tier_to_merge`], for the most runs that the credit covers. Deducts their cost.
    pub(in crate::engine::lsm) fn spend(&mut self, run_bytes: &[u64]) -> Option<usize> {
        let firsts = 0..=run_bytes.len().checked_sub(SCAN_MERGE_RUNS_MIN)?;
        let cost = |first: usize| run_bytes[first..].iter().sum::<u64>().max(MERGE_BYTES_MIN);
        let first = firsts.into_iter().find(|first| cost(*first) <= self.0)?;
        self.0 -= cost(first);
        Some(first)
    }
}

/// The inputs of [`Garbage::needs_full_compaction`].
#[derive(Clone, Copy, Debug)]
pub(in crate::engine::lsm) struct Garbage {
    /// Size of all tables without compression, like all sizes but the next.
    pub(in crate::engine::lsm) state_bytes: u64,
    /// Size of all tables as they are stored.
    pub(in crate::engine::lsm) disk_bytes: u64,
    /// Estimated size of the live entries.
    pub(in crate::engine::lsm) live_bytes: u64,
    /// Estimated garbage made since the last full compaction started; `None` if there was none.
    pub(in crate::engine::lsm) dead_bytes: Option<u64>,
    /// Bytes of garbage that are tolerated without a compaction, unless disk space is short.
    pub(in crate::engine::lsm) slack_bytes: u64,
    /// See [`is_short`].
    pub(in crate::engine::lsm) is_short: bool,
}

impl Garbage {
    /// Returns true if all runs should be merged. Another full compaction needs new garbage, so an
    /// estimate that is too low cannot cause a loop.
    pub(in crate::engine::lsm) fn needs_full_compaction(self) -> bool {
        let has_died = |bytes| self.dead_bytes.is_none_or(|dead| dead > bytes);
        if self.is_short {
            // The live data may compress far better than the garbage.
            let stored_bytes = self.live_bytes.min(self.disk_bytes);
            return self.state_bytes > 0 && has_died(stored_bytes / SHORT_GARBAGE_DIVISOR);
        }
        self.state_bytes > self.live_bytes / 100 * SPACE_PERCENT_MAX + self.slack_bytes
            && has_died(self.live_bytes / 4)
    }

    /// Like [`Self::needs_full_compaction`], by the sizes on disk. Deleted images may be a small part of
    /// the state without compression, and still most of its files. `measure` reads rows to find the
    /// stored size of the live data, so it is called only if garbage that does not compress at all
    /// would be too much.
    pub(in crate::engine::lsm) fn wastes_disk(self, measure: impl FnOnce() -> u64) -> bool {
        let slack_bytes = self.slack_bytes.max(STORED_SLACK_BYTES_MIN);
        let exceeds =
            |live_bytes: u64| self.disk_bytes > live_bytes / 100 * SPACE_PERCENT_MAX + slack_bytes;
        let garbage_bytes = self.state_bytes.saturating_sub(self.live_bytes);
        let garbage_bytes = garbage_bytes.min(self.dead_bytes.unwrap_or(u64::MAX));
        exceeds(self.disk_bytes.saturating_sub(garbage_bytes)) && exceeds(measure())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Merges after each flush. Returns the bytes that were rewritten, and the most runs left.
    fn compact(flushes: &[u64]) -> (u64, usize) {
        let (mut runs, mut rewritten, mut runs_max) = (Vec::new(), 0, 0);
        for bytes in flushes {
            runs.push(*bytes);
            while let Some(first) = tier_to_merge(&runs) {
                let merged: u64 = runs.drain(first..).sum();
                rewritten += merged;
                runs.push(merged);
            }
            runs_max = runs_max.max(runs.len());
        }
        (rewritten, runs_max)
    }

    #[test]
    fn equal_flushes_are_rewritten_at_most_once_for_each_fivefold_growth() {
        assert_eq!(compact(&[1; 4]), (0, 4));
        assert_eq!(compact(&[1; 5]), (5, 4));
        for growths in 1..=5 {
            let flushes = 5_u64.pow(growths);
            let (rewritten, _) = compact(&Vec::from_iter((0..flushes).map(|_| 1)));
            let bound = u64::from(growths) * flushes;
            assert!(rewritten <= bound, "{rewritten} of {flushes}");
        }
    }

    #[test]
    fn scans_pay_for_the_merges_of_the_newest_runs() {
        const MIB: u64 = 1 << 20;
        let (runs, mut credit) = (
            [60, 10, 2, 1, 1].map(|mib| mib * MIB),
            ScanCredit::default(),
        );
        let mut spend_after = |mib: u64, runs: &[u64]| {
            credit.earn(mib * MIB / SEEK_BYTES, 64 * MIB);
            credit.spend(runs)
        };
        assert_eq!(spend_after(3, &runs), None);
        assert_eq!(spend_after(1, &runs), Some(2));
        assert_eq!(spend_after(0, &runs), None, "the credit is spent");
        assert_eq!(spend_after(1000, &runs[3..]), None, "two runs stay");
        assert_eq!(spend_after(1000, &runs), Some(1), "the credit is limited");
    }

    proptest! {
        #[test]
        fn runs_stay_few_and_each_byte_is_rewritten_a_few_times(
            flushes in prop::collection::vec((0..26_u32).prop_map(|bits| 1_u64 << bits), 1..2000),
        ) {
            let (rewritten, runs_max) = compact(&flushes);
            prop_assert!(runs_max <= RUNS_TARGET);
            // Very uneven flushes force merges outside the tiers. The median is 3.
            prop_assert!(rewritten <= 8 * flushes.iter().sum::<u64>());
        }
    }

    #[test]
    fn a_full_compaction_needs_new_garbage_and_less_of_it_when_space_is_short() {
        let needs = |state_bytes, dead_bytes, is_short| {
            let garbage = Garbage {
                state_bytes,
                disk_bytes: state_bytes / 10,
                live_bytes: 1000,
                dead_bytes,
                slack_bytes: 100,
                is_short,
            };
            garbage.needs_full_compaction()
        };
        assert!(needs(2000, None, false) && needs(2000, Some(1000), false));
        assert!(!needs(2000, Some(0), false) && !needs(2000, Some(0), true));
        assert!(!needs(1050, Some(50), false) && needs(1050, Some(50), true));
        assert!(
            needs(1005, Some(5), true),
            "a twentieth of the disk's bytes"
        );
    }
}
