//! The layout of the report: the verdict first, then the evidence.

use std::time::Duration;

use super::canvas::{clock, escape};
use super::{charts, lanes};
use crate::check::report::Verdict;
use crate::live::summary::Summary;
use crate::live::testbed::Member;
use crate::live::timeline::OpStats;

/// Maximum number of faults in the table. A run of hours has thousands, and the lanes show them
/// all.
const LISTED_MAX: usize = 500;

/// Renders the report. `command` is the command line that repeats the run.
#[must_use]
pub fn page(summary: &Summary, command: &str) -> String {
    let parts = [
        head(summary, command),
        key_numbers(summary),
        verdicts(summary),
        format!(
            "<section><h2>Throughput</h2>{}{}</section>",
            legend(&[
                ("thin", "--reads", "reads"),
                ("thin", "--writes", "writes"),
                ("", "--bad", "failed or unknown"),
                ("", "--band", "fault")
            ]),
            charts::throughput(summary)
        ),
        format!(
            "<section><h2>Latency <span class=\"soft\">median (solid) and 99th percentile \
             (faint)</span></h2>{}{}</section>",
            legend(&[("thin", "--reads", "reads"), ("thin", "--writes", "writes")]),
            charts::latency(summary)
        ),
        availability(summary),
        faults(summary),
    ];
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>Catena under faults: {}</title>\n<style>\n{}</style>\n</head>\n<body>\n<main>\n{}\n</main>\n</body>\n</html>\n",
        summary.result_name(),
        include_str!("style.css"),
        parts.join("\n")
    )
}

fn head(summary: &Summary, command: &str) -> String {
    let count =
        |of: fn(&Member) -> bool| summary.members.iter().filter(|member| of(member)).count();
    let nodes = counted(count(|member| matches!(member, Member::Node(_))), "node");
    let masters = counted(
        count(|member| matches!(member, Member::Master(_))),
        "master",
    );
    let (word, title) = match summary.verdict() {
        Verdict::Linearizable => ("good", "All checks passed"),
        Verdict::NotLinearizable => ("bad", "A check failed"),
        Verdict::Undecided => ("undecided", "Some checks were inconclusive"),
    };
    let early = if summary.is_cut_short {
        ", stopped early"
    } else {
        ""
    };
    format!(
        "<header><div><h1>{title}</h1><p class=\"soft\">{nodes}, {masters}, {} under load{early}, seed {}</p>\
         <p><code>{}</code></p></div><span class=\"badge {word}\">{word}</span></header>",
        clock(summary.faults_until),
        summary.seed,
        escape(command)
    )
}

fn key_numbers(summary: &Summary) -> String {
    let [reads, writes] = summary.record.totals();
    let faults: u64 = summary.fault_counts().values().sum();
    let median = |side: &OpStats| {
        side.latencies
            .quantile(0.5)
            .map_or_else(|| "–".into(), milliseconds)
    };
    let figure = |value: String, name: &str| {
        format!("<div class=\"figure\"><b>{value}</b><span>{name}</span></div>")
    };
    let figures = [
        figure(grouped(reads.ok + writes.ok), "operations succeeded"),
        figure(
            grouped(reads.failed + writes.failed),
            "failed without effect",
        ),
        figure(
            grouped(reads.unknown + writes.unknown),
            "with unknown outcome",
        ),
        figure(
            format!("{} / {}", median(&reads), median(&writes)),
            "median read / write",
        ),
        figure(grouped(faults), "faults"),
    ];
    format!("<div class=\"figures\">{}</div>", figures.concat())
}

fn verdicts(summary: &Summary) -> String {
    let mut rows = String::new();
    for (workload, result) in &summary.standings {
        let class = match result.verdict {
            Verdict::Linearizable => "good-word",
            Verdict::NotLinearizable => "bad-word",
            Verdict::Undecided => "undecided-word",
        };
        let (operations, keys) = (grouped(result.operations), grouped(result.keys));
        rows += &format!(
            "<tr><td>{workload}</td><td class=\"{class}\">{}</td><td>{operations} operations on {keys} keys</td></tr>",
            result.verdict.name()
        );
    }
    for check in &summary.endings {
        let (class, word) = if check.is_kept {
            ("good-word", "passed")
        } else {
            ("bad-word", "failed")
        };
        rows += &format!(
            "<tr><td>{}</td><td class=\"{class}\">{word}</td><td>{}</td></tr>",
            escape(check.promise),
            escape(&check.detail).replace('\n', "<br>")
        );
    }
    let texts = summary.standings.values().flat_map(|result| &result.texts);
    let texts: String = texts
        .map(|text| format!("<pre>{}</pre>", escape(text)))
        .collect();
    format!(
        "<section><h2>Verdicts</h2><table><tr><th>check</th><th>verdict</th><th>observed</th></tr>{rows}</table>{texts}</section>"
    )
}

