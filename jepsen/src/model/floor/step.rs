//! The steps of the model of the floor.

use std::fmt;

/// One step of the model. Shard 0 and key 0 are the left ones. Traces number both from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "`Display` describes each step")]
pub enum Step {
    Write {
        node: usize,
        shard: usize,
        key: usize,
    },
    Push {
        node: usize,
    },
    Announce {
        node: usize,
        shard: usize,
        from: usize,
    },
    Hello {
        node: usize,
        shard: usize,
        from: usize,
    },
    Forward {
        node: usize,
        shard: usize,
    },
    Commit {
        node: usize,
        shard: usize,
    },
    Crash {
        node: usize,
    },
    LoseDisk {
        node: usize,
    },
    Remove {
        node: usize,
        shard: usize,
    },
    AddLearner {
        node: usize,
        shard: usize,
    },
    Append {
        node: usize,
        shard: usize,
    },
    Recover {
        node: usize,
    },
    SetFloor {
        min_copies: u8,
    },
    EndSplit,
    EndShortSplit,
    EndMerge,
    Reissue,
    Cancel,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: usize| format!("node {}", node + 1);
        let of = |node: usize, shard: usize| format!("shard {}: {}", shard + 1, name(node));
        match *self {
            Self::Write { node, shard, key } => {
                write!(f, "{} logs a write of key {}", of(node, shard), key + 1)
            }
            Self::Push { node } => write!(f, "{} gets the masters' config", name(node)),
            Self::Announce { node, shard, from } => {
                write!(f, "{} gets the config of {}", of(node, shard), name(from))
            }
            Self::Hello { node, shard, from } => {
                write!(f, "{} gets a Hello from {}", of(node, shard), name(from))
            }
            Self::Forward { node, shard } => write!(f, "{} catches up", of(node, shard)),
            Self::Commit { node, shard } => write!(f, "{} sends a Commit", of(node, shard)),
            Self::Crash { node } => write!(f, "{} restarts", name(node)),
            Self::LoseDisk { node } => write!(f, "{} loses its disk", name(node)),
            Self::Remove { node, shard } => write!(f, "{} is removed", of(node, shard)),
            Self::AddLearner { node, shard } => write!(f, "{} becomes a learner", of(node, shard)),
            Self::Append { node, shard } => write!(f, "{} is appended", of(node, shard)),
            Self::Recover { node } => write!(f, "an operator recovers the chain on {}", name(node)),
            Self::SetFloor { min_copies } => {
                write!(f, "an operator sets the floor to {min_copies}")
            }
            Self::EndSplit => write!(f, "the masters end the split"),
            Self::EndShortSplit => write!(f, "the masters find that both halves have their copies"),
            Self::EndMerge => write!(f, "the masters retire shard 2"),
            Self::Reissue => write!(f, "the masters reissue the chain of shard 2"),
            Self::Cancel => write!(f, "the masters cancel the plan"),
        }
    }
}
