//! Deterministic simulation: production replicas, masters and clients under injected faults. Every
//! choice must come from the run's seed.
//!
//! The nodes, disks, network and clocks are those of `catena_chainnode`'s simulator. A run is a
//! script with one command per step, so it can be read, replayed, shrunk and kept as a regression
//! test. An oracle checks the invariants after each step. At the end all faults are healed; then
//! every chain must serve, replicas must be equal, and the clients' history must be linearizable.
//!
//! Chain configs come from a scripted source that obeys the membership rules, or from three masters
//! that run the production state machine and control loop. Half of the runs have two or three
//! shards, each with its own chain and oracle, which share the nodes, logs and network. Raft and
//! the on-disk storage engines are not simulated.
//!
//! Rule numbers such as C1 and M2 refer to `docs/internals/protocol.md`.
//!
//! | module | contents |
//! |---|---|
//! | `setup`, `random_run`, `summary` | the parameters of a run; one seeded run; statistics of many |
//! | `cluster` | the script interpreter: nodes, clients and masters |
//! | `trace`, `failure` | a run as a script, replay and shrinking; failure reports |
//! | `clients`, `workload` | writers, readers, watchers and their history; their requests |
//! | `transactor` | transactions across shards |
//! | `config_source` | the scripted config source |
//! | `masters` | the control plane: command log, leaders, subscriptions, snapshot store |
//! | `faults` | fault injection |
//! | `mutants`, `schedules` | deliberate bugs, and the directed schedule that exposes each |
//! | `patterns` | runs with a pattern of failed connections, and their checks |
//! | `lost_disk` | runs that destroy a disk during a pattern of faults and its repair |
//! | `rolling` | runs that restart or replace every node as a gate allows |
//! | `goal` | liveness checks while a fault lasts |
//! | `final_checks`, `merges` | healing and the checks at the end of a run; the end of pending merges |

mod clients;
mod cluster;
mod config_source;
mod failure;
mod faults;
mod final_checks;
mod goal;
mod healing;
mod loader;
mod lost_disk;
mod masters;
mod merges;
mod mutants;
mod patterns;
mod random_run;
mod rolling;
mod schedules;
mod setup;
mod summary;
mod trace;
mod transactor;
mod workload;

pub use self::failure::Failure;
pub use self::faults::kinds::{Fault, Faults};
pub use self::mutants::{AnyMutant, ControlMutant};
pub use self::random_run::{simulate, trace};
pub use self::schedules::{SCHEDULES, Schedule};
pub use self::setup::{ConfigSource, Outcome, Setup};
pub use self::summary::{Summary, run};
pub use self::trace::Trace;
