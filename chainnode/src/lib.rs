//! The data plane: a node that holds replicas of chains.
//!
//! | module | purpose |
//! |---|---|
//! | [`replica`] | the chain replication protocol, as a pure state machine |
//! | [`node_log`] | the write-ahead log that all replicas of a node share |
//! | [`engine`] | storage engines for the applied state |
//! | [`control`] | acceptance of configs, settings and peer processes |
//! | [`repair`] | anti-entropy decisions and rate limits for state transfer |
//! | `history` | finding the records from before a node joined a chain, for watches |
//! | `quota` | accounting for the quotas of prefixes and users |
//! | `eviction` | the choice of the keys that a prefix over its quota deletes |
//! | `space` | disk space policy |
//! | [`runtime`] | threads, tasks, files, sockets and the clock |
//! | `sim` | deterministic simulation harness (feature `sim`) |
//!
//! Only `engine` and `runtime` do I/O. See `docs/internals/architecture.md`.

pub mod control;
pub mod engine;
mod eviction;
mod history;
pub mod node_log;
mod quota;
pub mod repair;
pub mod replica;
#[allow(
    clippy::disallowed_methods,
    reason = "the runtime owns threads, tasks, files, sockets and the clock"
)]
pub mod runtime;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
mod space;

pub use self::control::readiness::{ReadinessFacts, ReplicaFacts, StartPhase, Unready, readiness};
pub use self::runtime::admin::metrics_page::MetricsPage;
pub use self::runtime::base::memory::scale_to_memory;
pub use self::runtime::control::leader_quotas::QuotaChanger;
pub use self::runtime::control::leader_relay::{Relay, RelayError};
pub use self::runtime::node::redis_shards::RedisShards;
pub use self::runtime::state::lifecycle::EtcdHandle;
