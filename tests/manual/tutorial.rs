//! Runs the commands of `docs/getting-started.md` and compares their output with the page.
//!
//! In a `console` block, `$ ` starts a command and the lines below it are its standard output.
//! `...` within a line matches any text, and a line of only `...` matches any number of lines.
//! The test starts its own cluster on free ports, so the page's `sh` blocks are not run.

use std::path::Path;
use std::process::Command;

use crate::harness::{Cluster, finish};

const PAGE: &str = include_str!("../../docs/getting-started.md");
const ANY: &str = "...";

struct Step<'a> {
    command: String,
    output: Vec<&'a str>,
}

fn steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    let mut in_console = false;
    for line in page.lines() {
        if line.starts_with("```") {
            in_console = line == "```console";
        } else if !in_console {
            // Prose.
        } else if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step {
                command: command.to_owned(),
                output: Vec::new(),
            });
        } else {
            let step = steps.last_mut().expect("a block starts with a command");
            if step.command.ends_with('\\') {
                step.command += &format!("\n{line}");
            } else {
                step.output.push(line);
            }
        }
    }
    steps
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once(ANY) else {
        return pattern == line;
    };
    line.strip_prefix(prefix).is_some_and(|line| {
        (0..=line.len()).any(|at| line.get(at..).is_some_and(|tail| line_matches(rest, tail)))
    })
}

fn output_matches(patterns: &[&str], lines: &[&str]) -> bool {
    match patterns {
        [] => lines.is_empty(),
        [ANY, rest @ ..] => (0..=lines.len()).any(|at| output_matches(rest, &lines[at..])),
        [pattern, rest @ ..] => lines.split_first().is_some_and(|(line, lines)| {
            line_matches(pattern, line) && output_matches(rest, lines)
        }),
    }
}

#[test]
fn wildcards_match_only_what_they_stand_for() {
    assert!(output_matches(
        &["a...c", "...", "e"],
        &["abc", "x", "y", "e"]
    ));
    assert!(output_matches(&["..."], &[]));
    assert!(!output_matches(&["a...c"], &["abd"]));
    assert!(!output_matches(&["a"], &["a", "b"]));
    assert!(!output_matches(&["...", "e"], &["a"]));
}

#[test]
fn the_tutorial_works_as_written() {
    let cluster = Cluster::start_with_masters(&[]);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let bin = Path::new(env!("CARGO_BIN_EXE_catena")).with_file_name("");
    let path = format!(
        "{}:{}",
        bin.display(),
        std::env::var("PATH").unwrap_or_default()
    );
    let steps = steps(PAGE);
    assert!(
        steps.len() > 10,
        "the tutorial has only {} commands",
        steps.len()
    );
    let mut mismatches = Vec::new();
    for step in steps {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &step.command])
            .current_dir(dir.path())
            .env_clear();
        shell
            .env("PATH", &path)
            .env("CATENA_ENDPOINTS", cluster.endpoints());
        let finished = finish(&mut shell, b"");
        let stdout = finished.text();
        let lines: Vec<&str> = stdout.lines().map(str::trim_end).collect();
        if finished.status != 0 || !output_matches(&step.output, &lines) {
            mismatches.push(format!(
                "$ {}\n--- expected\n{}\n--- got, with status {}\n{stdout}{}",
                step.command,
                step.output.join("\n"),
                finished.status,
                finished.stderr,
            ));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}
