//! Tests of the simulation, the models, the checkers and the testbed.
//!
//! The suites share one binary, so that the code that they have in common is compiled once.
//! `cargo test --workspace --test main mutants::` runs one module.

mod engine_model;
mod eviction;
mod exhaustive;
mod histories;
mod model;
mod mutants;
mod ownership;
mod simulation;
mod testbed;
mod withdrawal;
