//! Integration tests of the messages and records.
//!
//! The suites share one binary, so that the code that they have in common is compiled once.
//! `cargo test --workspace --test main conversion::` runs one module.

mod conversion;
mod generated;
mod records;
