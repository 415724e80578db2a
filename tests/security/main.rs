//! End-to-end tests of TLS, authentication and authorization, on clusters of real processes.
//!
//! `cargo test --workspace --test security routes::` runs one module.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes and sockets"
)]

#[path = "../harness/mod.rs"]
mod harness;
#[path = "../resp/wire.rs"]
mod wire;

mod certificates;
mod client;
mod cluster;
mod console;
mod errors;
mod grants;
mod impostor;
mod local_pipe;
mod readiness;
mod resp;
mod revocation;
mod routes;
mod tools;
mod transactions;
mod unauthenticated;
