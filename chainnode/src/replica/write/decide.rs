//! Evaluates a single-key write at the head, given the key's current row.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use catena_proto::counter::{
    DIGITS_MAX, {self},
};
use catena_proto::ids::{LogTime, Seq};
use catena_proto::limits;
use catena_proto::op::{Expect, Outcome, Row, WriteOp};
use catena_proto::record::{AppendDelta, NewValue};

use super::preread::PrereadRow;
use crate::replica::Refusal;
use crate::replica::log::overlay::Overlay;
use crate::replica::read::point::KeyState;

/// A key's row as of the end of the log.
#[derive(Clone, Debug)]
pub(in crate::replica) struct CurrentRow<'a> {
    pub(in crate::replica) value: ValueRef<'a>,
    pub(in crate::replica) version: Seq,
    pub(in crate::replica) expires: Option<LogTime>,
}

/// The head's view of a value.
#[derive(Clone, Debug)]
pub(in crate::replica) enum ValueRef<'a> {
    /// The full value.
    Full(Cow<'a, Bytes>),
    /// Only the length: the value is too long for the request to need its contents.
    LengthOnly(usize),
    /// Append deltas, which are assembled only if the full value is needed.
    Deltas {
        /// Length of the full value.
        bytes: usize,
        /// The overlay that holds the deltas.
        overlay: &'a Overlay,
        /// The value's key.
        key: Bytes,
        /// The engine's row, read before the request was submitted.
        row: Option<&'a PrereadRow>,
    },
}

impl CurrentRow<'_> {
    /// Returns the length of the value.
    pub(in crate::replica) fn bytes(&self) -> usize {
        match &self.value {
            ValueRef::Full(value) => value.len(),
            ValueRef::LengthOnly(bytes) | ValueRef::Deltas { bytes, .. } => *bytes,
        }
    }

    /// Returns the full value.
    ///
    /// # Errors
    /// [`Refusal::ReadAgain`] if the request carries no row that the deltas apply to.
    pub(super) fn full_value(&self) -> Result<Cow<'_, Bytes>, Refusal> {
        match &self.value {
            ValueRef::Full(value) => Ok(Cow::Borrowed(value)),
            // The setting has changed since the row was read.
            ValueRef::LengthOnly(_) => Err(Refusal::ReadAgain),
            ValueRef::Deltas {
                overlay, key, row, ..
            } => {
                let KeyState::Pieces(deltas) = overlay.committed(key, self.version, LogTime::ZERO)
                else {
                    return Err(Refusal::ReadAgain);
                };
                let row = row.and_then(|row| {
                    Some(Row {
                        value: row.value.clone()?,
                        version: row.version,
                        ttl: None,
                    })
                });
                let full = deltas.resolve(row).ok().flatten();
                // The engine's row may be older than the deltas' base or newer than the last delta.
                let full = full.filter(|row| row.version == self.version);
                full.map(|row| Cow::Owned(row.value))
                    .ok_or(Refusal::ReadAgain)
            }
        }
    }
}

/// The outcome of a write, and the key's new value if it changes.
pub(in crate::replica) type WriteResult = (Outcome, Option<NewValue>);
/// The result of changing one key, or the outcome that explains why nothing changes.
pub(in crate::replica) type Changed<T> = Result<T, Outcome>;

/// Evaluates `op` for the record at `seq`. Values up to `full_value_max` bytes are logged in full.
///
/// # Errors
/// [`Refusal::ReadAgain`].
pub(in crate::replica) fn decide(
    op: &WriteOp,
    current: Option<&CurrentRow<'_>>,
    seq: Seq,
    full_value_max: usize,
) -> Result<WriteResult, Refusal> {
    let written = Outcome::Written { version: seq };
    Ok(match op {
        WriteOp::Put { value } => (written, Some(NewValue::Whole(value.clone()))),
        WriteOp::Delete => {
            let existed = current.is_some();
            let deleted = Outcome::Deleted {
                version: seq,
                existed,
            };
            (deleted, existed.then_some(NewValue::Gone))
        }
        WriteOp::Cas { expect, value } => {
            if condition_holds(expect, current)? {
                (written, Some(NewValue::Whole(value.clone())))
            } else {
                let actual = current.map(|row| row.version);
                (Outcome::CasFailed { actual }, None)
            }
        }
        WriteOp::Incr { by } => match increment(*by, current)? {
            Ok(value) => {
                let version = seq;
                let text = Bytes::from(value.to_string());
                let counted = Outcome::Incremented { version, value };
                (counted, Some(NewValue::Whole(text)))
            }
            Err(why) => (why, None),
        },
        WriteOp::Append { suffix } => match append_value(suffix, current, full_value_max)? {
            Ok(value) => (written, Some(value)),
            Err(why) => (why, None),
        },
    })
}

