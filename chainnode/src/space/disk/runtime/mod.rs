//! Measures the disk and holds its reserve. The parent module makes the decisions.

#![allow(clippy::disallowed_methods, reason = "runtime: I/O and timers")]

pub(crate) mod monitor;
pub(crate) mod reserve;
pub(crate) mod shared;
