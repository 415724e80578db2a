//! Tests of rollouts against simulated nodes: golden transcripts for good and bad settings, and
//! properties.
//!
//! `UPDATE=1 cargo test --workspace --test main rollout::` rewrites the transcripts. Review the
//! diff.
#![allow(clippy::disallowed_methods, reason = "a test reads its files")]

mod properties;
mod script;
mod world;

use catena_testkit::transcripts;
use std::path::Path;

#[test]
fn every_scenario_matches_its_transcript() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/rollout/scenarios");
    transcripts::check(&dir, script::play);
}
