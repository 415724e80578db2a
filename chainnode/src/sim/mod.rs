//! Deterministic simulation harness: production replicas with simulated disks, network and clocks.
//!
//! The golden scenarios, the randomized simulation and the replay of model-checker traces all drive
//! a [`World`] step by step. It must not use I/O, real time or unseeded randomness, so one script
//! always gives one transcript. An [`Oracle`] checks the safety rules at every step. No server code
//! may depend on this module.

mod checks;
mod cluster;
mod disk;
mod script;

pub use self::checks::oracle::{Durable, Oracle, Violation};
pub use self::cluster::owners::{owner_named, split_caller};
pub use self::cluster::reads::{ReadResponse, StaleReadResponse};
pub use self::cluster::world::{Node, World};
pub use self::disk::replica::Disk;
pub use self::disk::state::State;
pub use self::script::request_syntax::parse_request;
pub use self::script::{ScriptError, ScriptResult, address, execute, play};
