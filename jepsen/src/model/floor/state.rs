//! The state of the model of the floor.

use std::ops::Deref;

use super::{Bounds, Start};

/// The index of the only shard, the parent of a split or the left shard of a merge, and of its key.
pub(super) const LEFT: usize = 0;
/// The index of the child of a split or the right shard of a merge, and of its key.
pub(super) const RIGHT: usize = 1;
pub(super) const SHARDS: [usize; 2] = [LEFT, RIGHT];
pub(super) const NODES_MAX: usize = 4;
const WRITES_MAX: usize = 3;
/// The epoch in which the chains begin. A split publishes the next one.
pub(super) const FIRST_EPOCH: u8 = 1;
/// The distance from an epoch of the right chain to that of its merged config.
const RESERVED_EPOCHS: u8 = 8;
/// J7: the right chain's epoch after a cancellation, which is above those of all merged configs.
pub(super) const CANCELED_EPOCH: u8 = 3 * RESERVED_EPOCHS;

/// A set of keys or of writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Set(u8);

impl Set {
    pub(super) const EMPTY: Self = Self(0);
    pub(super) const BOTH_KEYS: Self = Self(0b11);

    pub(super) const fn of(item: usize) -> Self {
        Self(1 << item)
    }

    pub(super) const fn has(self, item: usize) -> bool {
        self.0 & (1 << item) != 0
    }

    pub(super) const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Record {
    /// The write with this index.
    Put(u8),
    #[default]
    Split,
    Seal,
    /// The merge record, with the writes in the right shard's log.
    Merge(Set),
}

/// A log. It is an array because the search copies it at every step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Log {
    records: [Record; WRITES_MAX + 1],
    len: u8,
}

impl Log {
    pub(super) fn of(records: &[Record]) -> Self {
        let mut log = Self::default();
        records.iter().for_each(|record| log.push(*record));
        log
    }

    pub(super) const fn push(&mut self, record: Record) {
        self.records[self.len as usize] = record;
        self.len += 1;
    }

    /// Returns the position of the last record. The first one is at 1.
    pub(super) const fn end(self) -> u8 {
        self.len
    }

    pub(super) fn up_to(&self, seq: u8) -> &[Record] {
        &self[..usize::from(seq.min(self.len))]
    }

    pub(super) fn after(&self, seq: u8) -> &[Record] {
        &self[usize::from(seq.min(self.len))..]
    }
}

impl Deref for Log {
    type Target = [Record];

    fn deref(&self) -> &[Record] {
        &self.records[..usize::from(self.len)]
    }
}

pub(super) fn writes_in(records: &[Record]) -> Set {
    records.iter().fold(Set::EMPTY, |all, record| match record {
        Record::Put(write) => all.union(Set::of(usize::from(*write))),
        Record::Merge(writes) => all.union(*writes),
        Record::Split | Record::Seal => all,
    })
}

pub(super) fn has_merge(records: &[Record]) -> bool {
    let is_merge = |record| matches!(record, &Record::Merge(_));
    records.iter().any(is_merge)
}

/// A chain's config. The default, in epoch 0, stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Config {
    pub(super) epoch: u8,
    /// The epoch in which each node has joined, or 0 if it is no member. That also gives the order.
    pub(super) joined: [u8; NODES_MAX],
    pub(super) keys: Set,
    /// The epoch of the last recovery.
    pub(super) recovered: u8,
}

impl Config {
    pub(super) const fn has(self, id: usize) -> bool {
        self.joined[id] > 0
    }

    pub(super) fn members(self) -> impl Iterator<Item = usize> {
        (0..NODES_MAX).filter(move |id| self.has(*id))
    }

    pub(super) fn len(self) -> u8 {
        self.members().count() as u8
    }

    const fn rank(self, id: usize) -> (u8, usize) {
        (self.joined[id], id)
    }

    pub(super) fn predecessor(self, id: usize) -> Option<usize> {
        let before = |other: &usize| self.rank(*other) < self.rank(id);
        let earlier = self.members().filter(before);
        earlier.max_by_key(|other| self.rank(*other))
    }

