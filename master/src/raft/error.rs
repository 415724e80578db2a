//! The errors of starting Raft and of proposing a command.

use std::path::{Path, PathBuf};

use catena_proto::ids::{ClusterId, MasterId};

use super::types::COMMAND_BYTES_MAX;

/// The reason why a master's Raft cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory is empty, and no `InitMode` was given.
    #[error(
        "data directory {dir} is empty: use --bootstrap to create a cluster, --join to add \
         this master to one, or --dir to select its existing directory"
    )]
    EmptyFolder {
        /// The data directory.
        dir: PathBuf,
    },
    /// The data directory belongs to another master or cluster.
    #[error(
        "data directory {dir} belongs to master {master} of cluster {cluster}: start this \
         master with its own directory"
    )]
    NotOurs {
        /// The data directory.
        dir: PathBuf,
        /// The master that owns the directory.
        master: MasterId,
        /// The cluster of that master.
        cluster: ClusterId,
    },
    /// Another process uses the data directory, or a copy of it.
    #[error(
        "data directory {dir}, or a copy of it, is in use by another process: a copy of this \
         master is running"
    )]
    InUse {
        /// The data directory.
        dir: PathBuf,
    },
    /// Durable Raft state is corrupt or missing. Such a directory is never treated as empty.
    #[error(
        "{what} is corrupt: {why}; replace this master: `catena master remove ID`, empty its \
         directory, start it with --join, then `catena master add ID HOST:PORT`; if no \
         majority of the masters is left, start them from a backup with --restore"
    )]
    Damaged {
        /// The path of the affected file or directory.
        what: PathBuf,
        /// A description of the corruption.
        why: String,
    },
    /// An I/O operation failed.
    #[error("cannot use {what}: {why}; free space on the disk or replace it")]
    Disk {
        /// The path of the affected file or directory.
        what: PathBuf,
        /// The error from the operating system.
        why: String,
    },
    /// A new cluster's list of masters does not include this master.
    #[error(
        "master {me} is not in the list of masters: a new cluster must list all of them, \
         including this one; to join an existing cluster, use --join"
    )]
    NotListed {
        /// This master's ID.
        me: MasterId,
    },
    /// openraft failed to start, which is a bug.
    #[error("cannot start Raft: {0}; please report this bug")]
    Raft(String),
}

impl StartError {
    /// Returns the exit status of the process for this error.
    #[must_use]
    pub const fn exit_status(&self) -> u8 {
        match self {
            Self::Raft(_) => 1,
            Self::EmptyFolder { .. } | Self::NotListed { .. } => 2,
            Self::NotOurs { .. } => 3,
            Self::Damaged { .. } | Self::Disk { .. } => 4,
            Self::InUse { .. } => 5,
        }
    }

    pub(super) fn corrupt(what: &Path, why: &dyn ToString) -> Self {
        Self::Damaged {
            what: what.to_owned(),
            why: why.to_string(),
        }
    }

    pub(super) fn disk(what: &Path, why: &dyn ToString) -> Self {
        Self::Disk {
            what: what.to_owned(),
            why: why.to_string(),
        }
    }
}

/// The reason why a proposal failed, or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This master is not the leader. The command was not applied; send it to the leader.
    #[error("this master is not the leader{}", at(leader.as_ref()))]
    NotLeader {
        /// The leader and its gRPC address, if known.
        leader: Option<(MasterId, String)>,
    },
    /// Too many proposals are in flight. The command was not applied; retry it.
    #[error("too many commands are queued on the master: try again")]
    Busy,
    /// The command exceeds [`COMMAND_BYTES_MAX`]. It was not applied, and a retry will fail too.
    #[error("the command has {bytes} bytes, at most {COMMAND_BYTES_MAX} are allowed: split it")]
    TooLarge {
        /// The size of the command as JSON.
        bytes: usize,
    },
    /// No majority responded in time, or this master is shutting down. The command may have been
    /// applied, or may be applied later: check the state before retrying.
    #[error("no majority of the masters responded, so the change may or may not be applied: {why}")]
    Unavailable {
        /// The underlying failure.
        why: String,
    },
}

fn at(leader: Option<&(MasterId, String)>) -> String {
    leader.map_or_else(
        || ", and no leader is known: try again".to_owned(),
        |(id, addr)| format!(": the leader is master {id} at {addr}"),
    )
}
