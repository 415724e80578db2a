//! The format of the values that increments work on, which heads and transactions must agree on.

/// Longest value that is parsed as a number. Only leading zeros could make a 64-bit integer longer.
pub const DIGITS_MAX: usize = 64;

/// Parses a decimal 64-bit integer as `incr` writes it: no `+` sign and no whitespace.
#[must_use]
pub fn parse(value: &[u8]) -> Option<i64> {
    if value.len() > DIGITS_MAX || value.starts_with(b"+") {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok()
}
