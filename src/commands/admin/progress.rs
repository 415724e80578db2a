//! Progress output of commands that wait for a change.

use std::io::IsTerminal;
use std::time::Duration;

use catena_client::admin::ShardSizes;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::cli::exit::Failure;
use crate::cli::output::{format_bytes, note};

/// A spinner with a message, shown only if stderr is a terminal. Dropping it clears the line.
pub(super) struct Spinner(ProgressBar);

impl Spinner {
    pub(super) fn new() -> Self {
        let bar = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}") {
            bar.set_style(style);
        }
        Self(bar)
    }

    /// Replaces the message and advances the spinner.
    pub(super) fn update(&self, message: String) {
        self.0.set_message(message);
        self.0.tick();
    }

    /// Adds the last message to the failure of a wait. A script's log has no other trace of it.
    pub(super) fn explain(&self, mut failure: Failure) -> Failure {
        let message = self.0.message();
        if !message.is_empty() {
            failure.why = format!("{}: {message}", failure.why);
        }
        failure
    }

    /// Formats the estimated remaining time, given the completed fraction.
    pub(super) fn time_left(&self, fraction: Option<f64>) -> String {
        format_time_left(self.0.elapsed(), fraction.unwrap_or(0.0))
    }
}

/// Shows why a command waits: on a terminal in a spinner, and in a log as a line for each new reason.
pub(super) struct WaitReasons {
    spinner: Spinner,
    is_log: bool,
    shown: String,
}

impl WaitReasons {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            spinner: Spinner::new(),
            is_log: !is_json && !std::io::stderr().is_terminal(),
            shown: String::new(),
        }
    }

    pub(super) fn show(&mut self, reason: String) {
        if self.is_log && reason != self.shown {
            note(&format!("{reason}\n"));
        }
        self.shown.clone_from(&reason);
        self.spinner.update(reason);
    }
}

/// Formats the remaining time, extrapolated linearly from the completed `fraction`. Returns an
/// empty string unless `fraction` is strictly between 0 and 1.
fn format_time_left(elapsed: Duration, fraction: f64) -> String {
    if fraction <= 0.0 || fraction >= 1.0 {
        return String::new();
    }
    let left = elapsed.as_secs_f64() * (1.0 - fraction) / fraction;
    format!(" (about {} left)", format_estimate(left))
}

/// Formats an estimated time in the largest unit of which it has at least two.
pub(super) fn format_estimate(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{} s", seconds.ceil()),
        120.0..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

/// Formats the amount of data that a change would copy.
pub(super) fn format_copy_size(sizes: &ShardSizes) -> String {
    let bound = if sizes.is_lower_bound() {
        "at least "
    } else {
        ""
    };
    format!("{bound}{}", format_bytes(sizes.total_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_is_extrapolated_from_progress() {
        let elapsed = Duration::from_secs(10);
        assert_eq!(format_time_left(elapsed, 0.0), "");
        assert_eq!(format_time_left(elapsed, 0.25), " (about 30 s left)");
        assert_eq!(format_time_left(elapsed, 0.04), " (about 4 min left)");
        assert_eq!(format_time_left(elapsed, 0.001), " (about 2.8 h left)");
        assert_eq!(format_time_left(elapsed, 1.0), "");
    }
}
