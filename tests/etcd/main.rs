//! End-to-end tests of the listener for etcd clients, on clusters of real processes.
//!
//! `cargo test --workspace --test etcd api::` runs one module.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

#[path = "../harness/mod.rs"]
mod harness;
