//! Long values that the log holds in pieces: what an append adds, and not again what was there (DESIGN §3.1).
//!
//! A piece names the version that it follows, so whoever puts a value together knows whether it has the right
//! beginning. The beginning is an effect that is not applied yet, or the engine's row.

use std::collections::VecDeque;

use bytes::Bytes;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::op::Row;
use catena_proto::record::AppendDelta;

/// The pieces of a value that the engine may not have yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendDeltas {
    /// What they begin with; `None`: the engine has it.
    start: Option<(Seq, Bytes)>,
    /// Each with its record's `seq`, the oldest first; never empty.
    deltas: VecDeque<(Seq, AppendDelta)>,
    /// When the key expires.
    expires: Option<LogTime>,
    /// The replicated clock at the read.
    now: LogTime,
}

/// A piece does not follow what is there: a record is missing, or the state is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value was made longer by seq {seq}, and what it was made of is not there")]
pub struct MissingBase {
    /// The piece's record.
    pub seq: Seq,
}

impl AppendDeltas {
    /// The newest piece of a key that expires at `expires`.
    pub(super) fn new(seq: Seq, delta: AppendDelta, expires: Option<LogTime>, now: LogTime) -> Self {
        Self {
            start: None,
            deltas: VecDeque::from([(seq, delta)]),
            expires,
            now,
        }
    }

    /// Adds the piece before.
    pub(super) fn prepend(&mut self, seq: Seq, delta: AppendDelta) {
        self.deltas.push_front((seq, delta));
    }

    /// Adds the whole value before.
    pub(super) fn set_base(&mut self, seq: Seq, value: Bytes) {
        self.start = Some((seq, value));
    }

    /// Whether the engine's row is needed to know the value.
    #[must_use]
    pub const fn needs_row(&self) -> bool {
        self.start.is_none()
    }

    /// The row as a read finds it. `row` is the engine's, which may be newer than all pieces by now; it is not looked at
    /// unless it is needed.
    ///
    /// # Errors
    /// [`MissingBase`]: nobody may be told what is there.
    pub fn resolve(self, row: Option<Row>) -> Result<Option<Row>, MissingBase> {
        let newest = self.deltas.back().map_or(Seq::ZERO, |(seq, _)| *seq);
        let (mut version, mut value) = match (self.start, row) {
            (Some(start), _) => start,
            // Deleted, or written anew, since: the engine has come further than this look at the log.
            (None, None) => return Ok(None),
            (None, Some(row)) if row.version > newest => return Ok(Some(row)),
            (None, Some(row)) => (row.version, row.value),
        };
        for (seq, delta) in self.deltas {
            if seq > version {
                value = delta.apply_to(value, version).ok_or(MissingBase { seq })?;
                version = seq;
            }
        }
        Ok(Some(Row {
            value,
            version,
            ttl: self.expires.map(|at| at.since(self.now)),
        }))
    }
}

/// Applies a piece to the row that is there, its value and version. `None`: a later record that is in the state already,
/// or is about to be applied, has the last word on the key.
///
/// `merging` says that rows may be newer than the record, as after a copy (M4).
///
/// # Errors
/// [`MissingBase`].
pub fn apply_delta(
    seq: Seq,
    delta: &AppendDelta,
    row: Option<(Bytes, Seq)>,
    merging: bool,
) -> Result<Option<Bytes>, MissingBase> {
    match row {
        Some((_, version)) if merging && version >= seq => Ok(None),
        Some((value, version)) if version == delta.base => delta
            .apply_to(value, version)
            .map(Some)
            .ok_or(MissingBase { seq }),
        // The copy was made when the key was gone, or written anew: the records up to that moment follow.
        _ if merging => Ok(None),
        _ => Err(MissingBase { seq }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: LogTime = LogTime::new(100);

    fn seq(n: u64) -> Seq {
        Seq::new(n)
    }

    fn longer(base: u64, base_bytes: u32, suffix: &'static str) -> AppendDelta {
        AppendDelta {
            base: seq(base),
            base_bytes,
            suffix: suffix.into(),
        }
    }

    fn row(value: &'static str, version: u64) -> Row {
        Row {
            value: value.into(),
            version: seq(version),
            ttl: None,
        }
    }

    /// `ab` at 3 became `abc` at 5 and `abcd` at 6.
    fn deltas() -> AppendDeltas {
        let mut deltas = AppendDeltas::new(seq(6), longer(5, 3, "d"), None, NOW);
        deltas.prepend(seq(5), longer(3, 2, "c"));
        deltas
    }

    #[test]
    fn a_value_is_put_together_from_wherever_the_engine_is() {
        for (stored, version) in [("ab", 3), ("abc", 5), ("abcd", 6)] {
            let read = deltas().resolve(Some(row(stored, version)));
            assert_eq!(read, Ok(Some(row("abcd", 6))), "{stored}");
        }
        // The engine has gone on.
        assert_eq!(
            deltas().resolve(Some(row("new", 7))),
            Ok(Some(row("new", 7)))
        );
        assert_eq!(deltas().resolve(None), Ok(None));
    }

    #[test]
    fn a_beginning_in_the_log_is_enough() {
        let mut deltas = deltas();
        assert!(deltas.needs_row());
        deltas.set_base(seq(3), "ab".into());
        assert!(!deltas.needs_row());
        assert_eq!(deltas.resolve(None), Ok(Some(row("abcd", 6))));
    }

    #[test]
    fn a_wrong_beginning_is_never_told() {
        assert_eq!(
            deltas().resolve(Some(row("ab", 4))),
            Err(MissingBase { seq: seq(5) })
        );
        assert_eq!(
            deltas().resolve(Some(row("a", 3))),
            Err(MissingBase { seq: seq(5) })
        );
    }

    #[test]
    fn after_a_copy_newer_rows_stay_and_records_that_found_nothing_wait_for_later_ones() {
        let delta = longer(3, 2, "c");
        let apply = |stored: Option<(&'static str, u64)>, merging| {
            let stored = stored.map(|(value, version)| (Bytes::from(value), seq(version)));
            apply_delta(seq(5), &delta, stored, merging).map(|value| value.map(|v| v.len()))
        };
        assert_eq!(apply(Some(("ab", 3)), false), Ok(Some(3)));
        assert_eq!(apply(Some(("ab", 3)), true), Ok(Some(3)));
        assert_eq!(apply(Some(("new", 8)), true), Ok(None));
        assert_eq!(apply(None, true), Ok(None));
        assert_eq!(apply(None, false), Err(MissingBase { seq: seq(5) }));
        assert_eq!(
            apply(Some(("ab", 4)), false),
            Err(MissingBase { seq: seq(5) })
        );
    }
}
