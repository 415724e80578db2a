//! Checks that every `catena` command that a message suggests is accepted by the parser.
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

fn rust_files(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            rust_files(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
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
        rust_files(&root.join(dir), &mut files);
    }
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
