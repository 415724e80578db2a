//! Integration tests of the node.
//!
//! The suites share one binary, so that the code that they have in common is compiled once.
//! `cargo test --workspace --test main three_nodes::` runs one module.

mod control;
mod cost;
mod engine_conformance;
mod nodes;
mod readiness;
mod scenarios;
mod three_nodes;
