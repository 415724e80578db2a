//! Plots each goal's ratio as a bar, against its floor and its aim.

use super::canvas::{Canvas, INK};
use crate::report::goals::{Goal, Status};
use crate::report::results::Metric;

/// The horizontal extent of the longest bar or mark of a row.
const BARS: [f64; 2] = [400.0, 730.0];
const TOP: f64 = 84.0;
const ROW_HEIGHT: f64 = 38.0;
const AIM_MET: &str = "#16a34a";
const FLOOR_MET: &str = "#3b82f6";
const MISSED: &str = "#ef4444";
const UNDECIDED: &str = "#9ca3af";

/// Draws one row per goal, each on its own linear scale from zero.
pub(crate) fn svg(goals: &[Goal]) -> Option<String> {
    let rows = Vec::from_iter(
        goals
            .iter()
            .filter_map(|it| Some((it, it.ratio?, it.target?))),
    );
    rows.first()?;
    let title = "Goals: the median ratio and its range, each on its own scale";
    let mut canvas = Canvas::new(TOP + ROW_HEIGHT * (rows.len() as f64 - 0.4), title);
    let legend = [
        (AIM_MET, "■ Aim met"),
        (FLOOR_MET, "■ Floor met"),
        (MISSED, "■ Missed"),
    ];
    canvas.legend((BARS[0], 46.0), &legend);
    for (row, (goal, ratio, target)) in rows.into_iter().enumerate() {
        let y = TOP + ROW_HEIGHT * row as f64;
        let largest = ratio.max.max(target.floor).max(target.aim);
        let x = |value: f64| BARS[0] + (BARS[1] - BARS[0]) * value / largest;
        let color = match goal.status {
            Status::AimMet => AIM_MET,
            Status::FloorMet => FLOOR_MET,
            Status::Missed => MISSED,
            Status::Errors | Status::NoTarget | Status::Skipped => UNDECIDED,
        };
        if goal.metric == Metric::Rate {
            canvas.text((16.0, y + 4.0), "start", INK, &goal.figure);
        } else {
            canvas.text((16.0, y - 2.0), "start", INK, &goal.figure);
            canvas.text((16.0, y + 12.0), "start", "#666", "lower is better");
        }
        canvas.text(
            (BARS[0] - 6.0, y + 4.0),
            "end",
            INK,
            &format!("{:.2}×", ratio.median),
        );
        canvas.bar([x(0.0), x(ratio.median)], y, 14.0, color);
        canvas.bar([x(ratio.min), x(ratio.max)], y, 1.5, INK);
        for (name, bound, other) in [
            ("floor", target.floor, target.aim),
            ("aim", target.aim, target.floor),
        ] {
            canvas.line(
                &[(x(bound), y - 10.0), (x(bound), y + 10.0)],
                INK,
                1.5,
                name == "aim",
            );
            // The labels extend away from each other, so that they cannot overlap.
            let anchor = if bound < other { "end" } else { "start" };
            canvas.text(
                (x(bound), y - 13.0),
                anchor,
                INK,
                &format!("{name} {bound}"),
            );
        }
    }
    Some(canvas.finish())
}
