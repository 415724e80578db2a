//! Tests of the control loop against simulated nodes: golden transcripts of failures, and
//! properties.
//!
//! `UPDATE=1 cargo test --workspace --test main control::` rewrites the transcripts. Review the
//! diff.
#![allow(clippy::disallowed_methods, reason = "a test reads its files")]

mod automatic_merges;
mod copy_rules;
mod flapping_links;
mod growth;
mod node;
mod outbox;
mod properties;
mod refill;
mod replicas;
mod restore;
mod restore_merges;
mod restore_splits;
mod rules;
mod script;
mod script_load;
mod stops;
mod traffic;
mod transactions;
mod upgrade;
mod world;

use catena_testkit::transcripts;
use std::path::Path;

#[test]
fn every_scenario_matches_its_transcript() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/control/scenarios");
    transcripts::check(&dir, script::play);
}
