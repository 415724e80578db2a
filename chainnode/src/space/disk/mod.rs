//! Disk space policy: when a node warns, refuses data, shrinks its log and lends its reserve.
//!
//! The runtime measures the disk several times a second, passes the [`Sample`] to
//! [`SpacePolicy::step`] and carries out the [`Plan`]. As space runs out:
//!
//! 1. The log gives up the segments that it retains for followers and watches.
//! 2. The level becomes `Low`, which is only a warning.
//! 3. The log stops growing and reuses its segments.
//! 4. The level becomes `Full`: only deletes and the markers of deletions are accepted.
//! 5. The reserve is spent: markers are refused too, so that they leave the engine its headroom.
//!
//! Deletes free space only after a flush and a compaction, which both write. The node therefore
//! holds a reserve file of the engine's headroom. It shrinks the file only while the engine has
//! work, because a program that fills the disk takes whatever is free.

pub(crate) mod runtime;
#[cfg(test)]
mod tests;

use std::time::Duration;

use catena_proto::time::Mono;

/// The part of the reserve that is never lent to the engine. It is kept for configs and other small
/// files.
pub(crate) const RESERVE_FLOOR_BYTES: u64 = 256 << 10;
/// The granularity of the reserve file's size, which keeps the file from being resized with every
/// write.
const RESERVE_STEP_BYTES: u64 = 4 << 20;
/// The part of the reserve that markers may use (rule D1), once there is no free space. The
/// reserve has it twice, because deleting a marker writes a tombstone of about the same size.
const MARKERS_BYTES: u64 = 4 << 20;
/// The bytes that each of several head nodes may have in flight to a full disk. A head cannot know
/// what the others admit, so that much of the room is set aside for each of them.
const HEAD_BYTES_MAX: u64 = 1 << 20;
/// The most that the reserve grows for further heads, as a divisor of the disk's size.
const HEADS_PART_DIVISOR: u64 = 32;
/// Disk space that is left free for small files when the reserve is refilled.
const SLACK_BYTES: u64 = 1 << 20;
/// Time for which an oversized reserve is kept, because the engine's headroom rises and falls with
/// every flush.
const RESERVE_SHRINKS_AFTER: Duration = Duration::from_secs(10);
/// Bounds of the margin: the free space, normally a sixteenth of the disk, that is kept for writes
/// in flight.
const MARGIN_BYTES_MIN: u64 = 8 << 20;
const MARGIN_BYTES_MAX: u64 = 256 << 20;
/// The least part of the margin that lies outside the reserve. It exceeds the largest value.
const FREE_MARGIN_BYTES_MIN: u64 = 5 << 20;
/// Upper limit of the default warning threshold, which is otherwise a fifth of the disk.
const WARN_BYTES_MAX: u64 = 2 << 30;
/// Free space above which the reserve is only a precaution. The reserve is then limited to one
/// write buffer plus an eighth of the state, so that it does not double a small data directory.
const AMPLE_FREE_BYTES: u64 = 2 * WARN_BYTES_MAX;
const WRITE_BUFFER_BYTES: u64 = 64 << 20;
/// Minimum garbage for which the reserve is lent to compaction. Lending exposes the space to other
/// programs.
const GARBAGE_BYTES_MIN: u64 = 1 << 20;
/// Time without a change of the engine's files after which the reserve is taken back from the
/// engine.
const COMPACTION_IDLE_AFTER: Duration = Duration::from_secs(10);
/// Space that a log that cannot grow keeps for records in flight: enough for one of the largest
/// size.
const LOG_ROOM_BYTES_MIN: u64 = 8 << 20;
/// Time after which a full log counts as stuck, rather than as waiting for the next flush.
const LOG_STUCK_AFTER: Duration = Duration::from_secs(3);

/// Severity of a shortage of disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceLevel {
    /// Free space is above the warning threshold.
    #[default]
    Ok,
    /// Free space is below the warning threshold. All writes are accepted.
    Low,
    /// Writes that add data are refused.
    Full,
}

