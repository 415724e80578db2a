//! The shapes, axes and colors that the plots share. Positions are in pixels from the top left.

use crate::systems::System;

const WIDTH: f64 = 790.0;
/// The color of grid lines.
pub(super) const GRID: &str = "#ddd";
/// The color of labels.
pub(super) const INK: &str = "#111";

pub(super) const fn color(system: System) -> &'static str {
    match system {
        System::Catena => "#c2410c",
        System::Etcd => "#1d4ed8",
        System::Redis => "#15803d",
        System::Valkey => "#0e7490",
        System::Kvrocks => "#7e22ce",
    }
}

/// A logarithmic axis between two powers of ten.
pub(super) struct Axis {
    from: f64,
    to: f64,
    at: [f64; 2],
}

impl Axis {
    /// Creates an axis that covers the positive `values`, between the positions `at`.
    pub(super) fn over(values: impl Iterator<Item = f64>, at: [f64; 2]) -> Self {
        let powers = Vec::from_iter(values.filter(|value| *value > 0.0).map(f64::log10));
        let from = powers
            .iter()
            .copied()
            .reduce(f64::min)
            .unwrap_or(0.0)
            .floor();
        let to = powers.into_iter().fold(from + 1.0, f64::max).ceil();
        Self { from, to, at }
    }

    pub(super) fn position(&self, value: f64) -> f64 {
        let fraction = (value.log10() - self.from) / (self.to - self.from);
        self.at[0] + fraction.max(0.0) * (self.at[1] - self.at[0])
    }

    pub(super) fn powers(&self) -> impl Iterator<Item = f64> {
        (self.from as i32..=self.to as i32).map(|power| 10_f64.powi(power))
    }
}

/// An SVG document under construction.
pub(super) struct Canvas(Vec<String>);

impl Canvas {
    pub(super) fn new(height: f64, title: &str) -> Self {
        Self(vec![
            format!(
                "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" \
                 font-family=\"sans-serif\" font-size=\"12\">"
            ),
            format!(r#"<rect width="{WIDTH}" height="{height}" fill="white"/>"#),
            format!(r#"<text x="16" y="20" font-size="14">{title}</text>"#),
        ])
    }

    /// Draws text whose `anchor` (`start`, `middle` or `end`) is at the position.
    pub(super) fn text(&mut self, (x, y): (f64, f64), anchor: &str, color: &str, text: &str) {
        self.0.push(format!(
            r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}" fill="{color}">{text}</text>"#
        ));
    }

    pub(super) fn line(&mut self, points: &[(f64, f64)], color: &str, width: f64, is_dashed: bool) {
        let points = Vec::from_iter(points.iter().map(|(x, y)| format!("{x:.1},{y:.1}"))).join(" ");
        let dashes = if is_dashed {
            r#" stroke-dasharray="4 3""#
        } else {
            ""
        };
        self.0.push(format!(
            "<polyline points=\"{points}\" fill=\"none\" stroke=\"{color}\" \
             stroke-width=\"{width}\"{dashes}/>"
        ));
    }

    /// Draws a horizontal bar between two positions, centered on `y`.
    pub(super) fn bar(&mut self, [from, to]: [f64; 2], y: f64, height: f64, color: &str) {
        self.line(&[(from, y), (to, y)], color, height, false);
    }

    /// Draws a row of colored labels that starts at the position.
    pub(super) fn legend(&mut self, (mut x, y): (f64, f64), labels: &[(&str, &str)]) {
        for (color, label) in labels {
            self.text((x, y), "start", color, label);
            x += 90.0;
        }
    }

    pub(super) fn finish(self) -> String {
        self.0.join("\n") + "\n</svg>\n"
    }
}
