//! The SVG canvas that all charts share: a horizontal time axis, faults as background bands, and
//! escaped text.

use std::fmt::Write;
use std::time::Duration;

use crate::live::summary::{FaultRecord, Summary};

/// Width of a chart in SVG units.
pub(super) const WIDTH: f64 = 1000.0;
/// The x coordinate at which the time axis starts. Labels are to its left.
pub(super) const LEFT: f64 = 92.0;
/// The x coordinate at which the time axis ends.
pub(super) const RIGHT: f64 = 988.0;

/// A chart under construction.
#[derive(Debug)]
pub(super) struct Canvas {
    svg: String,
    /// The duration that the time axis covers.
    span: Duration,
    height: f64,
}

impl Canvas {
    /// Creates an empty chart that spans the whole run.
    pub(super) fn new(summary: &Summary, height: f64) -> Self {
        Self {
            svg: String::new(),
            span: summary.length.max(Duration::from_millis(1)),
            height,
        }
    }

    /// Returns the x coordinate of a time.
    pub(super) fn x(&self, at: Duration) -> f64 {
        let share = at.as_secs_f64() / self.span.as_secs_f64();
        LEFT + share.min(1.0) * (RIGHT - LEFT)
    }

    /// Appends raw SVG. It must contain only markup, numbers and the output of [`escape`].
    pub(super) fn add(&mut self, svg: &str) {
        self.svg.push_str(svg);
    }

    /// Draws text with the CSS class `class`.
    pub(super) fn text(&mut self, x: f64, y: f64, class: &str, text: &str) {
        let text = escape(text);
        // Writing to a string cannot fail, here and below.
        let _ = write!(
            self.svg,
            r#"<text x="{x:.1}" y="{y:.1}" class="{class}">{text}</text>"#
        );
    }

    /// Draws a rectangle over a time range, with `title` as its tooltip.
    pub(super) fn bar(
        &mut self,
        (from, to): (Duration, Duration),
        (y, height): (f64, f64),
        class: &str,
        title: &str,
    ) {
        let x = self.x(from);
        let width = (self.x(to) - x).max(1.0);
        let title = escape(title);
        let _ = write!(
            self.svg,
            r#"<rect x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" class="{class}"><title>{title}</title></rect>"#
        );
    }

    /// Draws the faults as bands from `top` to `bottom`, behind everything drawn later.
    pub(super) fn bands(&mut self, faults: &[FaultRecord], top: f64, bottom: f64) {
        for fault in faults.iter().filter(|fault| fault.trouble.is_none()) {
            let to = fault.to.unwrap_or(self.span);
            self.bar((fault.from, to), (top, bottom - top), "band", &fault.text);
        }
    }

    /// Draws the time axis at `y`, with its labels below.
    pub(super) fn time_axis(&mut self, y: f64) {
        let step = time_step(self.span);
        let mut at = Duration::ZERO;
        while at <= self.span {
            let x = self.x(at);
            let _ = write!(self.svg, r#"<path d="M{x:.1} {y:.1}v4" class="axis"/>"#);
            self.text(x, y + 16.0, "tick middle", &clock(at));
            at += step;
        }
        let _ = write!(
            self.svg,
            r#"<path d="M{LEFT} {y:.1}H{RIGHT}" class="axis"/>"#
        );
    }

    /// Returns the SVG element. `label` is its description for screen readers.
    pub(super) fn finish(self, label: &str) -> String {
        let (height, label) = (self.height, escape(label));
        format!(
            r#"<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{label}">{}</svg>"#,
            self.svg
        )
    }
}

/// Returns a round tick interval that yields at most twelve intervals on the axis.
fn time_step(span: Duration) -> Duration {
    const STEPS: [u64; 14] = [
        1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1_800, 3_600, 7_200, 14_400,
    ];
    let wanted = span.as_secs_f64() / 12.0;
    let step = STEPS.into_iter().find(|step| *step as f64 >= wanted);
    Duration::from_secs(step.unwrap_or(86_400))
}

/// Formats a time since the start of the run.
pub(super) fn clock(at: Duration) -> String {
    let seconds = at.as_secs();
    let (hours, minutes) = (seconds / 3_600, seconds / 60 % 60);
    match (hours, minutes) {
        (0, 0) => format!("{seconds} s"),
        (0, _) => format!("{minutes}:{:02}", seconds % 60),
        _ => format!("{hours}:{minutes:02}:{:02}", seconds % 60),
    }
}

/// Escapes text for use in an HTML element or attribute.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for char in text.chars() {
        match char {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            // HTML does not allow control characters, even escaped.
            char if char.is_control() && char != '\n' => escaped.push('\u{fffd}'),
            char => escaped.push(char),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped_and_times_are_short() {
        assert_eq!(
            escape("<a b=\"&\">\u{1b}"),
            "&lt;a b=&quot;&amp;&quot;&gt;\u{fffd}"
        );
        let clocks = [7, 67, 3_667].map(|s| clock(Duration::from_secs(s)));
        assert_eq!(clocks, ["7 s", "1:07", "1:01:07"]);
    }

    #[test]
    fn an_axis_has_few_ticks_for_any_length() {
        for seconds in [10, 30, 61, 600, 4_000, 36_000, 100_000] {
            let span = Duration::from_secs(seconds);
            let ticks = span.as_secs_f64() / time_step(span).as_secs_f64();
            assert!((3.0..=12.0).contains(&ticks), "{seconds}: {ticks}");
        }
    }
}
