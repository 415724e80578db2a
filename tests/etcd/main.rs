//! End-to-end tests of the listener for etcd clients, on clusters of real processes.
//!
//! `cargo test --workspace --test etcd bounds::` runs one module.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

#[allow(dead_code, reason = "the security tests use the rest")]
#[path = "../security/client.rs"]
mod credentials;
#[path = "../harness/mod.rs"]
mod harness;

mod access;
mod bounds;
mod clients;
mod differential;
mod operations;
mod port;
mod requests;
