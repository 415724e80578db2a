//! Integration tests of the master.
//!
//! The suites share one binary, so that the code that they have in common is compiled once.
//! `cargo test --workspace --test main rollout::` runs one module.

mod control;
mod raft;
mod rollout;
mod state;
