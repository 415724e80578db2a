//! The simulated storage of a node: its log, its engine and their faults.

pub(super) mod engine;
pub(super) mod expected_log;
pub(super) mod log_device;
pub(super) mod replica;
pub(super) mod restore;
mod staged;
pub(super) mod state;
