//! The reasons for which an import stops.

use bytes::Bytes;

pub(super) type Result<T, E = ImportError> = std::result::Result<T, E>;

/// The reason why an import has stopped.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// No member of the source responds.
    #[error("cannot read from etcd: {0}")]
    SourceUnavailable(String),
    /// The source has refused the credentials, or they lack a right.
    #[error("etcd refuses the credentials or their rights: {0}")]
    SourceDenied(String),
    /// The source has refused a call for another reason, or has sent a response that is not valid.
    #[error("etcd has failed: {0}")]
    SourceFailed(String),
    /// The source has compacted a revision that was still needed.
    #[error("etcd has changed, and has compacted the revisions that show how")]
    Compacted,
    /// The source's endpoints belong to several clusters.
    #[error("the endpoints of etcd belong to different clusters")]
    MixedSources,
    /// A key of the source is too long.
    #[error("{0}")]
    TooLarge(String),
    /// A put of this key, of this size, exceeds the listeners' limit.
    #[error("a put of the key {0} has {1} bytes, and the nodes accept at most {2}")]
    PutTooLarge(String, usize, usize),
    /// The index would not fit into a listener.
    #[error(
        "the index of the keys would exceed {0} bytes, three quarters of a node's memory budget"
    )]
    IndexTooLarge(u64),
    /// The namespace has keys or leases.
    #[error("the namespace is not empty: it has keys or leases")]
    NotEmpty,
    /// The namespace has an import from this cluster of etcd, with this prefix.
    #[error("the namespace has an import from the etcd cluster {0:x}, of the prefix \"{prefix}\"", prefix = .1.escape_ascii())]
    OtherImport(u64, Bytes),
    /// The source has the ID of the import's, but not its writes.
    #[error("this etcd has the cluster ID of the one that was copied, but lacks its last writes")]
    OtherHistory,
    /// No import runs in the namespace.
    #[error("no import is running in the namespace: none has begun, or it has ended")]
    NotImporting,
    /// The import cannot be canceled any more.
    #[error("the import has finished, and the namespace serves clients")]
    Finished,
    /// The source has not stopped changing.
    #[error("etcd still has clients: {0}")]
    StillChanging(String),
    /// This run has lost the import's lock, or the rows are not as it has written them.
    #[error("another program has interfered with the copy, or this one was paused")]
    Disturbed,
    /// A request to the cluster has failed.
    #[error(transparent)]
    Cluster(#[from] catena_client::Error),
}
