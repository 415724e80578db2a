//! The order in which a head searches the expiry index.
//!
//! A search has a bounded size, and the part it does not reach becomes the *backlog*. Three kinds
//! of search alternate, so that no key starves and no short TTL waits for a backlog:
//!
//! - the keys that expired since the last such search, newest first;
//! - the keys of the one deadline in the backlog that had the shortest TTL;
//! - the backlog, oldest first.
//!
//! Each kind only moves forward, so the total work is linear in the number of index entries.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits;

use super::search::{ExpiryPosition, ExpirySearch};

/// Deadlines of TTLs up to this length are kept in memory, one entry per millisecond.
const SHORT_TTL_MS_MAX: u64 = 10_000;
/// Maximum number of short-TTL deadlines kept in memory: enough for all future ones and the newest
/// overdue ones, in under 1 MiB.
const SHORT_DEADLINES_MAX: usize = 1 << 14;
/// Interval at which the searched part of the index is searched again. It then holds only rows
/// that were corrupt or missing at the first search and have been repaired since.
const SWEEP_EVERY_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Kind {
    #[default]
    Newest,
    Shortest,
    Oldest,
}

impl Kind {
    const fn next(self) -> Self {
        match self {
            Self::Newest => Self::Shortest,
            Self::Shortest => Self::Oldest,
            Self::Oldest => Self::Newest,
        }
    }
}

/// A deadline that a short TTL has set.
#[derive(Clone, Debug)]
struct ShortDeadline {
    ttl_ms: u64,
    /// The first key with this deadline that has not been searched.
    from: Bytes,
}

/// The search state of one head in one epoch.
#[derive(Clone, Debug, Default)]
pub(crate) struct Schedule {
    /// The boundary of the searches so far: every earlier deadline has been searched or is in
    /// `backlog`.
    frontier: LogTime,
    backlog: Option<Range<ExpiryPosition>>,
    short: BTreeMap<LogTime, ShortDeadline>,
    /// Records that the index may lack, each with the earliest deadline that it or a later record
    /// sets. `frontier` never passes these, so no entry is added behind it.
    unapplied: VecDeque<(Seq, LogTime)>,
    /// The earliest deadline in the index at or after `frontier`, as of the last search.
    in_engine: Option<LogTime>,
    /// The earliest deadline set by records that the index may have lacked at the last search.
    in_log: Option<LogTime>,
    /// True if `in_engine` and `in_log` cover all deadlines after `frontier`.
    knows_earliest: bool,
    swept_at: LogTime,
    next_kind: Kind,
    in_flight: Option<(Kind, Range<ExpiryPosition>)>,
}

impl Schedule {
    /// Returns the state of a new head, which knows neither the index nor its log up to `last`.
    pub(crate) fn new(last: Seq, now: LogTime) -> Self {
        Self {
            unapplied: VecDeque::from([(last, LogTime::ZERO)]),
            swept_at: now,
            ..Self::default()
        }
    }

    /// Notes that record `seq`, made at `now`, writes a row with a deadline.
    pub(crate) fn note(&mut self, seq: Seq, now: LogTime, expires: LogTime) {
        // An increment or append keeps the deadline, which the index has or is about to have.
        let Some(ttl_ms) = expires.get().checked_sub(now.get()) else {
            return;
        };
        // No search looks behind the frontier again before the next sweep, so it must not pass this
        // deadline until the engine has the row.
        self.frontier = self.frontier.min(expires);
        self.in_log = Some(self.in_log.map_or(expires, |at| at.min(expires)));
        // Only the earliest unapplied deadline matters. An older record with a later deadline is
        // applied first, and so can never be that one.
        while self
            .unapplied
            .pop_back_if(|(_, at)| *at >= expires)
            .is_some()
        {}
        self.unapplied.push_back((seq, expires));
        if ttl_ms <= SHORT_TTL_MS_MAX {
            let from = Bytes::new();
            let short = self
                .short
                .entry(expires)
                .or_insert(ShortDeadline { ttl_ms, from });
            short.ttl_ms = short.ttl_ms.min(ttl_ms);
            if self.short.len() > SHORT_DEADLINES_MAX {
                self.short.pop_first();
            }
        }
    }

    /// Returns true if any key is known to have a pending deadline.
    pub(crate) const fn has_waiting_keys(&self) -> bool {
        self.in_engine.is_some() || self.in_log.is_some()
    }

    /// Returns true if a backlog exists and no search is in flight.
    pub(crate) const fn can_continue(&self) -> bool {
        self.backlog.is_some() && self.in_flight.is_none()
    }

