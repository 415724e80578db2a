//! The configs that masters distribute, and the reports of nodes. The crate's root exports these
//! modules.

pub mod candidate;
pub mod config;
pub mod level;
pub mod load;
pub mod masters;
pub mod redirect;
pub mod report;
pub mod settings;
pub mod snapshot;
pub mod split_policy;
pub mod stats;
