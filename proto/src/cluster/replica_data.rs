//! The completeness of a replica's data, on which the masters base deletions and recoveries.

use crate::report::{RANGE_CEDED, STATE_INCOMPLETE};

/// The completeness of a replica's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaData {
    /// Log and state are a consistent copy, however old.
    #[default]
    Complete,
    /// A state transfer or a deletion is unfinished, so the log positions do not describe the rows.
    /// A recovery on this replica starts the shard empty (M3).
    Incomplete,
    /// The member gave up the keys of a split without forking them (P5). It stays unsynced until the
    /// masters remove it.
    Ceded,
}

impl ReplicaData {
    /// Returns the text that explains this state in a report, unless the data is complete.
    #[must_use]
    pub const fn why(self) -> Option<&'static str> {
        match self {
            Self::Complete => None,
            Self::Incomplete => Some(STATE_INCOMPLETE),
            Self::Ceded => Some(RANGE_CEDED),
        }
    }
}
