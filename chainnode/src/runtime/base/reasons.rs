//! Deduplication of the log lines of a task that retries.

use std::collections::VecDeque;

/// Maximum reasons that are remembered: a few for each of the processes that a task tries in turn.
const REASONS_MAX: usize = 16;

/// The failure reasons that a task has logged since its last success.
#[derive(Debug, Default)]
pub(crate) struct LoggedReasons(VecDeque<String>);

impl LoggedReasons {
    /// Records a reason, and returns true if it should be logged. Digits are ignored, because the
    /// error for an expired certificate quotes the current time.
    pub(crate) fn is_new(&mut self, why: &str) -> bool {
        let why = why.replace(|c: char| c.is_ascii_digit(), "");
        if self.0.contains(&why) {
            return false;
        }
        self.0.truncate(REASONS_MAX - 1);
        self.0.push_front(why);
        true
    }

    /// Forgets all reasons, after a success.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_reasons_are_logged_once_whatever_time_they_quote() {
        let mut logged = LoggedReasons::default();
        let reasons = [
            "expired; now 10:00",
            "refused",
            "expired; now 10:01",
            "refused",
        ];
        let is_new = reasons.map(|why| logged.is_new(why));
        assert_eq!(is_new, [true, true, false, false]);
        logged.clear();
        assert!(logged.is_new("refused"));
    }
}
