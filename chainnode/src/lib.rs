//! The data plane: a node that holds replicas of chains (DESIGN §3).
//!
//! `replica` is the protocol, pure; `node_log` keeps what it persists, `engine`
//! its state; `acceptor` decides which configs it takes; `probation` which settings it acts by; `testimony` what it owes to restored masters; `repair` what
//! becomes of damaged rows; `runtime` is the thin rest; `stage` plays replicas by hand for tests and proofs.

pub mod acceptor;
pub mod engine;
mod holder;
pub mod node_log;
pub mod probation;
pub mod repair;
pub mod replica;
#[allow(
    clippy::disallowed_methods,
    reason = "runtime: threads, tasks, files, sockets and the clock are what it is for"
)]
pub mod runtime;
mod space;
pub mod stage;
pub mod testimony;
