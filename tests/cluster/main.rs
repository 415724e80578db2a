//! End-to-end tests on clusters of real processes. They share one test binary to save link time.
//!
//! `cargo test --workspace --test cluster watch::` runs one module.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes, read their files, and generate load"
)]

#[path = "../harness/mod.rs"]
mod harness;

mod cli;
mod console;
mod control;
mod daemon;
mod data;
mod deployment;
mod dev;
mod gateway;
mod locks;
mod metrics;
mod splits;
mod stock_grpc;
mod storage;
mod transactions;