/// One measurement of the disk and of the node's files.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) free_bytes: u64,
    pub(crate) total_bytes: u64,
    /// Space that the reserve file holds.
    pub(crate) reserve_bytes: u64,
    /// Size of the engine's files.
    pub(crate) state_bytes: u64,
    /// The part of `state_bytes` that a compaction would keep.
    pub(crate) live_bytes: u64,
    /// Free space that the engine needs to flush and compact.
    pub(crate) headroom_bytes: u64,
    /// The part of `headroom_bytes` that is the memtable.
    pub(crate) memtable_bytes: u64,
    /// True while a step of a compaction runs. The sizes above change only at its end.
    pub(crate) is_in_compaction_step: bool,
    /// Size of the log's segments and spares.
    pub(crate) log_bytes: u64,
    /// Bytes that the log can append without a new file.
    pub(crate) log_room_bytes: u64,
    /// True if an append to the log is waiting for space.
    pub(crate) log_stalled: bool,
    /// True if the latest flush, creation of a spare segment or growth of the reserve found no
    /// space. Under a quota this is the only sign of a full disk, since `free_bytes` stays high.
    pub(crate) allocation_failed: bool,
    /// The number of nodes that are heads of this node's chains, less one.
    pub(crate) further_heads: u64,
}

/// The policy's decisions, valid until the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) level: SpaceLevel,
    /// True if the log has no space for any record, so that even deletes are refused.
    pub(crate) log_full: bool,
    /// The bytes of further records after which the reserve is *spent*: the engine then needs all
    /// that is left of it and of the free space.
    pub(crate) reserve_room_bytes: u64,
    /// The most of that room that is offered to a head at a time.
    pub(crate) head_bytes_max: u64,
    /// Size that the reserve file should have now.
    pub(crate) reserve_bytes: u64,
    /// True if the engine has garbage to compact. It then gets its headroom from the reserve if
    /// necessary.
    pub(crate) is_compacting: bool,
    /// Upper bound on the bytes of old records that the log retains.
    pub(crate) log_retained_bytes: u64,
    /// True if the log may create another segment.
    pub(crate) log_may_grow: bool,
    /// True if a state transfer may write its next chunk. A transfer never uses the reserve.
    pub(crate) may_transfer: bool,
    /// The bytes that transfers may write before that ends.
    pub(crate) transfer_bytes: u64,
}

impl Plan {
    /// The plan for a disk that has not been measured.
    pub(crate) const UNLIMITED: Self = Self {
        level: SpaceLevel::Ok,
        log_full: false,
        reserve_room_bytes: u64::MAX,
        head_bytes_max: u64::MAX,
        reserve_bytes: 0,
        is_compacting: false,
        log_retained_bytes: u64::MAX,
        log_may_grow: true,
        may_transfer: true,
        transfer_bytes: u64::MAX,
    };
}

/// The state of the policy.
#[derive(Clone, Debug)]
pub(crate) struct SpacePolicy {
    /// The operator's warning threshold, if any.
    warn_bytes: Option<u64>,
    segment_bytes: u64,
    level: SpaceLevel,
    /// The latest time at which the reserve was not oversized.
    reserve_needed_at: Mono,
    /// The engine's size and live size in the previous sample.
    sizes: (u64, u64),
    /// The highest live size since the latest loan started.
    live_bytes_peak: u64,
    loan: Option<Loan>,
    log_full_since: Option<Mono>,
}

/// A period in which compaction may use the reserve.
#[derive(Clone, Copy, Debug)]
struct Loan {
    /// The part of the reserve that is not lent. It remains for a later delete if another program
    /// takes the rest.
    kept_bytes: u64,
    /// The size of the reserve and of the engine's files when the loan started or, if later, when
    /// an allocation last succeeded.
    budget_bytes: u64,
    /// The time of the latest change to the engine's files.
    active_at: Mono,
}

