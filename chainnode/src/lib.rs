//! The data plane: a node that holds replicas of chains (DESIGN §3).
//!
//! `replica` is the protocol, pure; `node_log` keeps what it persists, `engine`
//! its state; `acceptor` decides which configs it takes; `probation` which settings it acts by; `testimony` what it owes to restored masters; `repair` what
//! becomes of damaged rows; `runtime` is the thin rest; `stage` plays replicas by hand for tests and proofs.

mod compat;
pub mod control;
pub mod engine;
pub mod node_log;
pub mod repair;
pub mod replica;
#[allow(
    clippy::disallowed_methods,
    reason = "runtime: threads, tasks, files, sockets and the clock are what it is for"
)]
pub mod runtime;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
mod space;

#[doc(hidden)]
pub use crate::compat::root::*;
