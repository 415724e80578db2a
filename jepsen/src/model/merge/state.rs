//! The states of the model of a merge.

use super::Bounds;

/// The two shards, and their keys, as indexes.
pub(super) const LEFT: usize = 0;
pub(super) const RIGHT: usize = 1;

/// The right chain's epoch in the plan.
pub(super) const PLAN_EPOCH: u8 = 7;
/// The epoch of the first merged config. A right chain in this or a later one makes the seal void.
pub(super) const MERGED_EPOCH: u8 = 15;
/// The first epoch above all merged configs.
pub(super) const EPOCH_AFTER: u8 = 23;

/// A chain's config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Config {
    pub(super) epoch: u8,
    /// One bit for each member. The lowest is the head.
    pub(super) members: u8,
    /// True for a config of the left chain that has both keys.
    pub(super) is_merged: bool,
}

impl Config {
    /// Returns the configs of both chains at the time of the plan.
    pub(super) fn planned(nodes: usize) -> [Self; 2] {
        [5, PLAN_EPOCH].map(|epoch| Self {
            epoch,
            members: (1 << nodes) - 1,
            is_merged: false,
        })
    }

    pub(super) const fn has(self, node: usize) -> bool {
        self.members & 1 << node != 0
    }

    pub(super) const fn head(self) -> usize {
        self.members.trailing_zeros() as usize
    }

    pub(super) fn nodes(self) -> impl Iterator<Item = usize> {
        (0..3).filter(move |node| self.has(*node))
    }
}

/// A write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Row {
    pub(super) key: usize,
    pub(super) request: u8,
    pub(super) version: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    Put(Row),
    /// A head logs at most one seal between two crashes, which `origin` counts.
    Seal {
        origin: u8,
    },
    /// A merge record, which names its seal and the position from which the left log continues.
    Merge {
        seal: u8,
        position: u8,
    },
}

/// Returns the writes among `records`.
pub(super) fn puts(records: &[Record]) -> impl Iterator<Item = Row> {
    records.iter().filter_map(|record| match record {
        Record::Put(row) => Some(*row),
        _ => None,
    })
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Replica {
    pub(super) config: Config,
    pub(super) log: Vec<Record>,
    /// The number of records that it knows to be committed.
    pub(super) commit: usize,
    /// True once it has got its predecessor's log, in this epoch and since its start (S2).
    pub(super) is_linked: bool,
}

impl Replica {
    /// Returns the index of its seal or merge record, and the origin of that seal.
    pub(super) fn end(&self) -> Option<(usize, u8)> {
        (self.log.iter().enumerate()).find_map(|(index, record)| match *record {
            Record::Put(_) => None,
            Record::Seal { origin: seal } | Record::Merge { seal, .. } => Some((index, seal)),
        })
    }

    pub(super) fn has_committed_end(&self) -> bool {
        self.end().is_some_and(|(index, _)| index < self.commit)
    }
}

/// The state that both replicas of a node share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Engine {
    /// The last write of the right log that it has applied.
    pub(super) row: Option<Row>,
    pub(super) has_merged: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) replicas: [Replica; 2],
    pub(super) engine: Engine,
    /// True once the left replica's metadata lists the merge.
    pub(super) owns_both: bool,
    /// True if the left replica has left its chain's history (J6).
    pub(super) has_diverged: bool,
    /// True from its report to restored masters until it has their config.
    pub(super) is_fenced: bool,
    /// The logs and the engine that survive a crash. Both are empty once no crash can follow.
    pub(super) synced: [Vec<Record>; 2],
    pub(super) flushed: Engine,
}

impl Node {
    pub(super) fn sync(&mut self) {
        self.synced = [LEFT, RIGHT].map(|shard| self.replicas[shard].log.clone());
    }

    /// Returns true if the replica of `shard` has stopped, because a merged config supersedes it.
    pub(super) fn is_orphan(&self, shard: usize) -> bool {
        let [left, right] = [LEFT, RIGHT].map(|shard| self.replicas[shard].config);
        let is_superseded = left.is_merged && left.epoch > right.epoch;
        shard == RIGHT && (is_superseded || (self.owns_both && right.epoch < MERGED_EPOCH))
    }

    /// Returns the last write before the seal.
    pub(super) fn sealed_row(&self) -> Option<Row> {
        let right = &self.replicas[RIGHT];
        puts(&right.log[..right.end()?.0]).last()
    }

    /// Returns the position of a log's end. The right log has had more writes.
    pub(super) fn position(&self, shard: usize) -> u8 {
        let advance = |at: u8, record: &Record| match record {
            Record::Merge { position, .. } => *position,
            _ => at + 1,
        };
        (self.replicas[shard].log.iter()).fold([0, 10][shard], advance)
    }
}

/// The masters' progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Planned,
    /// The right chain has been reissued, so that the plan can be canceled.
    Reissued,
    Canceled,
    Retired,
    Recovered,
    Frozen,
    Thawed,
}

/// One state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) nodes: Vec<Node>,
    /// The masters' configs.
    pub(super) configs: [Config; 2],
    pub(super) phase: Phase,
    /// One bit for each node whose report the masters have, for a cancellation or a thaw.
    pub(super) reports: u8,
    /// The newest epoch in which each chain has committed. Only its members have leases.
    pub(super) lease_epochs: [u8; 2],
    /// The numbers of events that may still happen.
    pub(super) writes: u8,
    pub(super) removals: u8,
    pub(super) crashes: u8,
    /// The committed writes in their order, each with its shard. Only the properties read it.
    pub(super) history: Vec<(usize, Row)>,
}

impl State {
    pub(super) fn initial(bounds: Bounds) -> Self {
        let configs = Config::planned(bounds.nodes);
        let node = Node {
            replicas: configs.map(|config| Replica {
                config,
                is_linked: true,
                ..Replica::default()
            }),
            ..Node::default()
        };
        Self {
            nodes: vec![node; bounds.nodes],
            configs,
            phase: Phase::Planned,
            reports: 0,
            lease_epochs: configs.map(|config| config.epoch),
            writes: bounds.writes,
            removals: bounds.removals,
            crashes: bounds.crashes,
            history: Vec::new(),
        }
    }

    pub(super) const fn is_pending(&self) -> bool {
        matches!(self.phase, Phase::Planned | Phase::Reissued)
    }

    pub(super) fn replica(&self, node: usize, shard: usize) -> &Replica {
        &self.nodes[node].replicas[shard]
    }

    /// Returns true for a member that is in sync in its own epoch.
    pub(super) fn is_in_sync(&self, node: usize, shard: usize) -> bool {
        let (held, replica) = (&self.nodes[node], self.replica(node, shard));
        replica.config.has(node)
            && (replica.is_linked || replica.config.head() == node)
            && !(held.is_orphan(shard) || (shard == LEFT && held.has_diverged))
    }

    pub(super) fn is_head(&self, node: usize, shard: usize) -> bool {
        self.replica(node, shard).config.head() == node && self.is_in_sync(node, shard)
    }

    /// Returns the committed writes of one shard.
    pub(super) fn committed(&self, shard: usize) -> impl Iterator<Item = Row> {
        (self.history.iter()).filter_map(move |(by, row)| (*by == shard).then_some(*row))
    }
}
