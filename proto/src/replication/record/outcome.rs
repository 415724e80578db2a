//! The encoding of outcomes in log records and session slots.

use bytes::{Buf, BufMut};

use super::read::{get_u8, get_varint};
use super::{RecordError, put_varint};
use crate::ids::{Seq, SessionId};
use crate::op::Outcome;

/// Appends the encoding of `outcome` to `out`.
pub fn encode_outcome(outcome: &Outcome, out: &mut impl BufMut) {
    match *outcome {
        Outcome::Written { version } => {
            out.put_u8(1);
            put_varint(out, version.get());
        }
        Outcome::Deleted { version, existed } => {
            out.put_u8(if existed { 2 } else { 3 });
            put_varint(out, version.get());
        }
        Outcome::CasFailed { actual } => {
            out.put_u8(4);
            put_varint(out, actual.unwrap_or(Seq::ZERO).get());
        }
        Outcome::Incremented { version, value } => {
            out.put_u8(5);
            put_varint(out, version.get());
            out.put_i64_le(value);
        }
        Outcome::NotANumber => out.put_u8(6),
        Outcome::Overflow => out.put_u8(7),
        Outcome::ValueTooLarge => out.put_u8(8),
        Outcome::SessionOpened { session } => {
            out.put_u8(9);
            put_varint(out, session.get());
        }
        Outcome::SessionClosed => out.put_u8(10),
        // No decoder accepts this kind.
        Outcome::Granted(_) => out.put_u8(0),
        Outcome::ConditionFailed { condition, actual } => {
            out.put_u8(11);
            put_varint(out, condition.into());
            put_varint(out, actual.unwrap_or(Seq::ZERO).get());
        }
        Outcome::Otherwise {
            version,
            condition,
            actual,
        } => {
            out.put_u8(12);
            put_varint(out, version.get());
            put_varint(out, condition.into());
            put_varint(out, actual.unwrap_or(Seq::ZERO).get());
        }
    }
}

/// Decodes an outcome.
///
/// # Errors
/// The kind is unknown, or the input is truncated.
#[inline(always)]
pub fn decode_outcome(from: &mut impl Buf) -> Result<Outcome, RecordError> {
    // Every member decodes a put's outcome four times, so that case needs no call.
    match get_u8(from)? {
        1 => Ok(Outcome::Written {
            version: Seq::new(get_varint(from)?),
        }),
        kind => decode_other_outcome(kind, from),
    }
}

fn decode_other_outcome(kind: u8, from: &mut impl Buf) -> Result<Outcome, RecordError> {
    Ok(match kind {
        2 | 3 => Outcome::Deleted {
            version: Seq::new(get_varint(from)?),
            existed: kind == 2,
        },
        4 => {
            let actual = Seq::new(get_varint(from)?);
            Outcome::CasFailed {
                actual: (actual != Seq::ZERO).then_some(actual),
            }
        }
        5 => {
            let version = Seq::new(get_varint(from)?);
            if from.remaining() < 8 {
                return Err(RecordError::Malformed("truncated"));
            }
            Outcome::Incremented {
                version,
                value: from.get_i64_le(),
            }
        }
        6 => Outcome::NotANumber,
        7 => Outcome::Overflow,
        8 => Outcome::ValueTooLarge,
        9 => Outcome::SessionOpened {
            session: SessionId::new(get_varint(from)?),
        },
        10 => Outcome::SessionClosed,
        11 => {
            let (condition, actual) = decode_condition(from)?;
            Outcome::ConditionFailed { condition, actual }
        }
        12 => {
            let version = Seq::new(get_varint(from)?);
            let (condition, actual) = decode_condition(from)?;
            Outcome::Otherwise {
                version,
                condition,
                actual,
            }
        }
        _ => return Err(RecordError::Malformed("unknown outcome")),
    })
}

/// Decodes the index of a failed condition and its key's version.
fn decode_condition(from: &mut impl Buf) -> Result<(u16, Option<Seq>), RecordError> {
    let condition = u16::try_from(get_varint(from)?)
        .map_err(|_| RecordError::Malformed("condition index out of range"))?;
    let actual = Seq::new(get_varint(from)?);
    Ok((condition, (actual != Seq::ZERO).then_some(actual)))
}
