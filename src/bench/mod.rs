//! `catena bench`, and the load generator that it shares with the `peers` example.

mod command;
mod connection;
mod generator;
mod idle;
mod keys;
mod meter;
pub(crate) mod process_stats;
mod report;
mod schedule;

pub(crate) use command::{Args, run};
pub use connection::Connection;
pub use generator::{Load, Measurement, PRELOAD_WORKERS, Workload, measure, preload};
pub use keys::{Distribution, Keys, random_value};
pub use meter::{Totals, Window};
pub use process_stats::CpuUsage;
