//! The parts of a long-running process that nodes and masters share.
//!
//! - [`stderr`]: log output that never blocks or fails its caller;
//! - [`essential`]: tasks and threads whose panic ends the process;
//! - [`health`], [`http`]: liveness and readiness, over gRPC and HTTP.
//!
//! This crate knows nothing about chains or Raft.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: threads, tasks and timers are its subject"
)]

pub mod essential;
#[cfg(feature = "testing")]
pub mod failpoints;
pub mod health;
pub mod http;
pub mod stderr;
