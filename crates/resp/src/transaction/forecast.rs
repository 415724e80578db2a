//! Forecasts: the values that rows will have if a batch in flight commits.
//!
//! A forecast may be wrong, and has no versions. A run that uses one is therefore conditioned on
//! the values themselves, and must not depend on the TTL or the version of those rows.

use bytes::Bytes;
use catena_proto::batch::ChangeOp;
use catena_proto::ids::Seq;

use super::commit::Commit;
use super::rows::{Expiry, Moment, Row, Rows};
use crate::commands::numbers::parse_integer;

/// Bounds on a forecast, which every group on a contended row sends and receives.
const ROWS_MAX: usize = 32;
const BYTES_MAX: usize = 16 << 10;
const VALUE_BYTES_MAX: usize = 2 << 10;

/// The state of one row after a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Predicted {
    Value(Bytes),
    Absent,
    /// The batch writes a value that is too large to pass on.
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Forecast {
    rows: Vec<(Bytes, Predicted)>,
    bytes: usize,
}

impl Forecast {
    /// Returns the forecast of a commit that was computed from `rows`. It starts with the row
    /// `first`, since later ones may not fit.
    pub(crate) fn of(commit: &Commit, rows: &Rows, first: &Bytes) -> Self {
        let old = |key: &Bytes| rows.get(key).flatten().map(|row| &row.value);
        let written = commit.changes.iter().map(|it| (&it.key, Some(&it.op)));
        // The batch that was predicted to write these may still be in flight.
        let read = commit.conditions.iter().map(|it| (&it.key, None));
        let all = written.chain(read.filter(|(key, _)| rows.is_predicted(key)));
        let leading = all.clone().find(|(key, _)| *key == first);
        let mut forecast = Self::default();
        for (key, op) in leading.into_iter().chain(all).take(2 * ROWS_MAX) {
            if forecast.rows.iter().all(|(known, _)| known != key) {
                forecast.push(key.clone(), apply(old(key), op));
            }
        }
        forecast
    }

    /// Adds a row, as far as the bounds allow.
    pub(crate) fn push(&mut self, key: Bytes, predicted: Predicted) {
        let (predicted, value_bytes) = match &predicted {
            Predicted::Value(value) if value.len() > VALUE_BYTES_MAX => (Predicted::Unknown, 0),
            // A copy, because the value may keep a much larger buffer alive.
            Predicted::Value(value) => {
                (Predicted::Value(Bytes::copy_from_slice(value)), value.len())
            }
            Predicted::Absent | Predicted::Unknown => (predicted, 0),
        };
        let bytes = self.bytes + key.len() + value_bytes;
        if self.rows.len() < ROWS_MAX && bytes <= BYTES_MAX {
            self.bytes = bytes;
            self.rows.push((key, predicted));
        }
    }

    pub(crate) fn rows(&self) -> &[(Bytes, Predicted)] {
        &self.rows
    }

    /// Replaces rows that have just been read by their predicted state. Returns those that must be
    /// read at the head instead.
    ///
    /// The read is still needed, because a value's condition also holds for a key that has expired.
    /// It shows that any such deadline is later than the arrival of the commands.
    pub(crate) fn replace(&self, rows: &mut Rows) -> Vec<Bytes> {
        let mut unknown = Vec::new();
        for (key, predicted) in &self.rows {
            let Some(read) = rows.get(key) else {
                continue;
            };
            let may_have_expired =
                read.is_some_and(|row| matches!(row.expiry, Expiry::Soon | Expiry::Passed));
            match predicted {
                Predicted::Absent => rows.insert(key.clone(), None, Moment::Predicted),
                Predicted::Value(value) if !may_have_expired => {
                    let row = Row {
                        value: value.clone(),
                        version: Seq::ZERO,
                        expiry: Expiry::Later,
                    };
                    rows.insert(key.clone(), Some(row), Moment::Predicted);
                }
                Predicted::Value(_) | Predicted::Unknown => unknown.push(key.clone()),
            }
        }
        unknown
    }
}

/// Returns the state of a row with the value `old` after an optional change.
fn apply(old: Option<&Bytes>, op: Option<&ChangeOp>) -> Predicted {
    match (op, old) {
        (Some(ChangeOp::Put { value, .. }), _) => Predicted::Value(value.clone()),
        (Some(ChangeOp::Delete), _) | (None, None) => Predicted::Absent,
        (None | Some(ChangeOp::SetTtl { .. }), Some(old)) => Predicted::Value(old.clone()),
        (Some(ChangeOp::Append { suffix }), Some(old))
            if old.len() + suffix.len() <= VALUE_BYTES_MAX =>
        {
            Predicted::Value([&old[..], suffix].concat().into())
        }
        (Some(ChangeOp::Incr { by }), Some(old)) => parse_integer(old)
            .and_then(|old| old.checked_add(*by))
            .map_or(Predicted::Unknown, |sum| {
                Predicted::Value(sum.to_string().into())
            }),
        _ => Predicted::Unknown,
    }
}
