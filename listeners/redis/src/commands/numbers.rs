//! Integers and floats, read and written exactly as Redis does.

use std::time::Duration;

use rustc_apfloat::ieee::{Double, X87DoubleExtended};
use rustc_apfloat::{Float, Round, Status};

use crate::reply::Reply;

/// The longest text that Redis reads as a float.
const FLOAT_BYTES_MAX: usize = 5 * 1024 - 1;
/// Ten to the power of the 17 decimals that `INCRBYFLOAT` keeps.
const DECIMALS: u128 = 100_000_000_000_000_000;

/// Parses the canonical form of an integer: no sign `+`, no leading zero and no space.
pub(crate) fn parse_integer(text: &[u8]) -> Option<i64> {
    let (sign, digits) = match text {
        b"0" => return Some(0),
        [b'-', digits @ ..] => (-1, digits),
        digits => (1, digits),
    };
    if !matches!(digits, [b'1'..=b'9', ..]) {
        return None;
    }
    digits.iter().try_fold(0_i64, |sum, digit| {
        let digit = digit.is_ascii_digit().then(|| i64::from(digit - b'0'))?;
        // The sign goes with each digit, because the lowest integer has no positive counterpart.
        sum.checked_mul(10)?.checked_add(sign * digit)
    })
}

/// Parses an integer argument or value.
pub(crate) fn integer(text: &[u8]) -> Result<i64, Reply> {
    parse_integer(text).ok_or_else(|| Reply::error("ERR value is not an integer or out of range"))
}

/// Parses an integer of at least `min`. Any other text gets `error`.
pub(super) fn at_least(text: &[u8], min: u64, error: &str) -> Result<u64, Reply> {
    let number = parse_integer(text).and_then(|number| u64::try_from(number).ok());
    number
        .filter(|number| *number >= min)
        .ok_or_else(|| Reply::error(error))
}

/// Parses the count of a pop.
pub(super) fn non_negative(text: &[u8]) -> Result<u64, Reply> {
    at_least(text, 0, "ERR value is out of range, must be positive")
}

/// Parses any integer except the lowest, which has no positive counterpart.
pub(super) fn negatable(text: &[u8]) -> Result<i64, Reply> {
    match integer(text)? {
        // The text is Redis's.
        i64::MIN => Err(Reply::error(format!(
            "ERR value is out of range, value must between -{0} and {0}",
            i64::MAX
        ))),
        number => Ok(number),
    }
}

/// Parses the timeout of a blocking command, in seconds. Returns `None` for no limit.
pub(super) fn timeout(text: &[u8]) -> Result<Option<Duration>, Reply> {
    let seconds = parse_float(text)
        .ok_or_else(|| Reply::error("ERR timeout is not a float or out of range"))?;
    let ms = (seconds * X87DoubleExtended::from_u128(1000).value).value;
    let ms = ms.to_i128_r(64, Round::TowardPositive, &mut false);
    // In Redis, a number that is too large becomes the lowest integer.
    if ms.value < 0 || ms.status.contains(Status::INVALID_OP) {
        return Err(Reply::error("ERR timeout is negative"));
    }
    Ok((ms.value > 0).then(|| Duration::from_millis(ms.value as u64)))
}

/// Parses a score or a weight. It must neither overflow nor be rounded to zero.
pub(super) fn parse_double(text: &[u8]) -> Option<f64> {
    match str::from_utf8(text).ok()?.parse::<f64>() {
        // The standard parser is faster, but reports no overflow and reads no hexadecimal.
        Ok(number) if number.is_normal() || text == b"0" => Some(number),
        _ => parse_as::<Double>(text).map(|number| f64::from_bits(number.to_bits() as u64)),
    }
}

/// Returns the part of `text` that C's `strtod` reads, which takes an empty text for zero.
pub(super) fn c_number(text: &[u8]) -> &[u8] {
    match &text[..memchr::memchr(0, text).unwrap_or(text.len())] {
        b"" => b"0",
        text => text.trim_ascii_start(),
    }
}

pub(super) fn not_a_float() -> Reply {
    Reply::error("ERR value is not a valid float")
}

/// Returns the sum of two floats in the 80-bit format that Redis uses on x86. With 64 bits, 0.1 and
/// 0.2 would add up to 0.30000000000000004.
pub(crate) fn add_floats(left: &[u8], right: &[u8]) -> Result<String, Reply> {
    let float = |text| parse_float(text).ok_or_else(not_a_float);
    let sum = (float(left)? + float(right)?).value;
    if sum.is_finite() {
        Ok(format_float(sum))
    } else {
        Err(Reply::error("ERR increment would produce NaN or Infinity"))
    }
}