    pub(super) fn is_head(self, id: usize) -> bool {
        self.members().min_by_key(|other| self.rank(*other)) == Some(id)
    }

    pub(super) fn is_tail(self, id: usize) -> bool {
        self.members().max_by_key(|other| self.rank(*other)) == Some(id)
    }

    /// J3: returns the merged config that belongs to this config of the right chain.
    pub(super) const fn merged(self) -> Self {
        Self {
            epoch: self.epoch + RESERVED_EPOCHS,
            keys: Set::BOTH_KEYS,
            ..self
        }
    }

    pub(super) const fn is_merged(self) -> bool {
        self.epoch > RESERVED_EPOCHS && self.keys.has(LEFT) && self.keys.has(RIGHT)
    }
}

/// The floor of both shards. Only the masters spread it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Floor {
    /// 0 before the split or the plan. It rises with each change of `min_copies`.
    pub(super) version: u8,
    pub(super) min_copies: u8,
    /// F4.
    pub(super) is_in_short_split: bool,
}

impl Floor {
    pub(super) fn is_met_by(self, config: Config) -> bool {
        config.len() >= self.min_copies && !self.is_in_short_split
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Replica {
    pub(super) config: Config,
    pub(super) log: Log,
    /// The data range. A placeholder has none.
    pub(super) keys: Set,
    /// S1: the epoch that began the membership period for which the replica is synced.
    pub(super) synced_for: u8,
    /// The recovery from which the data comes.
    pub(super) descends: u8,
    /// F1: the position after which records are withheld.
    pub(super) mark: Option<u8>,

    // A crash loses the fields below.
    pub(super) commit: u8,
    pub(super) is_in_sync: bool,
    /// The predecessor or source, while there is a link from it.
    pub(super) upstream: Option<u8>,
    /// F3. It is false while there is no mark, because a later `Commit` can say the same.
    pub(super) has_successor_disclosed: bool,
}

impl Replica {
    pub(super) const fn exists(&self) -> bool {
        self.config.epoch > 0
    }

    pub(super) const fn is_synced_in(&self, config: Config, id: usize) -> bool {
        config.has(id) && self.synced_for == config.joined[id]
    }

    pub(super) fn disclosed(&self) -> u8 {
        self.mark.map_or(self.commit, |mark| mark.min(self.commit))
    }

    pub(super) fn committed(&self) -> &[Record] {
        self.log.up_to(self.commit)
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.log.last() == Some(&Record::Seal)
    }

    /// Returns true for a placeholder, and for a left replica before its take-over.
    pub(super) const fn lacks_keys(&self) -> bool {
        self.config.keys.has(RIGHT) && !self.keys.has(RIGHT)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) replicas: [Replica; 2],
    pub(super) floor: Floor,
    /// True from the loss of the disk until no chain lists it. The node then returns empty.
    pub(super) is_lost: bool,
}

/// The split or merge that the masters wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Pending {
    Nothing,
    Split,
    Merge,
}

/// The facts about a write that the properties need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Write {
    pub(super) key: u8,
    /// The epoch of the head that logged it.
    pub(super) origin: u8,
    /// From its commit on: the lowest floor that has been promised since.
    pub(super) copies_due: Option<u8>,
    /// The number of lost disks that had its row.
    pub(super) copies_lost: u8,
    pub(super) is_disclosed: bool,
}

/// A state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) nodes: [Node; NODES_MAX],

    /// The masters' configs, learners and floor.
    pub(super) configs: [Config; 2],
    pub(super) learners: [Option<u8>; 2],
    pub(super) floor: Floor,
    pub(super) pending: Pending,

    /// The floor on which an operator may rely: a raised one counts once the command has returned.
    pub(super) promised: u8,
    /// The newest epoch in which each key's chain has committed. No older one has a lease (R3).
    pub(super) lease_epochs: [u8; 2],
    pub(super) writes: [Write; WRITES_MAX],
    /// True if a head has accepted a write although its chain was below the promised floor.
    pub(super) has_short_write: bool,

    /// The parts of the bounds that have been used.
    pub(super) write_count: u8,
    pub(super) removals: u8,
    pub(super) crashes: u8,
    pub(super) lost_disks: u8,
    pub(super) floor_changes: u8,
}

