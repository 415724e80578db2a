//! Parsers for durations, sizes and whole numbers.

use std::time::Duration;

use bytesize::ByteSize;

const DURATION_FORM: &str =
    "write a number and a unit (ms, s, m, h, d), as in 500ms, 1.5s or 1h30m";
const SIZE_FORM: &str = "write bytes, or a number and a unit (KiB, MiB, GiB, TiB), as in 1.5GiB";

/// Floats up to this value represent whole numbers exactly.
const EXACT_FLOAT_MAX: f64 = (1u64 << 53) as f64;

/// Parses a whole number such as `3000`, `3_000`, or a spreadsheet's `3000.0` and `3E+03`. `3.000`
/// is refused, because the point may separate thousands.
///
/// # Errors
/// The text is not a whole number from 0 that fits into 64 bits.
pub fn number(text: &str) -> Result<u64, String> {
    let digits = text.trim().replace('_', "");
    let is_float = digits.ends_with(".0") || digits.contains(['e', 'E']);
    let float = digits.parse::<f64>().ok().filter(|float| {
        is_float && float.fract() == 0.0 && (0.0..=EXACT_FLOAT_MAX).contains(float)
    });
    let number = digits.parse().ok().or(float.map(|float| float as u64));
    number.ok_or_else(|| format!("`{text}` is not a whole number from 0 to {}", u64::MAX))
}

/// Parses a positive duration such as `500ms`, `1.5s`, `30 s` or `1h30m`.
///
/// # Errors
/// The text has no unit, is zero, or is not a whole number of milliseconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    match sum_of_terms(text)? {
        0 => Err(format!("`{text}` is zero: the duration must be positive")),
        ms => Ok(Duration::from_millis(ms)),
    }
}

/// Parses the value of an option that is in milliseconds, and returns milliseconds. Unlike
/// [`duration`], it accepts a bare number and zero.
///
/// # Errors
/// The text is neither a number nor a duration.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    match number(text) {
        Err(_) if text.contains(char::is_alphabetic) => sum_of_terms(text),
        number => number,
    }
}

/// Parses a duration such as `1h30m`, and returns milliseconds. Each term is parsed separately,
/// because `humantime` can panic when their sum overflows.
fn sum_of_terms(text: &str) -> Result<u64, String> {
    let refuse = |why: &str| format!("`{text}` {why}: {DURATION_FORM}");
    let mut total = Duration::ZERO;
    let mut rest = text.trim();
    loop {
        let (amount, tail) = rest.split_at(rest.find(char::is_alphabetic).unwrap_or(rest.len()));
        let unit_end = tail.find(|c: char| !c.is_alphabetic());
        let (unit, tail) = tail.split_at(unit_end.unwrap_or(tail.len()));
        let amount = amount.trim();
        check_separators(amount).map_err(refuse)?;
        let term = match (unit, amount.parse()) {
            ("", _) => return Err(refuse("lacks a unit")),
            ("M", _) => return Err(refuse("is ambiguous, as M may be minutes or months")),
            // `humantime` overflows on milliseconds beyond 584 years.
            ("ms", Ok(ms)) => Duration::from_millis(ms),
            _ => humantime::parse_duration(&format!("{amount}{}", unit.to_lowercase())).map_err(
                |why| match why {
                    humantime::DurationError::UnknownUnit { .. } => refuse("has an unknown unit"),
                    humantime::DurationError::NumberOverflow => {
                        refuse("is too long or too precise")
                    }
                    _ => refuse("is not a duration"),
                },
            )?,
        };
        total = total.saturating_add(term);
        rest = tail;
        if rest.is_empty() {
            break;
        }
    }
    let ms = u64::try_from(total.as_millis()).map_err(|_| refuse("is too long"))?;
    if !total.subsec_nanos().is_multiple_of(1_000_000) {
        return Err(refuse("is not a whole number of milliseconds"));
    }
    Ok(ms)
}

