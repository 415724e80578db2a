//! The configs that masters distribute, and the reports of nodes. The crate's root exports these
//! modules.

pub mod alarm_subject;
pub mod audit;
pub mod config;
pub mod floor;
pub mod keep_together;
pub mod level;
pub mod load;
pub mod merge;
pub mod node_quotas;
pub mod quota;
pub mod reachability;
pub mod redirect;
pub mod replica_data;
pub mod report;
pub mod settings;
pub mod snapshot;
pub mod split_policy;
pub mod standby;
pub mod stats;
pub mod stop;
