//! The load generator of `catena bench` and of the `peers` example. It has no stable API.
//!
//! It is a separate crate so that release builds can optimize it without the rest of the CLI.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the generator uses the clock and tasks"
)]

mod connection;
mod generator;
mod inserts;
mod keys;
mod meter;
mod operations;
pub mod process_stats;
mod schedule;
pub mod sdk;
mod values;
mod workload;
mod zipf;

pub use connection::Connection;
pub use generator::{Load, Measurement, PRELOAD_WORKERS, measure, preload, show_progress};
pub use keys::{Distribution, Keys, Order};
pub use meter::{Totals, Window};
pub use values::{Content, Values, random_value};
pub use workload::Workload;
