//! The checks of one workload each, which need no search.

pub mod bank;
pub mod exactly_once;
pub mod lock;
pub mod page;
pub mod pipeline;
pub mod scan;
pub mod watch;
