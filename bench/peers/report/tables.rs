//! The results as Markdown tables.

use super::goals::{self, Goal, Status};
use super::loads;
use super::results::{Metric, Results, Series, Spread};
use crate::args::Args;
use crate::load::Sample;
use crate::systems::System;

/// The cell of a value that was not measured.
const ABSENT: &str = "–";

/// Formats all tables that have a row.
pub(crate) fn all(results: &Results, args: &Args) -> String {
    let goals = goals::evaluate(results, args);
    let tables = [
        goals_table(&goals),
        measurements(results),
        ratios(results),
        ycsb(results),
    ];
    Vec::from_iter(tables.into_iter().flatten()).join("\n")
}

/// Formats a table whose first `text_columns` are aligned to the left.
fn table(
    title: &str,
    header: &str,
    text_columns: usize,
    rows: impl Iterator<Item = Vec<String>>,
) -> Option<String> {
    let rows: String = rows
        .map(|cells| format!("| {} |\n", cells.join(" | ")))
        .collect();
    let align = |column| {
        if column < text_columns {
            "---|"
        } else {
            "--:|"
        }
    };
    let rule: String = (0..header.split('|').count()).map(align).collect();
    (!rows.is_empty()).then(|| format!("### {title}\n\n| {header} |\n|{rule}\n{rows}"))
}

fn goals_table(goals: &[Goal]) -> Option<String> {
    let rows = goals.iter().filter_map(|goal| {
        let status = match goal.status {
            Status::AimMet => "Aim met".to_owned(),
            Status::FloorMet => "Floor met".to_owned(),
            Status::Missed => "**Missed**".to_owned(),
            Status::Errors => format!("**Invalid**: {} errors", goal.errors),
            Status::NoTarget => ABSENT.to_owned(),
            Status::Skipped => return None,
        };
        let sign = if goal.metric == Metric::Rate {
            "≥"
        } else {
            "≤"
        };
        let bound = |bound: Option<f64>| cell(bound, |bound| format!("{sign} {bound}×"));
        Some(vec![
            goal.figure.clone(),
            ratio(goal.ratio),
            bound(goal.target.map(|it| it.floor)),
            bound(goal.target.map(|it| it.aim)),
            status,
        ])
    });
    table("Goals", "Figure | Ratio | Floor | Aim | Status", 1, rows)
}

fn measurements(results: &Results) -> Option<String> {
    let rows = results.series().map(|series| {
        let median =
            |of: fn(&Sample) -> Option<f64>| results.spread(series, of).map(|it| it.median);
        let rate = cell(results.spread(series, |it| Metric::Rate.of(it)), |it| {
            format!(
                "{} ({}–{})",
                grouped(it.median),
                grouped(it.min),
                grouped(it.max)
            )
        });
        vec![
            series.0.to_owned(),
            series.1.name().to_owned(),
            rate,
            cell(median(|it| Metric::P50.of(it)), grouped),
            cell(median(|it| Metric::P99.of(it)), grouped),
            cell(median(|it| it.server_cpu_us), |us| format!("{us:.1}")),
            cell(median(|it| it.client_cpu_us), |us| format!("{us:.1}")),
            results.errors(series).to_string(),
        ]
    });
    let header =
        "Load | System | Ops/s | p50, µs | p99, µs | Server CPU, µs | Client CPU, µs | Errors";
    table("Measurements", header, 2, rows)
}

/// Formats Catena's ratios to each peer that ran the same load. YCSB has its own table.
fn ratios(results: &Results) -> Option<String> {
    let is_ycsb = |name| loads::YCSB.iter().any(|(it, _)| it.name() == name);
    let peers = results.series().filter(|(name, system)| {
        *system != System::Catena
            && !is_ycsb(*name)
            && !results.samples((name, System::Catena)).is_empty()
    });
    let rows = peers.map(|peer: Series| {
        let of = |metric| ratio(results.ratio((peer.0, System::Catena), peer, metric));
        vec![
            peer.0.to_owned(),
            peer.1.name().to_owned(),
            of(Metric::Rate),
            of(Metric::P50),
            of(Metric::P99),
        ]
    });
    table("Ratios", "Load | Against | Rate | p50 | p99", 2, rows)
}

fn ycsb(results: &Results) -> Option<String> {
    let rows = loads::YCSB.iter().filter_map(|(workload, label)| {
        let name = workload.name();
        results.series().find(|(it, _)| *it == name)?;
        let rate = |system| {
            let rate = results.spread((name, system), |it| Metric::Rate.of(it));
            let rate = cell(rate, |it| grouped(it.median));
            match results.errors((name, system)) {
                0 => rate,
                errors => format!("{rate} (**{errors} errors**)"),
            }
        };
        let against =
            |peer| ratio(results.ratio((name, System::Catena), (name, peer), Metric::Rate));
        let mut cells = vec![(*label).to_owned()];
        cells.extend(System::REPLICATED.map(rate));
        cells.extend([System::Etcd, System::Redis, System::Valkey].map(against));
        Some(cells)
    });
    let header = "Workload | Catena, ops/s | etcd, ops/s | Redis, ops/s | Valkey, ops/s | \
                  vs. etcd | vs. Redis | vs. Valkey";
    table("YCSB", header, 1, rows)
}

fn cell<T>(value: Option<T>, format: impl Fn(T) -> String) -> String {
    value.map_or_else(|| ABSENT.to_owned(), format)
}

fn ratio(ratio: Option<Spread>) -> String {
    cell(ratio, |Spread { min, median, max }| {
        let digits = if median < 10.0 { 2 } else { 1 };
        format!("{median:.digits$}× ({min:.digits$}–{max:.digits$})")
    })
}

/// Rounds a number that is not negative, and separates its thousands with commas.
pub(crate) fn grouped(number: f64) -> String {
    let mut text = format!("{number:.0}");
    for at in (1..text.len()).rev().skip(2).step_by(3) {
        text.insert(at, ',');
    }
    text
}
