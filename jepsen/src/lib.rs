//! The test harness: deterministic simulation, model checking, fault injection on real processes,
//! and history checkers. No server code may depend on it.

pub mod check;
pub mod live;
pub mod model;
pub mod scale;
pub mod sim;
