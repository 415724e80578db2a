//! Checks the manual against the code: the reference pages are generated here, and the commands of
//! the tutorial run against a real cluster.
//!
//! `UPDATE=1 cargo test --workspace --test main manual::` rewrites the generated sections.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests read the manual and start processes"
)]

mod cli;
mod generated;
mod grpc;
mod metrics;
mod python;
mod settings;
mod transactions;
mod tutorial;
