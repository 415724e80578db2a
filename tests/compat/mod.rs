//! Compatibility with catena 0.2 to 0.6: their files open with the same contents.
//! `fixtures/README.md` describes the files.
//!
//! `decoders` checks that corrupt files and messages never cause a panic.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests open real directories"
)]

mod decoders;
mod describe;
mod fixture;
mod interrupted;
mod lost_files;
mod masters;
mod merges;
mod nodes;
mod one_node;
mod redis_replies;
mod stored_cluster;
mod three_masters;
mod together;
mod two_nodes;