/// Returns the key's deadline after `op`. An increment or append keeps the TTL; other writes clear
/// it.
pub(in crate::replica) fn expires_after(
    op: &WriteOp,
    current: Option<&CurrentRow<'_>>,
) -> Option<LogTime> {
    match op {
        WriteOp::Incr { .. } | WriteOp::Append { .. } => current.and_then(|row| row.expires),
        WriteOp::Put { .. } | WriteOp::Cas { .. } | WriteOp::Delete => None,
    }
}

/// Returns true if the condition holds.
///
/// # Errors
/// [`Refusal::ReadAgain`].
pub(in crate::replica) fn condition_holds(
    expect: &Expect,
    current: Option<&CurrentRow<'_>>,
) -> Result<bool, Refusal> {
    Ok(match (expect, current) {
        (Expect::Absent, None) | (Expect::Present, Some(_)) => true,
        (Expect::Version(version), Some(p)) => p.version == *version,
        (Expect::Value(old), Some(p)) => p.bytes() == old.len() && *p.full_value()? == *old,
        _ => false,
    })
}

/// Returns the counter after adding `by`, or the outcome of a failed increment.
///
/// # Errors
/// [`Refusal::ReadAgain`].
pub(in crate::replica) fn increment(
    by: i64,
    current: Option<&CurrentRow<'_>>,
) -> Result<Changed<i64>, Refusal> {
    let old = match current {
        None => Some(0),
        Some(p) if p.bytes() > DIGITS_MAX => None,
        Some(p) => counter::parse(&p.full_value()?),
    };
    let sum = old.ok_or(Outcome::NotANumber);
    Ok(sum.and_then(|old| old.checked_add(by).ok_or(Outcome::Overflow)))
}

/// Returns the value with `suffix` appended, or the outcome of a failed append.
///
/// # Errors
/// [`Refusal::ReadAgain`].
pub(in crate::replica) fn append_value(
    suffix: &Bytes,
    current: Option<&CurrentRow<'_>>,
    full_value_max: usize,
) -> Result<Changed<NewValue>, Refusal> {
    let Some(old) = current else {
        return Ok(Ok(NewValue::Whole(suffix.clone())));
    };
    let bytes = old.bytes() + suffix.len();
    if bytes > limits::VALUE_BYTES_MAX {
        return Ok(Err(Outcome::ValueTooLarge));
    }
    // Logging the full value each time would make a series of appends quadratic in size.
    if bytes > full_value_max {
        return Ok(Ok(NewValue::Longer(AppendDelta {
            base: old.version,
            // Shorter than `VALUE_BYTES_MAX`.
            base_bytes: u32::try_from(old.bytes()).unwrap_or(u32::MAX),
            suffix: suffix.clone(),
        })));
    }
    let old = old.full_value()?;
    if suffix.is_empty() {
        return Ok(Ok(NewValue::Whole(old.into_owned())));
    }
    let mut value = BytesMut::with_capacity(bytes);
    value.extend_from_slice(&old);
    value.extend_from_slice(suffix);
    Ok(Ok(NewValue::Whole(value.freeze())))
}

#[cfg(test)]
mod tests {
    use catena_proto::message::StateRow;
    use catena_proto::record::Effect;

    use super::*;

    const SEQ: Seq = Seq::new(9);

    fn run(op: WriteOp, current: Option<&'static str>) -> WriteResult {
        let value = current.map(Bytes::from_static_str);
        let current = value.as_ref().map(|value| CurrentRow {
            value: ValueRef::Full(Cow::Borrowed(value)),
            version: Seq::new(4),
            expires: None,
        });
        decide(&op, current.as_ref(), SEQ, 3).expect("full values need no second read")
    }

