//! What goes wrong during a run: which faults there are, when each begins and ends, and how it is done.
//!
//! | file | knows |
//! |---|---|
//! | `kind` | the names for `--faults`, and what each kind needs of the machine |
//! | `fault` | one fault with its victims, drawn from a seed (pure) |
//! | `plan` | which faults come when, so that the cluster has a chance (pure) |
//! | `execute` | begins and ends what was planned |
//! | `disk` | the part of that which touches disks and folders |
//! | `chain_health` | whether every chain could do without a node just now |

mod chain_health;
mod disk;
mod executor;
mod fault;
mod kind;
mod plan;

pub use executor::{FaultContext, FaultEvent, Phase, execute};
pub use fault::{Fault, Topology};
pub use kind::Kind;
pub use plan::{Planned, plan};

#[doc(hidden)]
pub use crate::compat::harness::nemesis::*;
