//! Compatibility with catena 0.2 (commit 716050a): its files open with the same contents, and
//! programs written against its crates compile. `fixtures/README.md` describes the files.
//!
//! `decoders` checks that corrupt files and messages never cause a panic.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests open real directories"
)]

mod aliases;
mod api;
mod decoders;
mod describe;
mod fixture;
mod interrupted;
mod masters;
mod nodes;
mod sdk_program;

#[path = "../harness/mod.rs"]
mod harness;
