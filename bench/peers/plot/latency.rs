//! Plots latency against throughput.

use catena_bench::Workload;

use super::canvas::{Axis, Canvas, GRID, INK, color};
use crate::load::Sample;
use crate::report::results::Point;
use crate::report::tables::grouped;
use crate::systems::System;

const HEIGHT: f64 = 420.0;
/// Left, right, top and bottom of the plot area.
const AREA: [f64; 4] = [70.0, 740.0, 40.0, 370.0];

/// Draws each system's p50 as a solid line and its p99 as a dashed one.
pub(crate) fn svg(points: &[Point], workload: Workload) -> Option<String> {
    let [left, right, top, bottom] = AREA;
    // A system that fell far behind its open loop has completed none of the counted operations.
    let is_shown = |p: &&Point| p.workload == workload && p.sample.per_second > 0.0;
    let points: Vec<&Point> = points.iter().filter(is_shown).collect();
    points.first()?;
    let latencies = points
        .iter()
        .flat_map(|p| [p.sample.p50_us, p.sample.p99_us]);
    let x = Axis::over(points.iter().map(|p| p.sample.per_second), [left, right]);
    let y = Axis::over(latencies, [bottom, top]);
    let what = workload.name();
    let title =
        format!("Latency of {what}s in µs (solid: p50, dashed: p99) against {what}s per second");
    let mut canvas = Canvas::new(HEIGHT, &title);
    for power in x.powers() {
        let at = x.position(power);
        canvas.line(&[(at, top), (at, bottom)], GRID, 1.0, false);
        canvas.text((at, bottom + 18.0), "middle", INK, &grouped(power));
    }
    for power in y.powers() {
        let at = y.position(power);
        canvas.line(&[(left, at), (right, at)], GRID, 1.0, false);
        canvas.text((left - 8.0, at + 4.0), "end", INK, &grouped(power));
    }
    let mut legend = Vec::new();
    for system in System::REPLICATED {
        let series = Vec::from_iter(
            points
                .iter()
                .filter(|p| p.system == system)
                .map(|p| &p.sample),
        );
        if series.is_empty() {
            continue;
        }
        let line = |of: fn(&Sample) -> f64| {
            Vec::from_iter(
                series
                    .iter()
                    .map(|it| (x.position(it.per_second), y.position(of(it)))),
            )
        };
        canvas.line(&line(|it| it.p50_us), color(system), 2.0, false);
        canvas.line(&line(|it| it.p99_us), color(system), 2.0, true);
        legend.push((color(system), system.name()));
    }
    canvas.legend((left + 12.0, top + 16.0), &legend);
    Some(canvas.finish())
}
