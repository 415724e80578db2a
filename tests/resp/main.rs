//! End-to-end tests of the listener for Redis clients, on clusters of real processes.
//!
//! `cargo test --workspace --test resp listener::` runs one module.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

#[path = "../harness/mod.rs"]
mod harness;

mod bounds;
mod bulk;
mod concurrency;
mod contention;
mod costs;
mod failures;
mod interop;
mod introspection;
mod listener;
mod shards;
mod wire;