/// Parses a size such as `4096`, `64MiB`, `1.5 GiB` or `2GB`, and returns bytes. `GiB` is 2³⁰ bytes
/// and `GB` is 10⁹.
///
/// # Errors
/// The text is not a size, or its unit is a single letter such as `G`, which could be either binary
/// or decimal.
pub fn size(text: &str) -> Result<u64, String> {
    if let Ok(bytes) = number(text) {
        return Ok(bytes);
    }
    let refuse = |why: &str| format!("`{text}` {why}: {SIZE_FORM}");
    let trimmed = text.trim();
    let amount = trimmed.trim_end_matches(char::is_alphabetic);
    let unit = trimmed[amount.len()..].to_uppercase();
    check_separators(amount.trim()).map_err(refuse)?;
    match unit.as_str() {
        "K" | "M" | "G" | "T" | "P" | "E" => Err(format!(
            "`{text}` is ambiguous: write {unit}iB for powers of 1024, or {unit}B for powers of 1000"
        )),
        "" | "B" if amount.contains('.') => Err(refuse("is not a whole number of bytes")),
        _ => match trimmed.parse() {
            // `bytesize` saturates.
            Ok(ByteSize(u64::MAX)) => Err(refuse("is too large")),
            Ok(ByteSize(bytes)) => Ok(bytes),
            Err(_) => Err(refuse("is not a size")),
        },
    }
}

/// Refuses `1,5` and `1 5`, whose meaning depends on the writer's locale.
fn check_separators(amount: &str) -> Result<(), &'static str> {
    if amount.contains(|c: char| c == ',' || c.is_whitespace()) {
        return Err("has a comma or a space inside its number");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (text, ms) in [
            ("500ms", 500),
            ("007s", 7_000),
            ("2m", 120_000),
            ("7d", 604_800_000),
            ("1h30m", 5_400_000),
            (" 1h 30min ", 5_400_000),
            ("1.5s", 1_500),
            ("30 s", 30_000),
            ("30S", 30_000),
            ("18446744073709551615ms", u64::MAX),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
            assert_eq!(milliseconds(text), Ok(ms), "{text}");
        }
        for text in ["800", "800.0", "8.0E+02"] {
            assert_eq!(milliseconds(text), Ok(800));
        }
        for text in ["8.000", "8,000", "8e-1", "1e30"] {
            assert!(milliseconds(text).is_err(), "{text}");
        }
        assert_eq!(milliseconds("0s"), Ok(0));
    }

    #[test]
    fn a_refused_duration_names_the_cause() {
        for (text, cause) in [
            ("5", "lacks a unit"),
            ("", "lacks a unit"),
            ("1h30", "lacks a unit"),
            ("0s", "zero"),
            ("-1s", "not a duration"),
            ("s", "not a duration"),
            ("5x", "unknown unit"),
            ("5M", "ambiguous"),
            ("1,5s", "comma"),
            ("1 5s", "space"),
            ("0.5ms", "whole number"),
            ("99999999999999999999h", "too long"),
            ("18446744073709551615s1000ms", "too long"),
        ] {
            let why = duration(text).expect_err(text);
            assert!(why.contains(cause), "{why}");
        }
    }

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (text, bytes) in [
            ("0", 0),
            ("1_000", 1_000),
            ("12B", 12),
            ("2TiB", 2 << 40),
            ("1.5GiB", 3 << 29),
            (" 64 mib", 64 << 20),
            ("4Gi", 4 << 30),
            ("2GB", 2_000_000_000),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for (text, cause) in [
            ("4G", "GiB"),
            ("1,5GiB", "comma"),
            ("1.5", "whole number"),
            ("-1", "not a size"),
            ("10%", "not a size"),
            ("1s", "not a size"),
            ("9999999999TiB", "too large"),
        ] {
            let why = size(text).expect_err(text);
            assert!(why.contains(cause), "{why}");
        }
    }
}
