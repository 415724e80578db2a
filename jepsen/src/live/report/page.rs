//! The page around the pictures: the verdict first, then what it rests on.

use std::time::Duration;

use super::canvas::{clock, escape};
use super::{charts, lanes};
use crate::check::report::Verdict;
use crate::live::summary::Summary;
use crate::live::testbed::Member;
use crate::live::timeline::OpStats;

/// Faults that are listed one by one; a run of hours has thousands, and the lanes show them all.
const LISTED_MAX: usize = 500;

/// The whole page; `command` repeats the run.
#[must_use]
pub fn page(summary: &Summary, command: &str) -> String {
    let parts = [
        head(summary, command),
        figures(summary),
        verdicts(summary),
        format!(
            "<section><h2>Operations answered</h2>{}{}</section>",
            legend(&[
                ("thin", "--reads", "reads"),
                ("thin", "--writes", "writes"),
                ("", "--bad", "some got no answer"),
                ("", "--band", "a fault")
            ]),
            charts::throughput(summary)
        ),
        format!(
            "<section><h2>Latency <span class=\"soft\">median, and faint the slowest of a hundred</span></h2>{}{}</section>",
            legend(&[("thin", "--reads", "reads"), ("thin", "--writes", "writes")]),
            charts::latency(summary)
        ),
        served(summary),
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
        Verdict::Linearizable => ("good", "Every promise was kept"),
        Verdict::NotLinearizable => ("bad", "A promise was broken"),
        Verdict::Undecided => ("undecided", "Not everything could be decided"),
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

fn figures(summary: &Summary) -> String {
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
        figure(grouped(reads.ok + writes.ok), "operations answered"),
        figure(
            grouped(reads.failed + writes.failed),
            "failed: nothing was done",
        ),
        figure(
            grouped(reads.unknown + writes.unknown),
            "of unknown outcome",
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
    for (workload, standing) in &summary.standings {
        let class = match standing.verdict {
            Verdict::Linearizable => "good-word",
            Verdict::NotLinearizable => "bad-word",
            Verdict::Undecided => "undecided-word",
        };
        let (operations, keys) = (grouped(standing.operations), grouped(standing.keys));
        rows += &format!(
            "<tr><td>{workload}</td><td class=\"{class}\">{}</td><td>{operations} operations on {keys} keys</td></tr>",
            standing.verdict.name()
        );
    }
    for ending in &summary.endings {
        let (class, word) = if ending.is_kept {
            ("good-word", "kept")
        } else {
            ("bad-word", "broken")
        };
        rows += &format!(
            "<tr><td>{}</td><td class=\"{class}\">{word}</td><td>{}</td></tr>",
            escape(ending.promise),
            escape(&ending.detail).replace('\n', "<br>")
        );
    }
    let texts = summary
        .standings
        .values()
        .flat_map(|standing| &standing.texts);
    let texts: String = texts
        .map(|text| format!("<pre>{}</pre>", escape(text)))
        .collect();
    format!(
        "<section><h2>Verdicts</h2><table><tr><th>what</th><th>verdict</th><th>seen</th></tr>{rows}</table>{texts}</section>"
    )
}

fn served(summary: &Summary) -> String {
    let colours = ["--serves", "--spare", "--waits", "--silent"];
    let states: Vec<_> = colours
        .into_iter()
        .zip(lanes::STATES)
        .map(|(colour, (_, words))| ("", colour, words))
        .collect();
    let mut rows = String::new();
    for (role, share) in &summary.record.roles {
        let percent = share
            .percent()
            .map_or_else(|| "–".into(), |percent| format!("{percent:.2} %"));
        rows += &format!("<tr><td>{role}</td><td class=\"number\">{percent}</td></tr>");
    }
    format!(
        "<section><h2>Who served</h2>{}{}<table><tr><th>available</th><th class=\"number\">of the time</th></tr>{rows}</table></section>",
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
        let trouble = fault.trouble.as_ref().map(|why| {
            format!(
                " <span class=\"bad-word\">not possible: {}</span>",
                escape(why)
            )
        });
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
        "<section><h2>Faults</h2>{}<details><summary>All {} in the order of time</summary>\
         <table><tr><th class=\"number\">at</th><th class=\"number\">for</th><th>kind</th><th>what happened</th></tr>{rows}</table></details></section>",
        lanes::faults(summary),
        summary.faults.len()
    )
}

fn legend(entries: &[(&str, &str, &str)]) -> String {
    let entry = |(class, colour, words): &(&str, &str, &str)| {
        format!("<span><i class=\"{class}\" style=\"background:var({colour})\"></i>{words}</span>")
    };
    let entries: String = entries.iter().map(entry).collect();
    format!("<div class=\"legend\">{entries}</div>")
}

fn counted(number: usize, thing: &str) -> String {
    let end = if number == 1 { "" } else { "s" };
    format!("{number} {thing}{end}")
}

fn milliseconds(us: f64) -> String {
    if us < 10_000.0 {
        format!("{:.1} ms", us / 1e3)
    } else {
        format!("{:.0} ms", us / 1e3)
    }
}

/// A number with a thin gap between its thousands.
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
    reason = "a time line begins at some moment"
)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::live::summary::FinalCheck;
    use crate::live::timeline::{OpOutcome, Timeline};
    use crate::live::verify::WorkloadResults;

    #[test]
    fn a_broken_promise_is_the_first_thing_to_read_and_nothing_seen_becomes_markup() {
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
        // Nothing was judged: that is no pass.
        assert!(page(&summary, "x").contains("Not everything could be decided"));
        summary.endings.push(FinalCheck {
            promise: "every acknowledged write is there",
            is_kept: false,
            detail: "<script>".into(),
        });
        let page = page(&summary, "catena jepsen live");
        assert!(page.contains("A promise was broken") && !page.contains("<script"));
    }

    #[test]
    fn thousands_are_grouped() {
        let shown = [7, 1_000, 1_234_567].map(grouped);
        assert_eq!(shown, ["7", "1\u{202f}000", "1\u{202f}234\u{202f}567"]);
    }
}
