//! Numbers as Lua 5.1 has them: always floats, read and written by the rules of C.

use mlua::Value;

/// The significant digits of a number that is converted to a string.
pub(super) const DIGITS: usize = 14;

/// The significant digits of a number that is passed to a command: enough to lose nothing.
pub(super) const ARGUMENT_DIGITS: usize = 17;

/// 2^63, the first float above the range of `i64`.
const INTEGER_END: f64 = -(i64::MIN as f64);

/// Returns the value if it is a number of either of Lua 5.4's kinds.
pub(super) fn of(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(integer) => Some(integer as f64),
        Value::Number(float) => Some(float),
        _ => None,
    }
}

/// Drops the fraction. Out of range, the result is `i64::MIN`, as in Redis on x86-64.
pub(super) fn truncate(value: f64) -> i64 {
    if value.abs() < INTEGER_END {
        value as i64
    } else {
        i64::MIN
    }
}

/// Returns the integer that equals `value`, if there is one.
pub(super) fn exact(value: f64) -> Option<i64> {
    let integer = truncate(value);
    (integer as f64 == value).then_some(integer)
}

/// Formats a float of a reply, such as a score, as Redis 7.0 does.
pub(crate) fn format_double(value: f64) -> String {
    // Not all clients parse `-nan`.
    format(
        if value.is_nan() { value.abs() } else { value },
        ARGUMENT_DIGITS,
    )
}

/// Formats like `%.{digits}g` in C. `digits` is from 1 to 17.
pub(super) fn format(value: f64, digits: usize) -> String {
    let sign = if value.is_sign_negative() { "-" } else { "" };
    let size = value.abs();
    if !size.is_finite() {
        return format!("{sign}{}", if size.is_nan() { "nan" } else { "inf" });
    }
    if let Some(whole) = exact(size).filter(|whole| *whole < 10_i64.pow(digits as u32)) {
        return format!("{sign}{whole}");
    }
    let scientific = format!("{size:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..digits as i32).contains(&exponent) {
        let decimals = (digits as i32 - 1 - exponent) as usize;
        format!("{sign}{}", trim_fraction(&format!("{size:.decimals$}")))
    } else {
        format!("{sign}{}e{exponent:+03}", trim_fraction(mantissa))
    }
}

fn trim_fraction(text: &str) -> &str {
    if text.contains('.') {
        text.trim_end_matches('0').trim_end_matches('.')
    } else {
        text
    }
}

/// Parses a decimal number, a hexadecimal integer, `inf` or `nan`, with optional white space.
pub(super) fn parse(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text.trim_ascii()).ok()?;
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let Some(hex) = unsigned.strip_prefix("0x").or(unsigned.strip_prefix("0X")) else {
        return text.parse().ok();
    };
    let mut digits = hex.chars().map(|digit| digit.to_digit(16).map(f64::from));
    let first = digits.next()??;
    let size = digits.try_fold(first, |sum, digit| Some(sum * 16.0 + digit?))?;
    Some(if text.starts_with('-') { -size } else { size })
}
