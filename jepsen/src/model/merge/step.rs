//! The steps of the model of a merge.

use std::fmt;

/// One step of the model. Shard 0 and key 0 are the left ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "`Display` describes each step")]
pub enum Step {
    Write {
        node: usize,
        shard: usize,
        key: usize,
    },
    Retry {
        node: usize,
    },
    Push {
        node: usize,
    },
    Announce {
        node: usize,
        shard: usize,
        from: usize,
    },
    Replicate {
        node: usize,
        shard: usize,
    },
    Commit {
        node: usize,
        shard: usize,
    },
    Seal {
        node: usize,
    },
    Derive {
        node: usize,
    },
    Merge {
        node: usize,
    },
    Apply {
        node: usize,
    },
    TakeOver {
        node: usize,
    },
    Flush {
        node: usize,
    },
    DropRightLog {
        node: usize,
    },
    Crash {
        node: usize,
    },
    Remove {
        node: usize,
        shard: usize,
    },
    Reissue,
    Report {
        node: usize,
    },
    Cancel,
    Retire {
        node: usize,
    },
    Recover {
        node: usize,
    },
    Restore,
    Thaw,
}

impl Step {
    /// Returns true if the nodes take this step by themselves, with every master dead.
    pub(super) const fn is_fair(self) -> bool {
        matches!(
            self,
            Self::Announce { .. }
                | Self::Replicate { .. }
                | Self::Commit { .. }
                | Self::Derive { .. }
                | Self::Merge { .. }
                | Self::Apply { .. }
                | Self::TakeOver { .. }
                | Self::Flush { .. }
        )
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = |shard: usize| ["left", "right"][shard];
        match *self {
            Self::Write { node, shard, key } => {
                let (shard, key) = (side(shard), side(key));
                write!(f, "{shard} head {node} logs a write of the {key} key")
            }
            Self::Retry { node } => write!(f, "left head {node} executes a retry"),
            Self::Push { node } => write!(f, "node {node} gets the masters' configs"),
            Self::Announce { node, shard, from } => {
                write!(f, "node {node} gets node {from}'s {} config", side(shard))
            }
            Self::Replicate { node, shard } => {
                write!(f, "node {node} catches up in the {} chain", side(shard))
            }
            Self::Commit { node, shard } => write!(f, "{} head {node} commits", side(shard)),
            Self::Seal { node } => write!(f, "right head {node} logs the seal"),
            Self::Derive { node } => write!(f, "node {node} derives the merged config"),
            Self::Merge { node } => write!(f, "left head {node} logs the merge record"),
            Self::Apply { node } => write!(f, "node {node} applies the right log"),
            Self::TakeOver { node } => write!(f, "node {node} applies the merge record"),
            Self::Flush { node } => write!(f, "node {node} flushes its logs and its engine"),
            Self::DropRightLog { node } => write!(f, "node {node} drops its right log"),
            Self::Crash { node } => write!(f, "node {node} restarts"),
            Self::Remove { node, shard } => {
                let shard = side(shard);
                write!(f, "the masters remove node {node} from the {shard} chain")
            }
            Self::Reissue => write!(f, "the masters reissue the right chain"),
            Self::Report { node } => write!(f, "node {node} reports to the masters"),
            Self::Cancel => write!(f, "the masters cancel the plan"),
            Self::Retire { node } => {
                write!(
                    f,
                    "the masters retire the right shard on node {node}'s report"
                )
            }
            Self::Recover { node } => {
                write!(f, "an operator recovers the right shard on node {node}")
            }
            Self::Restore => write!(f, "the masters are restored"),
            Self::Thaw => write!(f, "the masters thaw"),
        }
    }
}
