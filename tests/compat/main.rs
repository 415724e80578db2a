//! Compatibility with catena 0.2 (commit 716050a) and 0.3 (commit 1d627c06): their files open with
//! the same contents, and programs written against them work. `fixtures/README.md` describes the
//! files.
//!
//! `decoders` checks that corrupt files and messages never cause a panic.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests open real directories"
)]

mod aliases;
mod api;
mod bounds;
mod decoders;
mod describe;
mod fixture;
mod interfaces;
mod interrupted;
mod lost_files;
mod masters;
mod nodes;
mod release_0_3;
mod sdk_program;

#[path = "../harness/mod.rs"]
mod harness;
