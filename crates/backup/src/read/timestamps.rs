//! Dates the records whose head's clock has jumped while their writer's has not. No I/O.
//!
//! A record was committed between two rounds of its writer, and log time never runs faster than real
//! time. If a timestamp contradicts that, the record gets a span of possible times instead. The span
//! passes on to the next record while the head's clock keeps step with log time, and each round
//! narrows it.

use catena_proto::ids::{LogTime, Seq};
use catena_proto::record::RecordView;

use super::fetch::LogSegment;
use crate::timeline::{SKEW_MS_MAX, is_clearly_before};

/// The distance from its rounds up to which a timestamp is trusted without evidence of a jump. Skew
/// explains that much, and so does a slow commit whose client is still waiting.
const STEADY_ERROR_MS_MAX: u64 = 30_000;

/// The possible Unix times of a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Date {
    pub(super) earliest_ms: u64,
    latest_ms: u64,
}

impl Date {
    pub(super) const fn exactly(at_ms: u64) -> Self {
        Self::between(at_ms, at_ms)
    }

    const fn between(earliest_ms: u64, latest_ms: u64) -> Self {
        Self {
            earliest_ms,
            latest_ms,
        }
    }

    /// Returns true if the record may be from either side of `at_ms`.
    pub(super) fn straddles(self, at_ms: u64) -> bool {
        self.earliest_ms <= at_ms && is_clearly_before(at_ms, self.latest_ms)
    }
}

/// A record that has been dated.
#[derive(Clone, Copy)]
struct DatedRecord {
    seq: Seq,
    timestamp: u64,
    log_time: LogTime,
    date: Date,
}

/// The state of dating consecutive records.
#[derive(Clone, Copy, Default)]
pub(super) struct Timestamps {
    previous: Option<DatedRecord>,
    /// A later record, whose date limits those before it.
    later: Option<DatedRecord>,
    position: Seq,
    /// By the writer's clock, the current segment was committed between these times.
    pending_ms: u64,
    read_ms: u64,
    /// The log time at the end of the current segment.
    last_log_time: LogTime,
    /// True if the current segment is a merge record, which may advance log time by any amount.
    is_merge: bool,
}

impl Timestamps {
    /// Continues after the records of `segment`.
    pub(super) fn after(mut self, segment: &LogSegment) -> Self {
        self.begin(segment);
        for record in segment.groups.iter().flat_map(|group| group.views()) {
            self.date(&record);
        }
        self
    }

    /// Returns true if a record of the next `segment` may be from either side of `at_ms`.
    pub(super) fn is_unsure(mut self, segment: &LogSegment, at_ms: u64) -> bool {
        self.begin(segment);
        let records = segment.groups.iter().flat_map(|group| group.views());
        let mut dates = records.filter_map(|record| self.date(&record));
        at_ms < segment.read_ms && dates.any(|date| date.straddles(at_ms))
    }

    /// Limits the next dates by the last record that `ahead` has dated.
    pub(super) const fn limit_by(&mut self, ahead: &Self) {
        self.later = ahead.previous;
    }

    /// Prepares for the records of `segment`.
    pub(super) fn begin(&mut self, segment: &LogSegment) {
        let last = segment.groups.last().and_then(|group| group.views().last());
        let is_merge = segment.name.merged.is_some();
        *self = Self {
            later: self.later,
            previous: self.previous.filter(|_| !is_merge && !self.is_merge),
            position: self.position.max(segment.name.after),
            pending_ms: segment.pending_until_ms,
            read_ms: segment.read_ms,
            last_log_time: last.map_or(LogTime::ZERO, |last| last.header.at),
            is_merge,
        };
    }

