//! Checks that every `catena` command that a message suggests is accepted by the parser, and that
//! no advice skips a confirmation.
#![allow(clippy::disallowed_methods, reason = "the test reads source files")]

use std::path::{Path, PathBuf};

use clap::CommandFactory;
use clap::error::ErrorKind;

use super::Cli;

/// The code whose messages appear in `why`, alarms, `status` and errors of the SDK.
const SOURCES: [&str; 5] = [
    "master/src",
    "chainnode/src",
    "client/src",
    "proto/src",
    "src/commands/admin/status",
];

/// Adds the file at `path`, or the files below it apart from installed and built ones.
fn all_files(path: &Path, files: &mut Vec<PathBuf>) {
    if !path.is_dir() {
        files.push(path.to_owned());
    } else if !path.ends_with("node_modules") && !path.ends_with("target") {
        for entry in std::fs::read_dir(path).expect("a directory") {
            all_files(&entry.expect("an entry").path(), files);
        }
    }
}

/// Splits a quoted command into words, with a number for each format argument and placeholder.
fn words(command: &str) -> Vec<&str> {
    let is_variable = |word: &str| word.starts_with('{') || word.starts_with(char::is_uppercase);
    let words = command.split_whitespace();
    words
        .map(|word| if is_variable(word) { "1" } else { word })
        .collect()
}

#[test]
fn every_recommended_command_parses() {
    let (root, mut files) = (Path::new(env!("CARGO_MANIFEST_DIR")), Vec::new());
    for dir in SOURCES {
        all_files(&root.join(dir), &mut files);
    }
    files.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    let (mut checked, mut wrong) = (0, Vec::new());
    for file in files {
        let text = std::fs::read_to_string(&file).expect("readable");
        let code = text.lines().filter(|line| !line.trim().starts_with("//"));
        let quoted = code.flat_map(|line| line.split('`').skip(1).step_by(2));
        for command in quoted.filter(|quoted| quoted.starts_with("catena ")) {
            checked += 1;
            let parsed = Cli::command().try_get_matches_from(words(command));
            // The placeholder `1` is not a valid value for every argument.
            let accepted = [
                ErrorKind::DisplayHelp,
                ErrorKind::InvalidValue,
                ErrorKind::ValueValidation,
            ];
            if let Some(error) = parsed
                .err()
                .filter(|error| !accepted.contains(&error.kind()))
            {
                wrong.push(format!("{}: `{command}`: {}", file.display(), error.kind()));
            }
        }
    }
    assert!(checked > 40, "only {checked} commands were found");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The places from which an operator may take advice: messages, help, the console, alerts and docs.
const ADVICE: [&str; 14] = [
    "README.md",
    "crates/backup/src",
    "chainnode/src",
    "client/src",
    "listeners/console",
    "crates/daemon/src",
    "deploy",
    "docs",
    "examples",
    "master/src",
    "packaging",
    "proto/src",
    "listeners/redis/src",
    "src",
];

/// Returns true for a row of a table of flags, which defines the flag and recommends no command.
fn defines_a_flag(line: &str) -> bool {
    line.starts_with("| `--")
}

/// The flag skips the confirmation of a change that can lose data. Advice gets pasted, and its
/// reader must still be shown what is lost.
#[test]
fn no_advice_skips_the_confirmation() {
    let (root, mut paths) = (Path::new(env!("CARGO_MANIFEST_DIR")), Vec::new());
    for place in ADVICE {
        all_files(&root.join(place), &mut paths);
    }
    // The chart runs this command itself. The flag there confirms only fewer masters, as requested.
    paths.retain(|path| !path.ends_with("chart/resize.sh"));
    let (flag, mut wrong) = (["--", "yes"].concat(), Vec::new());
    for path in &paths {
        // Images and archives are not text.
        let text = std::fs::read_to_string(path).unwrap_or_default();
        let is_code = path.extension().is_some_and(|extension| extension == "rs");
        let code_end = text.find("#[cfg(test)]\nmod tests {").filter(|_| is_code);
        let lines = text[..code_end.unwrap_or(text.len())].lines().zip(1..);
        let advice = lines.filter(|(line, _)| line.contains(&flag) && !defines_a_flag(line));
        let advice = advice.filter(|(line, _)| !line.contains("apt-get"));
        wrong.extend(advice.map(|(line, no)| format!("{}:{no}: {line}", path.display())));
    }
    assert!(paths.len() > 500, "only {} files were found", paths.len());
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