impl State {
    /// Returns chains that are in sync, just after the masters have published any split or plan.
    pub(super) fn new(bounds: Bounds) -> Self {
        let chain = |epoch, keys| Config {
            epoch,
            joined: std::array::from_fn(|id| u8::from(id < usize::from(bounds.members))),
            keys,
            recovered: 0,
        };
        let whole = [chain(FIRST_EPOCH, Set::BOTH_KEYS), Config::default()];
        let halves = |epoch| SHARDS.map(|shard| chain(epoch, Set::of(shard)));
        let (held, configs, pending) = match bounds.start {
            Start::Chain => (whole, whole, Pending::Nothing),
            Start::Split => (whole, halves(FIRST_EPOCH + 1), Pending::Split),
            Start::Merge => (halves(FIRST_EPOCH), halves(FIRST_EPOCH), Pending::Merge),
        };
        let floor = Floor {
            version: 0,
            min_copies: bounds.floors[0],
            is_in_short_split: false,
        };
        let replica = |id, config: Config| Replica {
            config,
            keys: config.keys,
            synced_for: FIRST_EPOCH,
            is_in_sync: true,
            upstream: config.predecessor(id).map(|peer| peer as u8),
            ..Replica::default()
        };
        let node = |id| Node {
            replicas: held.map(|config| {
                let member = config.has(id).then(|| replica(id, config));
                member.unwrap_or_default()
            }),
            floor,
            is_lost: false,
        };
        let version = u8::from(pending != Pending::Nothing);
        Self {
            nodes: std::array::from_fn(node),
            configs,
            learners: [None; 2],
            floor: Floor { version, ..floor },
            pending,
            promised: floor.min_copies,
            lease_epochs: [FIRST_EPOCH; 2],
            writes: Default::default(),
            has_short_write: false,
            write_count: 0,
            removals: 0,
            crashes: 0,
            lost_disks: 0,
            floor_changes: 0,
        }
    }

    pub(super) const fn replica(&self, id: usize, shard: usize) -> &Replica {
        &self.nodes[id].replicas[shard]
    }

    pub(super) const fn replica_mut(&mut self, id: usize, shard: usize) -> &mut Replica {
        &mut self.nodes[id].replicas[shard]
    }

    pub(super) fn is_learner(&self, id: usize, shard: usize) -> bool {
        self.learners[shard] == Some(id as u8)
    }

    /// Returns true for a member or learner in the masters' config.
    pub(super) fn is_named(&self, id: usize, shard: usize) -> bool {
        self.configs[shard].has(id) || self.is_learner(id, shard)
    }

    /// Returns the members of the masters' config that they may have confirmed in sync.
    pub(super) fn synced(&self, shard: usize) -> impl Iterator<Item = usize> {
        let config = self.configs[shard];
        (0..NODES_MAX).filter(move |id| self.replica(*id, shard).is_synced_in(config, *id))
    }

    /// Returns the indexes of the writes so far, each with its key.
    pub(super) fn keyed_writes(&self) -> impl Iterator<Item = (usize, usize)> {
        let writes = self.writes[..usize::from(self.write_count)].iter();
        writes.map(|write| usize::from(write.key)).enumerate()
    }

    /// Returns true if a replica of the node has the write, and has its key in its data range.
    pub(super) fn has_row(&self, id: usize, write: usize) -> bool {
        let key = usize::from(self.writes[write].key);
        let has = |replica: &Replica| replica.keys.has(key) && writes_in(&replica.log).has(write);
        self.nodes[id].replicas.iter().any(has)
    }

    /// Ends the links on which the replica sends.
    pub(super) fn close_links_from(&mut self, id: usize, shard: usize) {
        for node in &mut self.nodes {
            let upstream = &mut node.replicas[shard].upstream;
            upstream.take_if(|peer| usize::from(*peer) == id);
        }
    }
}
