//! Catena's control plane: decides which nodes form each chain, in which order and at which epoch.
//!
//! | module | purpose | pure |
//! |---|---|---|
//! | [`state`] | the replicated state machine: commands in, config deltas and events out | yes |
//! | [`control`] | the control loop: failure detection, membership and placement | yes |
//! | [`rollout`] | staged rollout of settings, with automatic rollback | yes |
//! | [`leader`] | one term of leadership: subscriptions, control loop and config push | yes |
//! | [`raft`] | replication of the state between masters | no |
//! | [`runtime`] | the master process: gRPC services, timers and the snapshot store | no |
//! | [`backup`], [`size`] | the state as a file; measurements of its size | no I/O |
//!
//! See `docs/internals/control-plane.md` for an overview.

#![allow(
    clippy::result_large_err,
    reason = "openraft's errors are large, and no frequent call returns one"
)]

pub mod backup;
pub mod control;
pub mod leader;
// Not behind `testing`: the default build has the harness, and must have no failpoints.
pub mod node_model;
pub mod raft;
pub mod rollout;
pub mod runtime;
pub mod size;
pub mod state;
