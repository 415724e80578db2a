//! The listener for Redis clients: RESP2 and RESP3 as a layer over the SDK.
//!
//! ```text
//! socket ─▶ request ─▶ connection ─▶ commit ─▶ SDK
//!                                      └▶ eval ─▶ commands, lua
//! ```
//!
//! `request`, `commands` and `eval` are pure: a command runs against rows that were read before,
//! and yields a reply and a conditional batch. `commit` reads the rows, sends the batch and retries.
//! This crate keeps no data of its own, so every node appears as the same server.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: sockets, timers and the threads for scripts"
)]

mod access;
mod collection;
mod commands;
mod commit;
mod connection;
mod eval;
mod export;
mod feed;
mod generations;
mod import;
mod info;
mod keyspace;
mod limits;
mod lua;
mod memory;
mod reply;
pub mod request;
mod sentinel;
mod server;
mod version;

pub use self::access::{Access, Denied, OpenAccess};
pub use self::commands::has_command;
pub use self::commit::Store;
pub use self::connection::Socket;
pub use self::export::{ExportError, Exporter, SavedRows};
pub use self::feed::SUBSCRIBERS_PREFIX;
pub use self::generations::{Build, HeadedShards, seal_of, sweep};
pub use self::import::{Import, ImportError, Importer, Part, PartKind};
pub use self::keyspace::{INTERNAL_PREFIX, database_prefix};
pub use self::sentinel::{Address, Peers, Report, ServiceName};
pub use self::server::{ClusterLevel, Counter, Counters, DatabaseQuotas, Node, Server};
pub use self::version::Version;
