//! Formatting of wall-clock times for output.

use std::fmt::Write;
use std::time::{Duration, UNIX_EPOCH};

/// Formats a Unix time in milliseconds as RFC 3339 in UTC, such as `2026-01-31T12:00:00.000Z`.
///
/// Returns `None` for zero, which on the wire means "not set", and for years after 9999.
pub(super) fn rfc3339(unix_ms: u64) -> Option<String> {
    if unix_ms == 0 {
        return None;
    }
    let time = UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms))?;
    let mut text = String::new();
    // `to_string` would panic on a year that does not have four digits.
    write!(text, "{}", humantime::format_rfc3339_millis(time)).ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_in_utc_with_milliseconds() {
        for (unix_ms, text) in [
            (0, None),
            (951_782_400_000, Some("2000-02-29T00:00:00.000Z")),
            (1_735_689_599_999, Some("2024-12-31T23:59:59.999Z")),
            (4_107_542_400_000, Some("2100-03-01T00:00:00.000Z")),
            (u64::MAX, None),
        ] {
            assert_eq!(rfc3339(unix_ms).as_deref(), text);
        }
    }
}
