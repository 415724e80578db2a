//! Deterministic simulation harness: production replicas with simulated disks, network and clocks.
//!
//! The golden scenarios, the randomized simulation and the replay of model-checker traces all drive
//! a [`World`] step by step. It must not use I/O, real time or unseeded randomness, so one script
//! always gives one transcript. An [`Oracle`] checks the safety rules at every step. No server code
//! may depend on this module.

mod batch_ttl_checks;
mod configs;
mod deletion;
mod disk;
mod disk_restore;
mod engine;
mod expected_log;
mod full_disks;
mod host;
mod log_device;
mod master_decisions;
mod oracle;
mod output_checks;
mod owners;
mod processes;
mod read_checks;
mod reads;
mod request_syntax;
mod requests;
mod restore_checks;
mod script;
mod shards;
mod split_checks;
mod splits;
mod state;
mod transcript;
mod watches;
mod world;

pub use self::disk::Disk;
pub use self::oracle::{Durable, Oracle, Violation};
pub use self::owners::{owner_named, split_caller};
pub use self::reads::{ReadResponse, StaleReadResponse};
pub use self::request_syntax::parse_request;
pub use self::script::{ScriptError, ScriptResult, address, execute, play};
pub use self::state::State;
pub use self::world::{Node, World};
