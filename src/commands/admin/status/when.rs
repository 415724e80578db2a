//! A moment of the wall clock as text (RFC 3339, UTC), for people and scripts; nothing decides by it.

/// Writes milliseconds since 1970 as `2026-01-31T12:00:00.000Z`.
///
/// Returns `None` for zero, which on the wire means that the time is not set.
pub(crate) fn rfc3339(unix_ms: u64) -> Option<String> {
    if unix_ms == 0 {
        return None;
    }
    let (seconds, ms) = (unix_ms / 1_000, unix_ms % 1_000);
    let (days, second) = (seconds / 86_400, seconds % 86_400);
    let (year, month, day) = civil(days);
    let (hour, minute) = (second / 3_600, second / 60 % 60);
    Some(format!(
        "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{:02}.{ms:03}Z",
        second % 60
    ))
}

/// The date that is `days` after 1 January 1970, in the Gregorian calendar.
///
/// Years are counted from March, so that the leap day is a year's last day and
/// the lengths of the months before it follow one line.
fn civil(days: u64) -> (u64, u64, u64) {
    // Days from 1 March of year 0 to 1 January 1970.
    let days = days + 719_468;
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 {
        month_from_march + 3
    } else {
        month_from_march - 9
    };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month, day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_moments() {
        assert_eq!(rfc3339(0), None);
        assert_eq!(
            rfc3339(951_782_400_000).as_deref(),
            Some("2000-02-29T00:00:00.000Z")
        );
        assert_eq!(
            rfc3339(1_735_689_599_999).as_deref(),
            Some("2024-12-31T23:59:59.999Z")
        );
        assert_eq!(
            rfc3339(4_107_542_400_000).as_deref(),
            Some("2100-03-01T00:00:00.000Z")
        );
    }
}
