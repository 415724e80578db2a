//! Golden transcripts: each file in `scenarios/` lists commands with their complete output.
//!
//! `UPDATE=1 cargo test --workspace --test main state::` rewrites them. Review the diff.

use std::path::Path;

use catena_testkit::transcripts;

use crate::state::script::Script;

#[test]
fn every_scenario_matches_its_transcript() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/state/scenarios");
    transcripts::check(&dir, run);
}

fn run(text: &str) -> Result<String, String> {
    let mut script = Script::new();
    let mut out = String::new();
    for (at, line) in text.lines().enumerate() {
        if line.starts_with('#') || line.is_empty() {
            out += &format!("{line}\n");
        } else if let Some(command) = line.strip_prefix("> ") {
            out += &format!("{line}\n");
            let lines = script
                .line(command)
                .map_err(|e| format!("line {}: {e}", at + 1))?;
            for line in lines {
                out += &format!("  {line}\n");
            }
        }
    }
    script.checker.assert_every_version_catches_up();
    script.checker.assert_replay_is_deterministic();
    Ok(out)
}