/// Returns the work of reading and writing a float, in bytes that could be copied in that time.
/// Many digits or an exponent need arithmetic on long numbers.
pub(crate) fn float_work(text: &[u8]) -> usize {
    if text.len() < 40
        && text
            .iter()
            .all(|byte| matches!(byte, b'-' | b'.' | b'0'..=b'9'))
    {
        2 << 10
    } else {
        256 << 10
    }
}

pub(super) fn parse_float(text: &[u8]) -> Option<X87DoubleExtended> {
    parse_as(text)
}

fn parse_as<F: Float>(text: &[u8]) -> Option<F> {
    if text.len() > FLOAT_BYTES_MAX {
        return None;
    }
    let text = str::from_utf8(text).ok()?.to_ascii_lowercase();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let is_negative = text.starts_with('-');
    let magnitude = match unsigned {
        "inf" | "infinity" => F::INFINITY,
        _ => parse_magnitude(unsigned)?,
    };
    Some(if is_negative { -magnitude } else { magnitude })
}

fn parse_magnitude<F: Float>(text: &str) -> Option<F> {
    // The two parsers accept different forms, so the syntax is checked by the one closer to C's.
    let text = match text.strip_prefix("0x") {
        Some(digits) if digits.contains('p') => text.to_owned(),
        Some(_) => format!("{text}p0"),
        None if text.starts_with(|first| matches!(first, '0'..='9' | '.')) => {
            text.parse::<f64>().ok().map(|_| text.to_owned())?
        }
        None => return None,
    };
    let parsed = F::from_str_r(&text, Round::NearestTiesToEven).ok()?;
    let is_lost = parsed.status.contains(Status::INEXACT) && parsed.value.is_zero();
    (parsed.value.is_finite() && !is_lost).then_some(parsed.value)
}

/// Formats a finite number with 17 decimals, and removes trailing zeros.
fn format_float(number: X87DoubleExtended) -> String {
    let bits = number.to_bits();
    let mantissa = bits & u128::from(u64::MAX);
    // The number is `mantissa` times two to this power.
    let exponent = (bits >> 64 & 0x7fff) as i32 - 16383 - 63;
    let text = match exponent {
        0.. => shifted_decimal(mantissa, exponent.unsigned_abs()),
        ..=-128 => "0".to_owned(),
        _ => {
            let (scaled, shift) = (mantissa * DECIMALS, exponent.unsigned_abs());
            let (floor, rest, half) = (scaled >> shift, scaled % (1 << shift), 1 << (shift - 1));
            let rounded = floor + u128::from(rest > half || (rest == half && floor % 2 == 1));
            let text = format!("{}.{:017}", rounded / DECIMALS, rounded % DECIMALS);
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        }
    };
    if number.is_negative() && text != "0" {
        format!("-{text}")
    } else {
        text
    }
}

/// Returns the decimal digits of `number << shift`, which may have thousands of them.
fn shifted_decimal(number: u128, mut shift: u32) -> String {
    let mut limbs = vec![number % DECIMALS, number / DECIMALS];
    while shift > 0 {
        let (step, mut carry) = (shift.min(56), 0);
        for limb in &mut limbs {
            let product = (*limb << step) + carry;
            (*limb, carry) = (product % DECIMALS, product / DECIMALS);
        }
        limbs.extend((carry > 0).then_some(carry));
        shift -= step;
    }
    let digits: String = limbs
        .iter()
        .rev()
        .map(|limb| format!("{limb:017}"))
        .collect();
    digits.trim_start_matches('0').to_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_the_canonical_form_is_an_integer(text in "[-+ ]?[0-9]{0,20} ?") {
            let expected = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
            prop_assert_eq!(parse_integer(text.as_bytes()), expected);
        }

        #[test]
        fn no_float_text_panics(text in "[-+]?(0x)?[0-9a-f.]{0,24}([ep][-+]?[0-9]{0,22})?") {
            let _ = add_floats(text.as_bytes(), b"1");
            let _ = (parse_double(text.as_bytes()), timeout(text.as_bytes()));
        }
    }

    /// The sums are those of Redis 7.0 on x86-64.
    #[test]
    fn floats_add_up_as_in_redis() {
        for (left, right, sum) in [
            ("0.1", "0.2", "0.3"),
            ("1000.1", "0", "1000.09999999999999998"),
            ("5.0e3", "-2e2", "4800"),
            ("-1e-30", "0", "0"),
            ("0x10", "-.5", "15.5"),
            ("1e30", "1.", "1000000000000000000024696061952"),
        ] {
            assert_eq!(
                add_floats(left.as_bytes(), right.as_bytes()),
                Ok(sum.into())
            );
        }
        for text in ["", " 1", "1 ", "nan", "1e", ".", "--1", "1e5000", "1e-5000"] {
            let invalid = Reply::error("ERR value is not a valid float");
            assert_eq!(add_floats(text.as_bytes(), b"1"), Err(invalid), "{text}");
        }
    }
}