    trait FromStaticStr {
        fn from_static_str(text: &'static str) -> Bytes;
    }
    impl FromStaticStr for Bytes {
        fn from_static_str(text: &'static str) -> Self {
            Self::from_static(text.as_bytes())
        }
    }

    #[test]
    fn incr_counts_from_zero_and_refuses_overflow_and_text() {
        let one = run(WriteOp::Incr { by: 1 }, None);
        assert_eq!(
            one,
            (
                Outcome::Incremented {
                    version: SEQ,
                    value: 1
                },
                Some(NewValue::Whole("1".into()))
            )
        );
        assert_eq!(
            run(WriteOp::Incr { by: 1 }, Some("9223372036854775807")).0,
            Outcome::Overflow
        );
        for text in ["x", "+1", " 1", "1.0", ""] {
            assert_eq!(
                run(WriteOp::Incr { by: 1 }, Some(text)),
                (Outcome::NotANumber, None)
            );
        }
    }

    #[test]
    fn cas_compares_version_value_or_absence() {
        let cas = |expect| WriteOp::Cas {
            expect,
            value: "n".into(),
        };
        let held = (
            Outcome::Written { version: SEQ },
            Some(NewValue::Whole("n".into())),
        );
        assert_eq!(run(cas(Expect::Absent), None), held);
        assert_eq!(run(cas(Expect::Version(Seq::new(4))), Some("o")), held);
        assert_eq!(run(cas(Expect::Value("o".into())), Some("o")), held);
        let failed = (
            Outcome::CasFailed {
                actual: Some(Seq::new(4)),
            },
            None,
        );
        assert_eq!(run(cas(Expect::Absent), Some("o")), failed);
        assert_eq!(run(cas(Expect::Value("x".into())), Some("o")), failed);
        assert_eq!(
            run(cas(Expect::Value("x".into())), None).0,
            Outcome::CasFailed { actual: None }
        );
    }

    #[test]
    fn a_missing_key_is_deleted_without_an_effect() {
        assert_eq!(
            run(WriteOp::Delete, None),
            (
                Outcome::Deleted {
                    version: SEQ,
                    existed: false
                },
                None
            )
        );
        assert_eq!(run(WriteOp::Delete, Some("o")).1, Some(NewValue::Gone));
    }

    #[test]
    fn an_append_to_a_long_value_logs_a_delta() {
        let append = |suffix: &'static str| WriteOp::Append {
            suffix: suffix.into(),
        };
        let short = run(append("c"), Some("ab")).1;
        assert_eq!(short, Some(NewValue::Whole("abc".into())));
        let long = AppendDelta {
            base: Seq::new(4),
            base_bytes: 3,
            suffix: "d".into(),
        };
        assert_eq!(
            run(append("d"), Some("abc")).1,
            Some(NewValue::Longer(long))
        );
        let new = run(append("long enough"), None).1;
        assert_eq!(new, Some(NewValue::Whole("long enough".into())));
    }

    #[test]
    fn deltas_are_applied_to_the_preread_row_or_the_row_is_read_again() {
        let end = AppendDelta {
            base: Seq::new(4),
            base_bytes: 1,
            suffix: "2".into(),
        };
        let version = Seq::new(6);
        let mut overlay = Overlay::default();
        let effect = Effect {
            key: "k".into(),
            value: NewValue::Longer(end),
            expires: None,
        };
        overlay.add(version, effect);
        let run = |row: Option<(&'static str, u64)>| {
            let row = row.map(|(value, version)| {
                let row = StateRow {
                    key: "k".into(),
                    value: value.into(),
                    version: Seq::new(version),
                    expires: None,
                };
                PrereadRow::new(row, usize::MAX)
            });
            let current = CurrentRow {
                value: ValueRef::Deltas {
                    bytes: 2,
                    overlay: &overlay,
                    key: "k".into(),
                    row: row.as_ref(),
                },
                version,
                expires: None,
            };
            decide(&WriteOp::Incr { by: 1 }, Some(&current), SEQ, 3).map(|(_, value)| value)
        };
        let counted = Some(NewValue::Whole("13".into()));
        assert_eq!(run(Some(("1", 4))), Ok(counted.clone()));
        assert_eq!(run(Some(("12", 6))), Ok(counted));
        assert_eq!(run(None), Err(Refusal::ReadAgain));
        assert_eq!(run(Some(("1", 3))), Err(Refusal::ReadAgain));
    }
}
