//! Catena's control plane: it decides which nodes form which chain, in which order, at which epoch.
//!
//! [`state`], [`leader`], [`control`], [`rollout`] and [`push`] are pure: values in, values out. [`bootstrap`] makes the
//! very first cluster state; every later one is a change of the one before. [`backup`] is a
//! file with all of it, [`weight`] says how large that is. [`raft`] keeps the masters' states the same;
//! [`runtime`] is the process around them.

pub mod backup;
mod compat;
pub mod control;
pub mod leader;
pub mod raft;
pub mod rollout;
pub mod runtime;
pub mod size;
pub mod state;

#[doc(hidden)]
pub use crate::compat::{bootstrap, push, weight};
