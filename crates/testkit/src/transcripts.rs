//! Golden transcripts: files of commands and their complete output, which are replayed and
//! compared.
//!
//! Each crate supplies its own scenario interpreter. `UPDATE=1` rewrites the transcripts; review
//! the diff.

use std::path::Path;

/// Replays every transcript in `dir`, and fails the test with the first differing line of each.
#[track_caller]
pub fn check(dir: &Path, play: impl Fn(&str) -> Result<String, String>) {
    let update = std::env::var_os("UPDATE").is_some();
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .expect("the scenario directory")
        .map(|e| e.expect("an entry").path())
        .filter(|path| !path.ends_with("mod.rs"))
        .collect();
    files.sort();
    assert!(!files.is_empty(), "no scenarios found");
    let mut wrong = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).expect("a scenario");
        let found = play(&text).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
        if update {
            std::fs::write(&file, &found).expect("written");
        } else if found != text {
            let at = text.lines().zip(found.lines()).position(|(a, b)| a != b);
            let line = at.unwrap_or(text.lines().count().min(found.lines().count()));
            wrong.push(format!(
                "{}:{}\n  expected: {}\n  found:    {}",
                file.display(),
                line + 1,
                text.lines().nth(line).unwrap_or("(end)"),
                found.lines().nth(line).unwrap_or("(end)")
            ));
        }
    }
    assert!(
        wrong.is_empty(),
        "transcripts differ (UPDATE=1 rewrites them):\n{}",
        wrong.join("\n")
    );
}
