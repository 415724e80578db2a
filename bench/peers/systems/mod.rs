//! The systems under test: their processes and their clients.

pub(crate) mod client;
pub(crate) mod etcd;
pub(crate) mod process;
pub(crate) mod resp;
pub(crate) mod servers;

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum System {
    /// This project.
    Catena,
    /// etcd: Raft, linearizable reads.
    Etcd,
    /// Redis: every write synced on all three (`appendfsync always`, `WAIT 2`), reads from the
    /// primary alone.
    Redis,
    /// Valkey, set up like Redis.
    Valkey,
    /// Kvrocks: one node, which syncs its log before it acknowledges a write.
    Kvrocks,
}

impl System {
    /// The systems that run with three replicas.
    pub(crate) const REPLICATED: [Self; 4] = [Self::Catena, Self::Etcd, Self::Redis, Self::Valkey];

    /// Returns the name for tables.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Catena => "Catena",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
            Self::Valkey => "Valkey",
            Self::Kvrocks => "Kvrocks",
        }
    }
}
