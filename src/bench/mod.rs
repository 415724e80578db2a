//! `catena bench`: arguments and reports. The load generator is the `catena-bench` crate.

mod command;
mod idle;
mod report;
mod servers;

pub(crate) use command::{Args, run};