/// Returns the reserve that gives the engine `headroom`. Three quarters of it can be lent.
const fn engine_part(headroom: u64) -> u64 {
    (headroom + SLACK_BYTES) / 3 * 4
}

impl SpacePolicy {
    pub(crate) const fn new(now: Mono, warn_bytes: Option<u64>, segment_bytes: u64) -> Self {
        Self {
            warn_bytes,
            segment_bytes,
            level: SpaceLevel::Ok,
            reserve_needed_at: now,
            sizes: (0, 0),
            live_bytes_peak: 0,
            loan: None,
            log_full_since: None,
        }
    }

    /// Returns the plan for a new measurement.
    pub(crate) fn step(&mut self, now: Mono, sample: &Sample) -> Plan {
        let mut headroom = sample.headroom_bytes.min(sample.total_bytes / 4);
        let least_headroom = headroom.min(WRITE_BUFFER_BYTES + sample.state_bytes / 8);
        if sample.free_bytes >= AMPLE_FREE_BYTES {
            headroom = least_headroom;
        }
        let heads_part =
            (sample.further_heads * MARKERS_BYTES).min(sample.total_bytes / HEADS_PART_DIVISOR);
        let reserve = engine_part(headroom).next_multiple_of(RESERVE_STEP_BYTES)
            + 2 * MARKERS_BYTES
            + heads_part;
        // Free space once the reserve is complete: lending the reserve does not change it.
        let usable = sample
            .free_bytes
            .saturating_sub(reserve.saturating_sub(sample.reserve_bytes));
        let margin = (sample.total_bytes / 16).clamp(MARGIN_BYTES_MIN, MARGIN_BYTES_MAX);
        let resume_above = margin + margin / 4;
        let default_warn = (sample.total_bytes / 5).clamp(2 * margin, WARN_BYTES_MAX);
        let warn = self.warn_bytes.unwrap_or(default_warn);

        // A segment is allocated at once, and must not be what makes the disk full, unless the log
        // cannot continue without it.
        let is_stuck = self
            .log_full_since
            .is_some_and(|since| now.since(since) >= LOG_STUCK_AFTER);
        let needs_segment = is_stuck || sample.log_bytes < 2 * self.segment_bytes;
        let log_may_grow =
            usable >= self.segment_bytes + if needs_segment { 0 } else { resume_above };
        let has_no_spare = !log_may_grow || sample.allocation_failed;
        let log_full =
            sample.log_stalled || (has_no_spare && sample.log_room_bytes < LOG_ROOM_BYTES_MIN);
        self.log_full_since = log_full.then(|| self.log_full_since.unwrap_or(now));

        // Flushes can borrow the markers' part of the reserve, so it counts toward the margin.
        let free_margin = margin
            .saturating_sub(2 * MARKERS_BYTES)
            .max(FREE_MARGIN_BYTES_MIN);
        let (full_below, low_below) = match self.level {
            SpaceLevel::Ok => (free_margin, warn),
            SpaceLevel::Low => (free_margin, warn.saturating_add(warn / 8)),
            SpaceLevel::Full => (free_margin + margin / 4, warn.saturating_add(warn / 8)),
        };
        self.level = if usable < full_below || sample.allocation_failed || (log_full && is_stuck) {
            SpaceLevel::Full
        } else if usable < low_below {
            SpaceLevel::Low
        } else {
            SpaceLevel::Ok
        };

        self.update_loan(now, sample, reserve);
        // Retention alone never causes a warning, even when the log takes its next segment.
        let wanted_free = default_warn + default_warn / 8 + 2 * self.segment_bytes;
        // A disk that has been filled at once has only the reserve for the least headroom.
        let needed = engine_part(least_headroom) + MARKERS_BYTES;
        // In a small state, a byte of a marker costs seven thirds: itself, and its headroom.
        let unflushed = sample.memtable_bytes.min(MARKERS_BYTES);
        let spare = self
            .available_bytes(sample)
            .saturating_sub(needed + unflushed);
        let head_bytes = (heads_part / 7 * 3).checked_div(sample.further_heads);
        let head_bytes = head_bytes.map(|bytes| bytes.min(HEAD_BYTES_MAX));
        let set_aside = sample.further_heads * head_bytes.unwrap_or(0);
        Plan {
            level: self.level,
            log_full,
            reserve_room_bytes: (spare / 7 * 3).saturating_sub(set_aside),
            head_bytes_max: head_bytes.unwrap_or(u64::MAX),
            reserve_bytes: self.reserve_bytes(now, sample, reserve, headroom),
            is_compacting: self.loan.is_some(),
            log_retained_bytes: if sample.allocation_failed {
                0
            } else {
                let with_log = usable.saturating_add(sample.log_bytes);
                with_log.saturating_sub(wanted_free)
            },
            log_may_grow,
            may_transfer: usable >= MARGIN_BYTES_MIN && !sample.allocation_failed,
            transfer_bytes: if sample.allocation_failed {
                0
            } else {
                usable.saturating_sub(MARGIN_BYTES_MIN)
            },
        }
    }

