//! End-to-end tests on clusters of real processes.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: these tests drive processes, read their files, and generate load"
)]

mod cli;
mod console;
mod control;
mod daemon;
mod data;
mod deployment;
mod dev;
mod gateway;
mod locks;
mod merges;
mod metrics;
mod splits;
mod stock_grpc;
mod storage;
mod top;
mod transactions;
