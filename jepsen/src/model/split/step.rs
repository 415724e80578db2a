//! The steps of the split model.

use std::fmt;

use super::state::Shard;

/// One step. The first number is the index of the node that takes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The masters commit the split (P1).
    Split,
    /// The masters remove the node from a chain (M2).
    Remove(u8, Shard),
    /// The node receives the newest cluster config from the masters.
    Deliver(u8),
    /// A head opens a session for a client.
    Open(u8, Shard, u8),
    /// A head receives a client's request, perhaps not for the first time.
    Write(u8, Shard, u8),
    /// The engine flushes its batches.
    Flush(u8),
    /// The node loses its unsynced log writes and unflushed batches, and starts again.
    Crash(u8),
    /// Like a crash, but a replica also loses the log after its flushed state.
    Corrupt(u8, Shard),
    /// The node receives a chain config of this epoch from a peer (C3).
    Learn(u8, Shard, u8),
    /// The oldest unsynced log write becomes durable.
    Sync(u8),
    /// The engine applies one more batch.
    Apply(u8),
    /// A lease of an old epoch ends.
    LeaseEnds(u8, Shard),
    /// The parent's head appends the split record (P3).
    AppendSplit(u8),
    /// A member truncates its log to match its predecessor's, or receives the next record.
    Receive(u8, Shard),
    /// A member commits the next record, and forks if it is the split record (P4).
    Commit(u8, Shard),
    /// The parent gives up the upper half (P5).
    Cede(u8),
    /// An unsynced member receives its predecessor's state.
    Transfer(u8, Shard),
    /// An unsynced member that has caught up becomes synced (S1).
    Resync(u8, Shard),
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Parent => "parent",
            Self::Child => "child",
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, what) = match *self {
            Self::Split => return f.write_str("the masters split the shard (P1)"),
            Self::Remove(n, shard) => (n, format!("is removed from the {shard} (M2)")),
            Self::Deliver(n) => (n, "receives the cluster config".to_owned()),
            Self::Open(n, shard, client) => {
                let client = client + 1;
                (n, format!("opens client {client}'s session in the {shard}"))
            }
            Self::Write(n, shard, client) => {
                let client = client + 1;
                (n, format!("accepts client {client}'s write in the {shard}"))
            }
            Self::Flush(n) => (n, "flushes its engine".to_owned()),
            Self::Crash(n) => (n, "crashes and restarts".to_owned()),
            Self::Corrupt(n, shard) => (n, format!("restarts with the {shard}'s log corrupt")),
            Self::Learn(n, shard, epoch) => {
                let epoch = epoch + 1;
                (n, format!("learns the {shard}'s epoch {epoch} (C3)"))
            }
            Self::Sync(n) => (n, "syncs one log write".to_owned()),
            Self::Apply(n) => (n, "applies a batch".to_owned()),
            Self::LeaseEnds(n, shard) => (n, format!("loses its lease of the {shard}")),
            Self::AppendSplit(n) => (n, "appends the split record (P3)".to_owned()),
            Self::Receive(n, shard) => (n, format!("follows its predecessor's log of the {shard}")),
            Self::Commit(n, shard) => (n, format!("commits a record of the {shard}")),
            Self::Cede(n) => (n, "cedes the upper half (P5)".to_owned()),
            Self::Transfer(n, shard) => (n, format!("receives the {shard}'s state")),
            Self::Resync(n, shard) => (n, format!("becomes synced in the {shard} (S1)")),
        };
        write!(f, "node {} {what}", node + 1)
    }
}