    /// Starts the next search, if one is needed and none is in flight.
    pub(crate) fn start(&mut self, now: LogTime, applied: Seq) -> Option<ExpirySearch> {
        while self
            .unapplied
            .pop_front_if(|(seq, _)| *seq <= applied)
            .is_some()
        {}
        if self.in_flight.is_some() {
            return None;
        }
        if self.backlog.is_some() {
            self.swept_at = now;
        } else if now >= self.swept_at.plus_ms(SWEEP_EVERY_MS) {
            (self.swept_at, self.knows_earliest) = (now, false);
            self.add_backlog(ExpiryPosition::default()..ExpiryPosition::first_at(self.frontier));
        }
        let kinds = [
            self.next_kind,
            self.next_kind.next(),
            self.next_kind.next().next(),
        ];
        let (kind, span) = kinds.into_iter().find_map(|kind| {
            let span = match kind {
                Kind::Newest => self.take_newest(now),
                Kind::Shortest => self.shortest(),
                Kind::Oldest => self.backlog.clone(),
            };
            Some((kind, span?))
        })?;
        self.next_kind = kind.next();
        self.in_flight = Some((kind, span.clone()));
        Some(ExpirySearch {
            span,
            newest_first: kind == Kind::Newest,
            keys_max: limits::EXPIRY_BATCH_KEYS_MAX,
        })
    }

    /// Moves the frontier over the deadlines that have passed, if a key may have one of them.
    fn take_newest(&mut self, now: LogTime) -> Option<Range<ExpiryPosition>> {
        let unapplied = self.unapplied.front().map(|(_, at)| *at);
        let end = unapplied.into_iter().fold(now.plus_ms(1), LogTime::min);
        let is_due = self
            .in_engine
            .into_iter()
            .chain(self.in_log)
            .any(|at| at < end);
        // Most rounds end here, without a read of the engine.
        if end <= self.frontier || (self.knows_earliest && !is_due) {
            return None;
        }
        self.in_log = unapplied;
        let start = std::mem::replace(&mut self.frontier, end);
        Some(ExpiryPosition::first_at(start)..ExpiryPosition::first_at(end))
    }

    fn shortest(&self) -> Option<Range<ExpiryPosition>> {
        // The oldest-first search is at the backlog's first deadline already.
        let first = self.backlog.as_ref()?.start.expires.plus_ms(1);
        let overdue = self.short.range(first.min(self.frontier)..self.frontier);
        let (&expires, short) = overdue.min_by_key(|(at, short)| (short.ttl_ms, Reverse(**at)))?;
        let key = short.from.clone();
        Some(ExpiryPosition { expires, key }..ExpiryPosition::first_at(expires.plus_ms(1)))
    }

    /// Ends the search in flight, once all keys that it found have been handled. `rest` and `next`
    /// are the fields of its `ExpirySearchResult`.
    pub(crate) fn finish(&mut self, rest: Option<Range<ExpiryPosition>>, next: Option<LogTime>) {
        let Some((kind, span)) = self.in_flight.take() else {
            return;
        };
        match (kind, rest) {
            (Kind::Newest, rest) => {
                (self.in_engine, self.knows_earliest) = (next, true);
                let after_rest = rest.as_ref().map(|rest| rest.end.expires.plus_ms(1));
                self.forget_short(after_rest.unwrap_or(span.start.expires)..span.end.expires);
                if let Some(rest) = rest {
                    self.add_backlog(rest);
                }
            }
            (Kind::Shortest, Some(rest)) if rest.start.expires == span.start.expires => {
                if let Some(short) = self.short.get_mut(&span.start.expires) {
                    short.from = rest.start.key;
                }
            }
            (Kind::Shortest, _) => self.forget_short(span.start.expires..span.end.expires),
            (Kind::Oldest, rest) => {
                let reached = rest
                    .as_ref()
                    .map_or(self.frontier, |rest| rest.start.expires);
                self.forget_short(LogTime::ZERO..reached);
                self.backlog = rest;
            }
        }
    }

    /// Ends the search in flight without a usable result; its span is searched again.
    pub(crate) fn abandon(&mut self) {
        if let Some((Kind::Newest, span)) = self.in_flight.take() {
            self.frontier = self.frontier.min(span.start.expires);
            self.knows_earliest = false;
        }
    }

    /// Extends the backlog. A searched gap in between is searched once more, which keeps the
    /// backlog one range.
    fn add_backlog(&mut self, span: Range<ExpiryPosition>) {
        self.backlog = match self.backlog.take() {
            Some(old) => Some(old.start.min(span.start)..old.end.max(span.end)),
            None => Some(span).filter(|span| !span.is_empty()),
        };
    }

    fn forget_short(&mut self, deadlines: Range<LogTime>) {
        if !deadlines.is_empty() {
            self.short.extract_if(deadlines, |_, _| true).for_each(drop);
        }
    }
}
