//! What makes people trust the store: simulation, planted bugs, and checkers of histories.

pub mod check;
mod compat;
pub mod crowd;
pub mod live;
pub mod model;
pub mod sim;
