//! Observed state: what the leader has learned from node reports and from the event log.
//!
//! Failure detection and slow-node detection are derived from it here. Nothing in this module
//! proposes a command.

mod ages;
pub(super) mod failure_detector;
mod held_configs;
pub(super) mod history;
mod load_history;
mod observed;
mod push_backlog;
mod shard_load;
pub(super) mod slow;

pub use self::ages::DiscrepancyAges;
pub use self::held_configs::HeldConfigs;
pub(super) use self::load_history::{RequestSamples, ShardHistory, Weight};
pub use self::observed::{Observed, ObservedNode, PushRefusal, ReceivedReport, Subscription};
