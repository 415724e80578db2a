//! The state of the model. All fields are small integers, so that millions of states fit in memory.

use super::bounds::Bounds;

/// The maximum number of nodes.
pub(super) const NODES: usize = 3;
/// The maximum number of epochs.
pub(super) const EPOCHS: usize = 4;
/// The maximum number of writes.
pub(super) const WRITES: usize = 3;
/// The maximum number of lease rounds.
pub(super) const ROUNDS: usize = 2;
/// The value of a barrier that the node has not yet learned from its predecessor (S2).
pub(super) const UNKNOWN: u8 = u8::MAX;

/// A bit set of nodes.
pub(super) type Nodes = u8;
/// A bit set of lease windows; see [`window`].
pub(super) type Windows = u8;

/// Returns the bit that stands for the lease window of `node` for `round`.
pub(super) fn window(node: u8, round: u8) -> Windows {
    1 << (usize::from(node) * ROUNDS + usize::from(round) - 1)
}

/// Returns the bits of all lease windows of a node.
pub(super) fn windows_of(node: u8) -> Windows {
    ((1 << ROUNDS) - 1) << (usize::from(node) * ROUNDS)
}

/// A log: the number of the write at each position, and 0 after the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Log([u8; WRITES]);

impl Log {
    pub(super) fn last(&self) -> u8 {
        self.0.iter().take_while(|write| **write != 0).count() as u8
    }

    /// Returns the write at `position`, counted from 0, or 0 if there is none.
    pub(super) fn at(&self, position: u8) -> u8 {
        self.0.get(usize::from(position)).copied().unwrap_or(0)
    }

    pub(super) fn set(&mut self, position: u8, write: u8) {
        if let Some(slot) = self.0.get_mut(usize::from(position)) {
            *slot = write;
        }
    }

    pub(super) fn push(&mut self, write: u8) {
        self.set(self.last(), write);
    }

    pub(super) fn truncate(&mut self, last: u8) {
        self.0
            .iter_mut()
            .skip(usize::from(last))
            .for_each(|write| *write = 0);
    }

    /// Returns true if the first `last` records of this log contain all of `other`.
    pub(super) fn holds(&self, other: &Self, last: u8) -> bool {
        other.last() <= last && (0..other.last()).all(|at| self.at(at) == other.at(at))
    }

    pub(super) fn has(&self, write: u8) -> bool {
        self.0.contains(&write)
    }
}

/// The state of one node, including its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) up: bool,
    /// True if the node has stopped because its log diverged (L2).
    pub(super) fenced: bool,
    pub(super) incarnation: u8,
    pub(super) disk: u8,
    /// The newest accepted epoch, persisted (C1).
    pub(super) epoch: u8,
    /// The newest epoch whose lease wait is over, persisted (R3).
    pub(super) wait_cleared: u8,
    /// The `joined` epoch of the membership period for which this disk is synced, or 0 for none.
    /// Persisted (S1).
    pub(super) synced: u8,
    pub(super) log: Log,
    /// The length of the log that survives a crash.
    pub(super) on_disk: u8,
    /// The length that the node believes to be durable; equal to `on_disk` except in a mutation.
    pub(super) durable: u8,
    pub(super) commit: u8,
    pub(super) in_sync: bool,
    /// True if the link to the predecessor is established (L2).
    pub(super) linked: bool,
    /// True from a restart until no later member can have a longer log (L6).
    pub(super) may_lack_suffix: bool,
    pub(super) barrier: u8,
    pub(super) watermark: u8,
    /// The newest lease round received from upstream.
    pub(super) seen: u8,
    /// The newest lease round that the node knows to be complete.
    pub(super) complete: u8,
    /// The lease round in flight from the predecessor; 0 for none.
    pub(super) round_in: u8,
    /// The lease round in flight to the predecessor; 0 for none.
    pub(super) round_out: u8,
    /// For each epoch, the lease windows that the node has promised to respect. Empty once the
    /// promise has expired.
    pub(super) promises: [Windows; EPOCHS + 1],
    /// For each epoch, the peers whose leases from that epoch the node waits for (R3).
    pub(super) waiting_for: [Nodes; EPOCHS + 1],
    /// The lease windows that the node had promised to respect before its last restart (R4).
    pub(super) forgotten_promises: Windows,
    /// True if the node is in a lease wait until `forgotten_promises` is empty (R4).
    pub(super) restart_wait: bool,
    /// The log length in a pending fsync completion of an older generation (mutation of L3).
    pub(super) stale_sync: u8,
    /// The epoch for which the master has allowed the node to delete its data (M5); 0 for none.
    pub(super) may_delete: u8,
}

/// A member's entry in a config (C4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Member {
    pub(super) node: u8,
    pub(super) joined: u8,
    pub(super) disk: u8,
}

/// A chain's config: members in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Config {
    entries: [Member; NODES],
    count: u8,
}

impl Config {
    pub(super) fn members(&self) -> &[Member] {
        &self.entries[..usize::from(self.count)]
    }

    pub(super) fn position(&self, node: u8) -> Option<usize> {
        self.members().iter().position(|member| member.node == node)
    }

