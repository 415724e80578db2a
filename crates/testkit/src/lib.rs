//! Helpers that the tests of all crates share. It is only ever a dev-dependency, and is not covered
//! by the compatibility promises.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: tests use clocks, files and sockets"
)]

mod certificates;
pub mod http;
pub mod ports;
pub mod require;
pub mod transcripts;
mod wait;

pub use self::certificates::Certificates;
pub use self::wait::{WAIT_TIMEOUT, eventually, eventually_some, poll_until, soon, wait_until};
