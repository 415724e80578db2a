//! The simulation: production replicas under faults, every choice drawn from one seed.
//!
//! It plays on `catena_chainnode::sim`: replicas, model disks, wires, clocks.
//! A run is a script of the stage's language, one command a step, so what it
//! did can be read, replayed, shrunk and kept as a golden scenario. The oracle
//! watches each step for broken rules; at the end everything is healed, the
//! chain must serve again, replicas must be equal, and the clients' history
//! must be linearizable. Chains are decided by a scripted source of configs that
//! keeps to rules M, or by three masters with the production state and loop.
//! Half of the runs have two or three shards: each has a chain and an oracle of
//! its own, and all share the nodes, their logs and the wires. What is not in
//! it: Raft itself, and engines on disk.
//!
//! | file | knows |
//! |---|---|
//! | `dice` | where choices come from |
//! | `trace`, `failure` | a run as a script; shrinking; how a failure is told |
//! | `cluster` | the stage with clients and masters beside it |
//! | `clients`, `workload` | clients that decide as the SDK does, readers, the history; what they ask for |
//! | `configs` | what a master may do, and when that hurts |
//! | `masters` | one ordered log, leaders, subscriptions, the snapshot store |
//! | `kinds`, `faults`, `council` | faults by name; what goes wrong with nodes, and with masters |
//! | `disks` | what happens to disks |
//! | `planted`, `schedules` | bugs that can be planted, and the directed schedule of each |
//! | `random` | one run |
//! | `ending` | healing, and what must hold then |
//! | `until` | what must come about while a fault lasts |
//! | `run` | many seeds |

mod clients;
mod cluster;
mod config_source;
pub(crate) mod dice;
mod disk_faults;
mod failure;
mod fault_kinds;
mod faults;
mod final_checks;
mod goal;
mod master_faults;
mod masters;
mod mutants;
mod random_run;
mod schedules;
mod summary;
mod trace;
mod workload;

pub use self::failure::Failure;
pub use self::fault_kinds::{Fault, Faults};
pub use self::mutants::{AnyMutant, ControlMutant};
pub use self::random_run::{ConfigSource, Outcome, Setup, simulate, trace};
pub use self::schedules::{SCHEDULES, Schedule};
pub use self::summary::{Summary, run};
pub use self::trace::Trace;

#[doc(hidden)]
pub use crate::compat::sim::*;
