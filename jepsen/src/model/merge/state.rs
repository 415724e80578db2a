//! The states and steps of the model of a merge.

use std::fmt;

/// The two shards, as indexes.
pub(super) const LEFT: usize = 0;
pub(super) const RIGHT: usize = 1;
/// The node that is not a member at first.
pub(super) const LEARNER: usize = 2;

/// A write of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Row {
    pub(super) request: u8,
    pub(super) version: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    Put(Row),
    Seal,
    /// It has the position from which the left log continues, and the requests that the right shard's
    /// sessions have executed, as bits.
    Merge {
        position: u8,
        executed: u8,
    },
}

/// The state that both replicas of a node share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Engine {
    pub(super) row: Option<Row>,
    /// The number of applied records of each shard.
    pub(super) applied: [usize; 2],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) logs: [Vec<Record>; 2],
    pub(super) engine: Engine,
    /// The state that survives a crash. It stays empty in a search without one.
    pub(super) flushed: Engine,
    pub(super) has_deleted_right_log: bool,
}

/// The config that a chain acts on, and its commit point.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Chain {
    pub(super) members: Vec<usize>,
    /// True if the left config is wide, or the right one is marked.
    pub(super) is_merging: bool,
    pub(super) commit: usize,
}

/// The masters' progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Marked,
    Unmarked,
    Narrowed,
    Retired,
}

/// One state of the model. It begins when the masters have sent the delta of J1.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) nodes: [Node; 3],
    pub(super) chains: [Chain; 2],
    /// The members of both chains in the masters' config.
    pub(super) members: Vec<usize>,
    pub(super) phase: Phase,
    pub(super) has_removed: bool,
    pub(super) has_crashed: bool,
    pub(super) has_recovered: bool,
    /// The committed writes in their order. Only the properties read it.
    pub(super) history: Vec<Row>,
}

impl Node {
    /// Returns true if the first `count` records of a shard's log include its seal or merge record.
    pub(super) fn has_ended(&self, shard: usize, count: usize) -> bool {
        let mut records = self.logs[shard].iter().take(count);
        records.any(|record| !matches!(record, Record::Put(_)))
    }

    pub(super) fn has_logged_end(&self, shard: usize) -> bool {
        self.has_ended(shard, usize::MAX)
    }

    pub(super) fn has_applied_end(&self, shard: usize) -> bool {
        self.has_ended(shard, self.engine.applied[shard])
    }

    pub(super) fn puts(&self, shard: usize) -> impl Iterator<Item = Row> {
        self.logs[shard].iter().filter_map(|record| match record {
            Record::Put(row) => Some(*row),
            _ => None,
        })
    }

    /// Returns the position of a log's end. The right log has had more writes.
    pub(super) fn position(&self, shard: usize) -> u8 {
        let advance = |at: u8, record: &Record| match record {
            Record::Merge { position, .. } => *position,
            _ => at + 1,
        };
        self.logs[shard].iter().fold([0, 10][shard], advance)
    }

    /// Returns the requests that a shard's sessions have executed, as bits.
    pub(super) fn executed(&self, shard: usize) -> u8 {
        let requests = self.logs[shard].iter().map(|record| match record {
            Record::Put(row) => 1 << row.request,
            Record::Merge { executed, .. } => *executed,
            Record::Seal => 0,
        });
        requests.fold(0, |all, bits| all | bits)
    }
}

impl State {
    pub(super) fn initial() -> Self {
        let chain = Chain {
            members: vec![0, 1],
            is_merging: false,
            commit: 0,
        };
        Self {
            nodes: Default::default(),
            members: chain.members.clone(),
            chains: [chain.clone(), chain],
            phase: Phase::Marked,
            has_removed: false,
            has_crashed: false,
            has_recovered: false,
            history: Vec::new(),
        }
    }

    pub(super) fn head(&self, shard: usize) -> &Node {
        &self.nodes[self.chains[shard].members[0]]
    }

    pub(super) fn append(&mut self, shard: usize, record: Record) {
        self.nodes[self.chains[shard].members[0]].logs[shard].push(record);
    }

    /// Returns true if the head of `shard` accepts writes of the key.
    pub(super) fn accepts_writes(&self, shard: usize) -> bool {
        self.head(shard).has_logged_end(shard) == (shard == LEFT)
    }
}

/// One step of the model. Shard 0 is the left one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "`Display` describes each step")]
pub enum Step {
    Write { shard: usize, request: u8 },
    Adopt { shard: usize },
    Replicate { shard: usize, node: usize },
    Commit { shard: usize },
    Apply { shard: usize, node: usize },
    Seal,
    Merge,
    Flush { node: usize },
    DeleteRightLog { node: usize },
    Crash { node: usize },
    Transfer,
    Join,
    Remove { node: usize },
    Unmark,
    Narrow,
    Retire,
    Recover { node: usize },
}

impl Step {
    /// Returns true if the nodes take this step by themselves, with every master dead.
    pub(super) const fn is_fair(self) -> bool {
        matches!(
            self,
            Self::Adopt { .. }
                | Self::Replicate { .. }
                | Self::Commit { .. }
                | Self::Apply { .. }
                | Self::Seal
                | Self::Merge
        )
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side = |shard: usize| ["left", "right"][shard];
        match *self {
            Self::Write { shard, request } => {
                write!(f, "request {request} reaches the {} head", side(shard))
            }
            Self::Adopt { shard } => write!(f, "the {} chain adopts its config", side(shard)),
            Self::Replicate { shard, node } => {
                write!(f, "node {node} receives a {} record", side(shard))
            }
            Self::Commit { shard } => write!(f, "a {} record commits", side(shard)),
            Self::Apply { shard, node } => {
                write!(f, "node {node} applies a {} record", side(shard))
            }
            Self::Seal => write!(f, "the right head logs the seal"),
            Self::Merge => write!(f, "the left head logs the merge record"),
            Self::Flush { node } => write!(f, "node {node} flushes its engine"),
            Self::DeleteRightLog { node } => write!(f, "node {node} deletes its right log"),
            Self::Crash { node } => write!(f, "node {node} restarts"),
            Self::Transfer => write!(f, "the learner gets the left head's state"),
            Self::Join => write!(f, "the masters append the learner to the left chain"),
            Self::Remove { node } => write!(f, "the masters remove node {node}"),
            Self::Unmark => write!(f, "the masters unmark the right shard"),
            Self::Narrow => write!(f, "the masters narrow the left shard"),
            Self::Retire => write!(f, "the masters retire the right shard"),
            Self::Recover { node } => write!(f, "an operator recovers both shards on node {node}"),
        }
    }
}
