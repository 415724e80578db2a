//! The nemesis: schedules and injects the faults of a run.
//!
//! | module | job |
//! |---|---|
//! | `kind` | the names for `--faults`, and what each kind requires of the machine |
//! | `fault` | draws one fault and its victims from a seed (pure) |
//! | `pattern` | draws failed connections, and decides which chains can survive them (pure) |
//! | `plan` | schedules faults so that the cluster can survive them (pure) |
//! | `executor` | starts and heals the scheduled faults |
//! | `disk` | the executor's disk and data directory faults |
//! | `split` | the executor's shard splits |
//! | `merge` | the executor's shard merges |
//! | `heal_bound` | checks that the chains heal in time from a single fault |
//! | `chain_health` | checks whether every chain can tolerate the loss of a node |

mod chain_health;
mod disk;
mod disk_loss;
mod executor;
mod fault;
mod heal_bound;
mod kind;
mod merge;
pub(crate) mod pattern;
mod plan;
mod split;

pub(super) use chain_health::ChainHealth;
pub(super) use executor::SHUTDOWN_TIMEOUT;
pub use executor::{FaultContext, FaultEvent, Phase, execute};
pub use fault::{Fault, Topology};
pub use kind::Kind;
pub use pattern::zone_of;
pub use plan::{Planned, plan};
