//! Latency against throughput, as an SVG that needs nothing else.

use std::fmt::Write;

use crate::load::{Figures, Work};
use crate::results::Point;
use crate::servers::System;

const WIDTH: f64 = 790.0;
const HEIGHT: f64 = 420.0;
/// Left, right, top and bottom of the area that is drawn in.
const AREA: [f64; 4] = [70.0, 740.0, 40.0, 370.0];

const fn colour(system: System) -> &'static str {
    match system {
        System::Catena => "#c2410c",
        System::Etcd => "#1d4ed8",
        System::Redis => "#15803d",
    }
}

/// Both axes are logarithmic, from one power of ten to another.
struct Axis {
    from: f64,
    to: f64,
    at: [f64; 2],
}

impl Axis {
    fn over(values: impl Iterator<Item = f64> + Clone, at: [f64; 2]) -> Self {
        let least = values.clone().fold(f64::MAX, f64::min).max(1.0);
        let most = values.fold(0.0, f64::max).max(10.0);
        let (from, to) = (least.log10().floor(), most.log10().ceil());
        Self { from, to, at }
    }

    fn place(&self, value: f64) -> f64 {
        let part = (value.max(1.0).log10() - self.from) / (self.to - self.from);
        self.at[0] + part * (self.at[1] - self.at[0])
    }

    fn powers(&self) -> impl Iterator<Item = f64> {
        (self.from as i32..=self.to as i32).map(|power| 10_f64.powi(power))
    }
}

/// Draws p50 as a line and p99 as a broken one, for each system.
pub(crate) fn svg(points: &[Point], work: Work) -> String {
    let [left, right, top, bottom] = AREA;
    let points: Vec<&Point> = points.iter().filter(|p| p.work == work).collect();
    let latencies = points
        .iter()
        .flat_map(|p| [p.figures.p50_us, p.figures.p99_us]);
    let x = Axis::over(points.iter().map(|p| p.figures.per_second), [left, right]);
    let y = Axis::over(latencies, [bottom, top]);
    let what = match work {
        Work::Put => "puts",
        Work::Get => "gets",
    };
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"{WIDTH}\" height=\"{HEIGHT}\" fill=\"white\"/>\n\
         <text x=\"{left}\" y=\"20\" font-size=\"14\">Latency of {what} in µs (line: p50, broken: p99) against {what} a second</text>\n"
    );
    let mut add = |line: String| {
        // Writing into a string does not fail.
        let _ = writeln!(out, "{line}");
    };
    for power in x.powers() {
        let at = x.place(power);
        add(format!(
            "<line x1=\"{at:.0}\" y1=\"{top}\" x2=\"{at:.0}\" y2=\"{bottom}\" stroke=\"#ddd\"/>"
        ));
        add(format!(
            "<text x=\"{at:.0}\" y=\"{}\" text-anchor=\"middle\">{power}</text>",
            bottom + 18.0
        ));
    }
    for power in y.powers() {
        let at = y.place(power);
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
        let mine: Vec<&&Point> = points.iter().filter(|p| p.system == system).collect();
        if mine.is_empty() {
            continue;
        }
        let colour = colour(system);
        let line = |of: fn(&Figures) -> f64, dashes: &str| {
            let place = |p: &&&Point| {
                format!(
                    "{:.1},{:.1}",
                    x.place(p.figures.per_second),
                    y.place(of(&p.figures))
                )
            };
            let places: Vec<String> = mine.iter().map(place).collect();
            let places = places.join(" ");
            format!(
                "<polyline points=\"{places}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\" {dashes}/>"
            )
        };
        add(line(|f| f.p50_us, ""));
        add(line(|f| f.p99_us, "stroke-dasharray=\"6 4\""));
        let (key, name) = (left + 12.0 + 90.0 * at as f64, system.name());
        add(format!(
            "<text x=\"{key}\" y=\"{}\" fill=\"{colour}\">{name}</text>",
            top + 16.0
        ));
    }
    out + "</svg>\n"
}
