//! The rules of `CONTRIBUTING.md` on the size, the names and the place of files and modules.

use crate::{assert_none, repository};

const FILE_LINES_MAX: usize = 600;
/// Directories whose files are generated, and may have any length.
const GENERATED: &[&str] = &[
    "proto/generated/",
    "crates/etcd/generated/",
    "tests/compat/api/",
];
/// Module names that do not say what the module is for.
const VAGUE_NAMES: &[&str] = &["common", "util", "utils"];

/// Returns the rules that the Rust file `path` breaks.
fn violations(path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let is_generated = GENERATED.iter().any(|dir| path.starts_with(dir));
    if lines.len() > FILE_LINES_MAX && !is_generated {
        found.push(format!(
            "{path}: split it, as it has more than {FILE_LINES_MAX} lines"
        ));
    }
    for (index, line) in lines.iter().enumerate() {
        let Some(name) = declared_module(line) else {
            continue;
        };
        let at = format!("{path}:{}", index + 1);
        if VAGUE_NAMES.contains(&name) {
            found.push(format!("{at}: name the module `{name}` for its one job"));
        }
        if name == "internal" && line.starts_with("pub mod") {
            if !path.ends_with("src/lib.rs") {
                found.push(format!("{at}: move `internal` to the crate's root"));
            }
            let above = lines[..index].iter().rev();
            let mut attributes = above.take_while(|line| line.starts_with(['#', '/']));
            if !attributes.any(|line| *line == "#[doc(hidden)]") {
                found.push(format!("{at}: mark `internal` with #[doc(hidden)]"));
            }
        }
    }
    found
}

/// Returns the name of the module that a formatted line declares.
fn declared_module(line: &str) -> Option<&str> {
    let (visibility, rest) = line.split_once("mod ")?;
    let is_declaration = visibility.is_empty() || visibility.starts_with("pub");
    is_declaration.then(|| rest.trim_end_matches([';', '{', '}', ' ']))
}

#[test]
fn files_are_short_and_modules_are_named_and_placed_by_the_rules() {
    let manifest = repository::manifest("Cargo.toml");
    let members = manifest["workspace"]["members"].as_array().expect("a list");
    let members = members.iter().filter_map(toml::Value::as_str);
    let mut found = Vec::new();
    for package in members.chain(["."]) {
        for dir in ["src", "tests", "examples"] {
            let dir = format!("{package}/{dir}");
            for path in repository::files(dir.trim_start_matches("./"), "rs") {
                let text = repository::text(&path).expect("the file exists");
                found.extend(violations(&path, &text));
            }
        }
    }
    assert_none(
        "See \"Design\" and \"Public items\" in CONTRIBUTING.md:",
        &found,
    );
}

#[test]
fn each_breach_of_the_layout_is_detected() {
    let hidden = "#[doc(hidden)]\npub mod internal;";
    let long = "\n".repeat(FILE_LINES_MAX + 1);
    for (path, text, expected) in [
        ("a/src/lib.rs", hidden, 0),
        ("a/src/raft/mod.rs", hidden, 1),
        (
            "a/src/lib.rs",
            "#[doc(hidden)]\npub mod old;\npub mod internal {",
            1,
        ),
        ("a/src/lib.rs", "pub(super) mod common;", 1),
        ("a/src/lib.rs", "mod utils {", 1),
        ("a/src/lib.rs", "// mod utils;\nmod commons;", 0),
        ("a/src/lib.rs", &long[1..], 0),
        ("a/src/lib.rs", &long, 1),
        ("proto/generated/a.rs", &long, 0),
    ] {
        assert_eq!(violations(path, text).len(), expected, "{path}: {text}");
    }
}