    /// Returns the space that the engine could still use.
    fn available_bytes(&self, sample: &Sample) -> u64 {
        if !sample.allocation_failed {
            return sample.free_bytes.saturating_add(sample.reserve_bytes);
        }
        // Under a quota the free space means nothing, except for what the reserve has lent.
        match self.loan {
            Some(loan) => loan.budget_bytes.saturating_sub(sample.state_bytes),
            None => sample.reserve_bytes,
        }
    }

    /// Starts a loan when deletes or overwrites have left garbage, and ends it when the garbage is
    /// gone or the engine makes no progress. The live size is an estimate, so a small and steady
    /// difference from the engine's size starts nothing.
    fn update_loan(&mut self, now: Mono, sample: &Sample, reserve: u64) {
        let (state, live) = (sample.state_bytes, sample.live_bytes);
        let has_changed = std::mem::replace(&mut self.sizes, (state, live)) != (state, live);
        self.live_bytes_peak = self.live_bytes_peak.max(live);
        let garbage = state.saturating_sub(live);
        let has_shrunk = live + live / 64 < self.live_bytes_peak;
        if has_changed && (self.loan.is_some() || has_shrunk || garbage >= state / 8) {
            let loan = self.loan.get_or_insert(Loan {
                kept_bytes: (sample.reserve_bytes / 4).max(RESERVE_FLOOR_BYTES),
                budget_bytes: sample.reserve_bytes + state,
                active_at: now,
            });
            loan.active_at = now;
            self.live_bytes_peak = live;
        }
        if let Some(loan) = &mut self.loan
            && !sample.allocation_failed
        {
            loan.budget_bytes = reserve + state;
        }
        // Without its loan a slow step would fail, and change no file to start the next loan. A
        // step is no progress, though: one that keeps failing loses the loan between attempts.
        let is_idle = |loan: &Loan| {
            now.since(loan.active_at) >= COMPACTION_IDLE_AFTER && !sample.is_in_compaction_step
        };
        self.loan
            .take_if(|loan| garbage < GARBAGE_BYTES_MIN || is_idle(loan));
    }

    /// Returns the size that the reserve file should have now. `target` is its size when nothing is
    /// lent.
    fn reserve_bytes(&mut self, now: Mono, sample: &Sample, target: u64, headroom: u64) -> u64 {
        let held = sample.reserve_bytes;
        if held <= target {
            self.reserve_needed_at = now;
        }
        let limit = if now.since(self.reserve_needed_at) < RESERVE_SHRINKS_AFTER {
            target.max(held)
        } else {
            target
        };
        let available = sample.free_bytes.saturating_add(held);
        let size = match self.loan.map(|loan| loan.kept_bytes.min(held)) {
            Some(kept) if sample.allocation_failed => kept,
            Some(kept) => available.saturating_sub(headroom + SLACK_BYTES).max(kept),
            None => available.saturating_sub(SLACK_BYTES).max(held),
        };
        size.min(limit)
    }
}
