//! Plots the throughput of each system in YCSB's workloads as bars.

use super::canvas::{Canvas, INK, color};
use crate::report::loads::{YCSB, YCSB_CLIENTS};
use crate::report::results::{Metric, Results};
use crate::report::tables::grouped;
use crate::systems::System;

/// The horizontal extent of the longest bar.
const BARS: [f64; 2] = [280.0, 720.0];
const TOP: f64 = 68.0;
const BAR_HEIGHT: f64 = 16.0;
/// The height of one workload: four bars and a gap.
const ROW_HEIGHT: f64 = 5.0 * BAR_HEIGHT;

/// Draws the median rates on one linear scale.
pub(crate) fn svg(results: &Results) -> Option<String> {
    let rows = YCSB.map(|(workload, label)| {
        let rate = |system| results.spread((workload.name(), system), |it| Metric::Rate.of(it));
        (
            label,
            System::REPLICATED.map(|system| Some((system, rate(system)?.median))),
        )
    });
    let rates = rows.iter().flat_map(|(_, bars)| bars).flatten();
    let largest = rates.map(|(_, rate)| rate.max(1.0)).reduce(f64::max)?;
    let title =
        format!("YCSB: operations per second of {YCSB_CLIENTS} clients with separate connections");
    let mut canvas = Canvas::new(TOP + ROW_HEIGHT * rows.len() as f64, &title);
    canvas.legend(
        (BARS[0], 46.0),
        &System::REPLICATED.map(|it| (color(it), it.name())),
    );
    for (row, (label, bars)) in rows.into_iter().enumerate() {
        let top = TOP + ROW_HEIGHT * row as f64;
        canvas.text((16.0, top + BAR_HEIGHT + 4.0), "start", INK, label);
        for (at, (system, rate)) in bars.into_iter().flatten().enumerate() {
            let y = top + BAR_HEIGHT * at as f64;
            let end = BARS[0] + (BARS[1] - BARS[0]) * rate / largest;
            canvas.bar([BARS[0], end], y, BAR_HEIGHT - 2.0, color(system));
            canvas.text((end + 6.0, y + 4.0), "start", INK, &grouped(rate));
        }
    }
    Some(canvas.finish())
}