    /// Returns the date of the next record, if it has a timestamp.
    pub(super) fn date(&mut self, record: &RecordView<'_>) -> Option<Date> {
        let before = std::mem::replace(&mut self.position, record.seq);
        let (timestamp, log_time) = (record.wall_ms()?, record.header.at);
        // An idle run is uploaded long after its commit.
        let is_run = record.seq > before.next() && writes_nothing(record);
        let pending_ms = if is_run { 0 } else { self.pending_ms };
        let back_from = |at_ms: u64, then: LogTime| {
            at_ms.saturating_sub(then.get().saturating_sub(log_time.get()))
        };
        let later = self.later.filter(|later| record.seq < later.seq);
        let by_later_ms = later.map_or(u64::MAX, |later| {
            back_from(later.date.latest_ms, later.log_time)
        });
        let limit_ms = back_from(self.read_ms, self.last_log_time).min(by_later_ms);
        let narrow = |date: Date| {
            let latest_ms = date.latest_ms.min(limit_ms);
            let earliest_ms = date
                .earliest_ms
                .min(latest_ms)
                .max(pending_ms.saturating_add(1));
            Date::between(earliest_ms, latest_ms.max(earliest_ms))
        };
        let differs = |date: &Date| {
            is_clearly_before(date.earliest_ms, timestamp)
                || is_clearly_before(timestamp, date.latest_ms)
        };
        let corrected = self
            .correct(timestamp, log_time, pending_ms)
            .map(narrow)
            .filter(differs);
        self.previous = Some(DatedRecord {
            seq: record.seq,
            timestamp,
            log_time,
            date: corrected.unwrap_or(Date::exactly(timestamp)),
        });
        Some(corrected.unwrap_or(Date::exactly(timestamp.min(self.read_ms))))
    }

    /// Returns the times that the previous record allows, or `None` if `timestamp` can be trusted.
    fn correct(&self, timestamp: u64, log_time: LogTime, pending_ms: u64) -> Option<Date> {
        let early_ms = pending_ms.saturating_sub(timestamp);
        let late_ms = timestamp.saturating_sub(self.read_ms);
        let is_far = early_ms.max(late_ms) > STEADY_ERROR_MS_MAX;
        let Some(previous) = self.previous else {
            return is_far.then_some(Date::between(0, u64::MAX));
        };
        let logged_ms = log_time.get().saturating_sub(previous.log_time.get());
        let is_steady = previous
            .timestamp
            .saturating_add(logged_ms)
            .abs_diff(timestamp)
            <= SKEW_MS_MAX;
        if is_steady && previous.date != Date::exactly(previous.timestamp) {
            let advance = |at_ms: u64| {
                at_ms
                    .saturating_add(timestamp)
                    .saturating_sub(previous.timestamp)
            };
            let date = Date::between(
                advance(previous.date.earliest_ms),
                advance(previous.date.latest_ms),
            );
            if !is_clearly_before(date.latest_ms, pending_ms)
                && !is_clearly_before(self.read_ms, date.earliest_ms)
            {
                return Some(date);
            }
        }
        // This is too early if log time has stopped, as it does in an outage.
        let expected_ms = previous.date.earliest_ms.saturating_add(logged_ms);
        let is_possible = !is_clearly_before(self.read_ms, expected_ms);
        let expected_ms = if is_possible { expected_ms } else { 0 };
        let fall_ms = expected_ms.saturating_sub(timestamp);
        let is_behind = fall_ms.min(early_ms) > SKEW_MS_MAX || fall_ms > STEADY_ERROR_MS_MAX;
        let is_ahead = !is_steady && late_ms > SKEW_MS_MAX;
        if is_far || is_behind || is_ahead {
            return Some(Date::between(expected_ms, u64::MAX));
        }
        // After a small fall, either this timestamp or the previous one is wrong.
        (fall_ms > SKEW_MS_MAX).then_some(Date::between(timestamp, expected_ms))
    }
}

/// Returns true if a restore has the same rows whether it ends before or after `record`.
pub(super) fn writes_nothing(record: &RecordView<'_>) -> bool {
    record.keys().next().is_none() && record.transaction().is_none()
}