fn availability(summary: &Summary) -> String {
    let colors = ["--serves", "--spare", "--waits", "--silent"];
    let states: Vec<_> = colors
        .into_iter()
        .zip(lanes::STATES)
        .map(|(color, (_, label))| ("", color, label))
        .collect();
    let mut rows = String::new();
    for (role, share) in &summary.record.roles {
        let percent = share
            .percent()
            .map_or_else(|| "–".into(), |percent| format!("{percent:.2} %"));
        rows += &format!("<tr><td>{role}</td><td class=\"number\">{percent}</td></tr>");
    }
    format!(
        "<section><h2>Availability</h2>{}{}<table><tr><th>role</th><th \
         class=\"number\">available</th></tr>{rows}</table></section>",
        legend(&states),
        lanes::members(summary)
    )
}

fn faults(summary: &Summary) -> String {
    if summary.faults.is_empty() {
        return "<section><h2>Faults</h2><p class=\"soft\">None.</p></section>".into();
    }
    let mut rows = String::new();
    for fault in summary.faults.iter().take(LISTED_MAX) {
        let lasted = fault
            .to
            .map_or(Duration::ZERO, |to| to.saturating_sub(fault.from))
            .as_secs_f64();
        let trouble = fault
            .trouble
            .as_ref()
            .map(|why| format!(" <span class=\"bad-word\">skipped: {}</span>", escape(why)));
        rows += &format!(
            "<tr><td class=\"number\">{}</td><td class=\"number\">{lasted:.1} s</td><td>{}</td><td>{}{}</td></tr>",
            clock(fault.from),
            escape(&fault.kind),
            escape(&fault.text),
            trouble.unwrap_or_default()
        );
    }
    let more = summary.faults.len().saturating_sub(LISTED_MAX);
    if more > 0 {
        rows += &format!("<tr><td></td><td></td><td></td><td class=\"soft\">{more} more</td></tr>");
    }
    format!(
        "<section><h2>Faults</h2>{}<details><summary>All {} in chronological \
         order</summary><table><tr><th class=\"number\">start</th><th \
         class=\"number\">duration</th><th>kind</th><th>description</th></tr>{rows}</table></details></section>",
        lanes::faults(summary),
        summary.faults.len()
    )
}

fn legend(entries: &[(&str, &str, &str)]) -> String {
    let entry = |(class, color, label): &(&str, &str, &str)| {
        format!("<span><i class=\"{class}\" style=\"background:var({color})\"></i>{label}</span>")
    };
    let entries: String = entries.iter().map(entry).collect();
    format!("<div class=\"legend\">{entries}</div>")
}

fn counted(number: usize, noun: &str) -> String {
    let end = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{end}")
}

fn milliseconds(us: f64) -> String {
    if us < 10_000.0 {
        format!("{:.1} ms", us / 1e3)
    } else {
        format!("{:.0} ms", us / 1e3)
    }
}

/// Formats a number with a narrow space between groups of thousands.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut grouped = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            grouped.push('\u{202f}');
        }
        grouped.push(digit);
    }
    grouped
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "a timeline needs a start instant"
)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::live::summary::FinalCheck;
    use crate::live::timeline::{OpOutcome, Timeline};
    use crate::live::verify::WorkloadResults;

    #[test]
    fn a_failed_check_is_the_headline_and_its_detail_is_escaped() {
        let timeline = Timeline::new(Instant::now());
        timeline.record_operation(true, OpOutcome::Ok, Duration::from_millis(1));
        let mut summary = Summary {
            seed: 7,
            length: Duration::from_secs(60),
            faults_until: Duration::from_secs(50),
            is_cut_short: false,
            members: vec![Member::Master(1), Member::Node(1)],
            record: timeline.snapshot(),
            faults: Vec::new(),
            standings: WorkloadResults::new(),
            endings: Vec::new(),
            chapters: 1,
            bad_histories: Vec::new(),
        };
        // Nothing was checked, which is not a pass.
        assert!(page(&summary, "x").contains("Some checks were inconclusive"));
        summary.endings.push(FinalCheck {
            promise: "every acknowledged write is there",
            is_kept: false,
            detail: "<script>".into(),
        });
        let page = page(&summary, "catena jepsen live");
        assert!(page.contains("A check failed") && !page.contains("<script"));
    }

    #[test]
    fn thousands_are_grouped() {
        let shown = [7, 1_000, 1_234_567].map(grouped);
        assert_eq!(shown, ["7", "1\u{202f}000", "1\u{202f}234\u{202f}567"]);
    }
}
