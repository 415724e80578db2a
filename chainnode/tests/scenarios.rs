//! Golden transcripts: each file in `scenarios/` is a script with its complete expected output.
//! They are the examples of `docs/internals/protocol.md`.
//!
//! `UPDATE=1 cargo test -p catena-chainnode --test scenarios` rewrites the output. Review the diff.
#![allow(
    clippy::disallowed_methods,
    missing_docs,
    reason = "a test reads its files"
)]

use std::path::Path;

use catena_chainnode::sim;

#[path = "../../tests/harness/transcripts.rs"]
mod transcripts;

#[test]
fn every_scenario_matches_its_transcript() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    transcripts::check(&dir, |text| {
        let played = sim::play(text, None).map_err(|e| e.to_string())?;
        match played.violation {
            Some(violation) => Err(format!("{violation:?}")),
            None => Ok(played.transcript),
        }
    });
}
