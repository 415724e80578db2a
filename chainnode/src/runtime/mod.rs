//! The runtime around the replicas: threads, tasks, files and sockets. It carries inputs and
//! outputs, and makes no protocol decisions. See `docs/internals/data-path.md`.
//!
//! ```text
//! connections ─┐                    ┌─▶ log thread ───┐
//! links in ────┼─▶ inbox ─▶ driver ─┼─▶ apply thread ─┴─▶ inbox
//! timers ──────┘     (replicas)     ├─▶ links out
//!                                   └─▶ connections
//! ```
//!
//! # Layers
//!
//! A group imports only from groups in lower layers, and never from the re-exports below. The
//! `runtime` of each feature in the crate's root is such a group too, shown here in parentheses.
//!
//! | layer | group | purpose |
//! |--:|---|---|
//! | 9 | `node` | startup and shutdown; the only group that knows all others |
//! | 8 | `admin` | status, compaction, metrics and readiness for operators |
//! | 7 | `driver` | the task that steps the replicas; write batching; TTL expiry |
//! | 7 | `control` | the subscription to the masters; reports and alarms |
//! | 6 | `backup` | the continuous backup's access to replicas, log and engine |
//! | 5 | `server` | client services and admission control, including the streams in `watch` |
//! | 5 | (`space::eviction`) | deleting the keys of prefixes that are over their quotas |
//! | 4 | `peer` | links between nodes; failure detection |
//! | 4 | `read` | the read path |
//! | 3 | `access` | storing and exchanging the table of users and roles |
//! | 3 | `config` | accepting and persisting configs and settings |
//! | 3 | (`watch::history`) | reading and copying the records from before the node joined a chain |
//! | 3 | (`space::quota`) | measuring the use of quotas, and exchanging it among nodes |
//! | 3 | (`scrub`) | scrub and row repair |
//! | 3 | (`transfer`) | sending state transfers. Their files are below `storage`, which writes them |
//! | 3 | (`space::disk`) | the disk's monitor. Its state and the reserve are below `storage` |
//! | 2 | `storage` | data directory, log thread, apply thread, read pool, hang detection |
//! | 1 | `state` | replica table, driver inbox, reply routing, shutdown signals |
//! | 0 | `base` | clock, limits, queues, metrics |
//!
//! There is no node-wide context. Each group defines the state that it owns, and each task lists
//! the handles that it needs in its own struct, which `node` fills at startup. A lower layer
//! reaches a higher one only through a queue or a signal.

mod access;
pub(crate) mod admin;
mod backup;
pub(crate) mod base;
mod config;
pub(crate) mod control;
mod driver;
pub(crate) mod node;
pub(crate) mod peer;
pub(crate) mod read;
pub(crate) mod server;
mod standby;
pub(crate) mod state;
pub(crate) mod storage;

pub use catena_shares::load::{Load, Remote};

pub use self::base::limits::{MEMORY_BUDGET_BYTES_MIN, default_memory_budget};
pub use self::config::fault_switch::TESTING;
pub use self::config::store::stored_config;
pub use self::control::masters::MasterSelector;
pub use self::node::{Node, NodeConfig, NodeOptions, RunningNode, StartError};
pub use self::peer::sentinels::{ProbeHandler, Prober};
pub use self::server::pipe::LocalPipes;
pub use self::state::lifecycle::Fatal;
pub use self::storage::data_dir;
