//! The runtime around the replicas: threads, tasks, files and sockets. Thin on purpose.
//!
//! ```text
//! connections ─┐                    ┌─▶ log thread ──┐
//! links in ────┼─▶ inbox ─▶ driver ─┼─▶ apply thread ─┼─▶ inbox
//! timers ──────┘     (replicas)     ├─▶ links out     │
//!                                   └─▶ connections   ┘
//! ```
//!
//! Reads never pass the driver: a connection takes a replica's read lock, looks
//! at the overlay, reads the engine, and checks the lease again (`reads`). Reads that miss the
//! engine's memory run on the threads of `read_pool`.

mod admin;
mod base;
mod config;
mod control;
mod driver;
mod node;
mod peer;
mod read;
mod repair;
mod server;
mod state;
mod storage;

pub use self::base::memory::{MEMORY_BUDGET_BYTES_MIN, default_memory_budget};
pub use self::config::fault_switch::TESTING;
pub use self::config::store::stored_address;
pub use self::control::masters::MasterSelector;
pub use self::node::{Node, NodeConfig, NodeOptions, RunningNode, StartError};
pub use self::state::shared::Fatal;
pub use self::storage::data_dir;
#[doc(hidden)]
pub use crate::compat::runtime::*;
