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
mod alarms;
mod apply_thread;
mod clock;
mod compaction;
mod company;
mod configs;
mod control;
mod copies;
mod disk_space;
mod disk_watch;
mod driver;
mod duplicates;
mod earlier;
mod expiry;
mod fellows;
mod figures;
pub mod folder;
mod forward;
mod harm;
mod inbox;
mod kv;
mod leave;
mod limits;
mod link_in;
mod link_out;
mod link_queue;
mod link_tcp;
mod listener;
mod log_thread;
mod masters;
mod measure;
mod memory;
mod metrics;
mod newest_rows;
mod node;
mod opening;
mod pages;
mod pipe;
mod prior;
mod probe;
mod pulse;
mod range_reads;
mod read_pool;
mod readiness;
mod reads;
mod repairs;
mod report;
mod reserve;
mod scans;
mod scrub;
mod settings;
mod shared;
mod strangers;
mod switch;
mod transit;
mod waiting;
mod watch;
mod witness;

pub use self::configs::stored_address;
pub use self::masters::Masters;
pub use self::memory::{MEMORY_BUDGET_BYTES_MIN, default_memory_budget};
pub use self::node::{Node, NodeConfig, NodeOptions, RunningNode, StartError};
pub use self::shared::Fatal;
pub use self::switch::TESTING;
