//! Charts of throughput and latency over time, with the faults in the background.

use std::fmt::Write;

use super::canvas::{Canvas, LEFT, RIGHT};
use crate::live::summary::Summary;
use crate::live::timeline::{OpStats, Slot};

const TOP: f64 = 12.0;
const BOTTOM: f64 = 172.0;
const HEIGHT: f64 = 196.0;

/// Selects the reads or the writes of a slot.
type Selector = fn(&Slot) -> &OpStats;
/// One line of a chart: its CSS class, and the functions that yield its value for a slot.
type Line = (&'static str, Selector, fn(&OpStats) -> Option<f64>);

/// Draws the successful operations per second.
pub(super) fn throughput(summary: &Summary) -> String {
    let slot_s = summary.record.slot.as_secs_f64();
    let slots = &summary.record.slots;
    let rate = |count: u64| count as f64 / slot_s;
    let max_value = slots
        .iter()
        .map(|slot| rate(slot.reads.ok.max(slot.writes.ok)))
        .fold(1.0, f64::max);
    let (step, top) = round_up(max_value);
    let mut canvas = Canvas::new(summary, HEIGHT);
    canvas.bands(&summary.faults, TOP, BOTTOM);
    let y = |value: f64| BOTTOM - (value / top).min(1.0) * (BOTTOM - TOP);
    let mut at = 0.0;
    while at <= top * 1.001 {
        grid(&mut canvas, y(at), &short(at));
        at += step;
    }
    for (class, side) in SERIES {
        let points = slots.iter().map(|slot| Some(y(rate(side(slot).ok))));
        line(&mut canvas, summary, class, points);
    }
    // Failed and unknown operations are rare and each matters, so they get ticks on the axis.
    for (index, slot) in slots.iter().enumerate() {
        let failed = slot.reads.failed + slot.writes.failed;
        let unknown = slot.reads.unknown + slot.writes.unknown;
        if failed + unknown > 0 {
            let from = summary.record.slot * u32::try_from(index).unwrap_or(u32::MAX);
            let title = format!("{failed} failed, {unknown} unknown");
            canvas.bar(
                (from, from + summary.record.slot),
                (BOTTOM - 4.0, 4.0),
                "missed",
                &title,
            );
        }
    }
    canvas.time_axis(BOTTOM);
    canvas.finish("Successful reads and writes per second")
}

/// Draws the latencies on a logarithmic scale.
pub(super) fn latency(summary: &Summary) -> String {
    // From 100 µs to 10 s.
    const DECADES: [(f64, &str); 6] = [
        (1e2, "0.1 ms"),
        (1e3, "1 ms"),
        (1e4, "10 ms"),
        (1e5, "100 ms"),
        (1e6, "1 s"),
        (1e7, "10 s"),
    ];
    let mut canvas = Canvas::new(summary, HEIGHT);
    canvas.bands(&summary.faults, TOP, BOTTOM);
    let y = |us: f64| BOTTOM - ((us.log10() - 2.0) / 5.0).clamp(0.0, 1.0) * (BOTTOM - TOP);
    for (us, name) in DECADES {
        grid(&mut canvas, y(us), name);
    }
    let lines: [Line; 4] = [
        ("reads faint", SERIES[0].1, |side| {
            side.latencies.quantile(0.99)
        }),
        ("writes faint", SERIES[1].1, |side| {
            side.latencies.quantile(0.99)
        }),
        ("reads", SERIES[0].1, |side| side.latencies.quantile(0.5)),
        ("writes", SERIES[1].1, |side| side.latencies.quantile(0.5)),
    ];
    for (class, side, value) in lines {
        let slots = summary.record.slots.iter();
        let points = slots.map(|slot| value(side(slot)).map(y));
        line(&mut canvas, summary, class, points);
    }
    canvas.time_axis(BOTTOM);
    canvas.finish("Latency of reads and writes: median and 99th percentile")
}

const SERIES: [(&str, Selector); 2] = [
    ("reads", |slot| &slot.reads),
    ("writes", |slot| &slot.writes),
];

fn grid(canvas: &mut Canvas, y: f64, name: &str) {
    canvas.add(&format!(
        r#"<path d="M{LEFT} {y:.1}H{RIGHT}" class="grid"/>"#
    ));
    canvas.text(LEFT - 8.0, y + 4.0, "tick end", name);
}

/// Draws a line through the middle of each slot, with gaps where there is no value.
fn line(
    canvas: &mut Canvas,
    summary: &Summary,
    class: &str,
    points: impl Iterator<Item = Option<f64>>,
) {
    let slot = summary.record.slot;
    let mut path = String::new();
    let mut is_down = false;
    for (index, point) in points.enumerate() {
        let Some(y) = point else {
            is_down = false;
            continue;
        };
        let x = canvas.x(slot * u32::try_from(index).unwrap_or(u32::MAX) + slot / 2);
        let pen = if is_down { 'L' } else { 'M' };
        let _ = write!(path, "{pen}{x:.1} {y:.1}");
        is_down = true;
    }
    canvas.add(&format!(r#"<path d="{path}" class="line {class}"/>"#));
}

/// Returns a round step, and its lowest multiple that is at least `max_value`.
fn round_up(max_value: f64) -> (f64, f64) {
    let decade = 10_f64.powf(max_value.log10().floor());
    let steps = [0.2, 0.5, 1.0, 2.5].map(|part| part * decade);
    let step = steps
        .into_iter()
        .find(|step| max_value / step <= 5.0)
        .unwrap_or(decade * 5.0);
    (step, (max_value / step).ceil() * step)
}

fn short(value: f64) -> String {
    if value >= 10_000.0 {
        format!("{:.0}k/s", value / 1e3)
    } else {
        format!("{value:.0}/s")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scale_ends_just_above_the_maximum_and_has_few_steps() {
        for max_value in [1.0, 7.0, 99.0, 100.0, 1_234.0, 98_765.0] {
            let (step, top) = round_up(max_value);
            assert!(
                top >= max_value && top <= max_value * 2.0,
                "{max_value}: {top}"
            );
            assert!((1.0..=6.0).contains(&(top / step)), "{max_value}: {step}");
        }
    }
}
