//! A stage: a few production replicas, their disks and the wires between them, stepped by hand.
//!
//! Golden scenarios, the simulation's directed schedules and the model check's
//! replay all play on it. It is pure: one script gives one transcript, and an
//! [`Oracle`] watches every step for what must never happen.

mod batch_ttl_checks;
mod configs;
mod deletion;
mod disk;
mod disk_restore;
mod expected_log;
mod full_disks;
mod log_device;
mod master_decisions;
mod oracle;
mod processes;
mod read_checks;
mod reads;
mod request_syntax;
mod requests;
mod script;
mod shards;
mod state;
mod transcript;
mod watches;
mod world;

pub use self::disk::Disk;
pub use self::oracle::{Durable, Oracle, Violation};
pub use self::reads::{ReadResponse, StaleReadResponse};
pub use self::request_syntax::parse_request;
pub use self::script::{ScriptError, ScriptResult, address, execute, play};
pub use self::state::State;
pub use self::world::{Node, World};
