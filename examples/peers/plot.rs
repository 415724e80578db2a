//! Plots latency against throughput as a self-contained SVG.

use std::fmt::Write;

use catena_bench::Workload;

use crate::load::Sample;
use crate::results::Point;
use crate::servers::System;

const WIDTH: f64 = 790.0;
const HEIGHT: f64 = 420.0;
/// Left, right, top and bottom of the plot area.
const AREA: [f64; 4] = [70.0, 740.0, 40.0, 370.0];

const fn color(system: System) -> &'static str {
    match system {
        System::Catena => "#c2410c",
        System::Etcd => "#1d4ed8",
        System::Redis => "#15803d",
    }
}

/// A logarithmic axis between two powers of ten.
struct Axis {
    from: f64,
    to: f64,
    at: [f64; 2],
}

impl Axis {
    fn over(values: impl Iterator<Item = f64> + Clone, at: [f64; 2]) -> Self {
        let min = values.clone().fold(f64::MAX, f64::min).max(1.0);
        let max = values.fold(0.0, f64::max).max(10.0);
        let (from, to) = (min.log10().floor(), max.log10().ceil());
        Self { from, to, at }
    }

    fn position(&self, value: f64) -> f64 {
        let fraction = (value.max(1.0).log10() - self.from) / (self.to - self.from);
        self.at[0] + fraction * (self.at[1] - self.at[0])
    }

    fn powers(&self) -> impl Iterator<Item = f64> {
        (self.from as i32..=self.to as i32).map(|power| 10_f64.powi(power))
    }
}

/// Draws each system's p50 as a solid line and its p99 as a dashed one.
pub(crate) fn svg(points: &[Point], workload: Workload) -> String {
    let [left, right, top, bottom] = AREA;
    let points: Vec<&Point> = points.iter().filter(|p| p.workload == workload).collect();
    let latencies = points
        .iter()
        .flat_map(|p| [p.sample.p50_us, p.sample.p99_us]);
    let x = Axis::over(points.iter().map(|p| p.sample.per_second), [left, right]);
    let y = Axis::over(latencies, [bottom, top]);
    let what = match workload {
        Workload::Put => "puts",
        Workload::Get => "gets",
        Workload::Mix | Workload::Scan => "operations",
    };
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"white\"/>\n\
         <text x=\"{left}\" y=\"20\" font-size=\"14\">Latency of {what} in µs (solid: p50, dashed: p99) against {what} per second</text>\n"
    );
    let mut add = |line: String| {
        // Writing into a string does not fail.
        let _ = writeln!(out, "{line}");
    };
    for power in x.powers() {
        let at = x.position(power);
        add(format!(
            "<line x1=\"{at:.0}\" y1=\"{top}\" x2=\"{at:.0}\" y2=\"{bottom}\" stroke=\"#ddd\"/>"
        ));
        add(format!(
            "<text x=\"{at:.0}\" y=\"{}\" text-anchor=\"middle\">{power}</text>",
            bottom + 18.0
        ));
    }
    for power in y.powers() {
        let at = y.position(power);
        add(format!(
            "<line x1=\"{left}\" y1=\"{at:.0}\" x2=\"{right}\" y2=\"{at:.0}\" stroke=\"#ddd\"/>"
        ));
        add(format!(
            "<text x=\"{}\" y=\"{:.0}\" text-anchor=\"end\">{power}</text>",
            left - 8.0,
            at + 4.0
        ));
    }
    for (at, system) in [System::Catena, System::Etcd, System::Redis]
        .into_iter()
        .enumerate()
    {
        let series: Vec<&&Point> = points.iter().filter(|p| p.system == system).collect();
        if series.is_empty() {
            continue;
        }
        let color = color(system);
        let line = |of: fn(&Sample) -> f64, dashes: &str| {
            let position = |p: &&&Point| {
                format!(
                    "{:.1},{:.1}",
                    x.position(p.sample.per_second),
                    y.position(of(&p.sample))
                )
            };
            let positions: Vec<String> = series.iter().map(position).collect();
            let positions = positions.join(" ");
            format!(
                "<polyline points=\"{positions}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\" {dashes}/>"
            )
        };
        add(line(|f| f.p50_us, ""));
        add(line(|f| f.p99_us, "stroke-dasharray=\"6 4\""));
        let (key, name) = (left + 12.0 + 90.0 * at as f64, system.name());
        add(format!(
            "<text x=\"{key}\" y=\"{}\" fill=\"{color}\">{name}</text>",
            top + 16.0
        ));
    }
    out + "</svg>\n"
}
