//! The test harness: deterministic simulation, model checking, fault injection on real processes,
//! and history checkers. No server code may depend on it.

pub mod check;
mod compat;
pub mod crowd;
pub mod live;
pub mod model;
pub mod sim;