    pub(super) fn mask(&self) -> Nodes {
        self.members()
            .iter()
            .fold(0, |mask, member| mask | 1 << member.node)
    }

    pub(super) fn append(&self, member: Member) -> Self {
        let mut config = *self;
        config.entries[usize::from(config.count)] = member;
        config.count += 1;
        config
    }

    pub(super) fn keep(&self, kept: Nodes) -> Self {
        let stay = self
            .members()
            .iter()
            .filter(|member| kept & (1 << member.node) != 0);
        stay.fold(Self::default(), |config, member| config.append(*member))
    }
}

/// The epoch and incarnation of the head that created a record (L1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Origin {
    pub(super) epoch: u8,
    pub(super) incarnation: u8,
}

/// The phase of a multi-step read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Read {
    /// No read is in progress.
    #[default]
    None,
    /// The node has admitted the read: it has taken a view and read its clock.
    Admitted(u8),
    /// The node has read a state that lacks an acknowledged write.
    LookedStale(u8),
}

/// A frame that was in flight when its link broke (mutation of L3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Late {
    pub(super) to: u8,
    pub(super) position: u8,
    /// The write in the frame; 0 if there is no such frame.
    pub(super) write: u8,
}

/// The violated property, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Violation {
    /// All properties hold.
    #[default]
    Nothing,
    EpochWentBack,
    TwoRecords,
    FalseAlarm,
    AcknowledgedLost,
    AcknowledgedNotDurable,
    StaleRead,
    LastInSyncRemoved,
    NeededCopyDeleted,
}

/// The global state of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) nodes: [Node; NODES],
    /// The config of each epoch; index 0 is epoch 1.
    pub(super) configs: [Config; EPOCHS],
    pub(super) newest: u8,
    /// The lease windows that are open, over all nodes and rounds.
    pub(super) windows: Windows,
    /// The epoch of each lease round, or 0 if the round has not started; index 0 is round 1.
    pub(super) rounds: [u8; ROUNDS],
    /// The origin of each write; index 0 is write 1.
    pub(super) origins: [Origin; WRITES],
    /// The records that any node has committed.
    pub(super) committed: Log,
    /// The records that were acknowledged to clients.
    pub(super) acknowledged: Log,
    pub(super) read: Read,
    pub(super) late: Late,
    /// The members of the newest config that the master believes to be in sync (mutation of C4).
    pub(super) confirmed: Nodes,
    pub(super) writes: u8,
    pub(super) crashes: u8,
    pub(super) breaks: u8,
    pub(super) reads: u8,
    pub(super) swaps: u8,
    pub(super) damages: u8,
    pub(super) rollbacks: u8,
    pub(super) violation: Violation,
}

impl State {
    /// Returns the initial state: a linked, in-sync chain in epoch 1, with empty logs.
    pub(super) fn first(bounds: Bounds) -> Self {
        let mut config = Config::default();
        let mut nodes = [Node::default(); NODES];
        for id in 0..bounds.nodes {
            let member = id < bounds.members;
            if member {
                config = config.append(Member {
                    node: id,
                    joined: 1,
                    disk: 1,
                });
            }
            nodes[usize::from(id)] = Node {
                up: true,
                incarnation: 1,
                disk: 1,
                epoch: 1,
                wait_cleared: 1,
                synced: u8::from(member),
                in_sync: member,
                linked: member && id > 0,
                barrier: if member { 0 } else { UNKNOWN },
                ..Node::default()
            };
        }
        let mut configs = [Config::default(); EPOCHS];
        configs[0] = config;
        Self {
            nodes,
            configs,
            newest: 1,
            windows: 0,
            rounds: [0; ROUNDS],
            origins: [Origin::default(); WRITES],
            committed: Log::default(),
            acknowledged: Log::default(),
            read: Read::None,
            late: Late::default(),
            confirmed: config.mask(),
            writes: 0,
            crashes: 0,
            breaks: 0,
            reads: 0,
            swaps: 0,
            damages: 0,
            rollbacks: 0,
            violation: Violation::Nothing,
        }
    }

    pub(super) fn node(&self, id: u8) -> &Node {
        &self.nodes[usize::from(id)]
    }

    pub(super) fn node_mut(&mut self, id: u8) -> &mut Node {
        &mut self.nodes[usize::from(id)]
    }

    /// Returns the config of an epoch.
    pub(super) fn config(&self, epoch: u8) -> &Config {
        &self.configs[usize::from(epoch.max(1)) - 1]
    }

    /// Returns the epoch in which a lease round started, or 0 if it has not started.
    pub(super) fn round_epoch(&self, round: u8) -> u8 {
        self.rounds[usize::from(round.max(1)) - 1]
    }

    /// Returns the number of lease rounds that have started.
    pub(super) fn rounds_started(&self) -> u8 {
        self.rounds.iter().filter(|epoch| **epoch != 0).count() as u8
    }

    /// Records a violation, unless there already is one.
    pub(super) fn record_violation(&mut self, violation: Violation) {
        if self.violation == Violation::Nothing {
            self.violation = violation;
        }
    }
}
