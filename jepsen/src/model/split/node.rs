//! One node of the split model: two replicas on one log and one engine.

use super::mutation::Mutation;
use super::rules::Rules;
use super::state::Shard::{self, Child, Parent};
use super::state::{Key, SHARDS, SPLIT_EPOCH};

/// The value of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Row {
    /// The set of clients whose writes the value includes. A write adds its client, like an append.
    pub(super) clients: u8,
    pub(super) version: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Record {
    Open {
        client: u8,
        session: u8,
    },
    Write {
        client: u8,
        session: u8,
        key: Key,
        row: Row,
    },
    Split,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Session {
    pub(super) id: u8,
    /// True if the session's only request has been executed.
    pub(super) is_used: bool,
}

/// The metadata and the records of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Stored {
    /// The newest accepted epoch; 0 for a child that the node has not started.
    pub(super) epoch: u8,
    pub(super) is_synced: bool,
    /// True if the data range includes the upper half. A child without it is a placeholder.
    pub(super) has_upper: bool,
    /// True if the parent has committed the split record and forked.
    pub(super) has_forked: bool,
    /// True if the parent has ceded as a member, and so reports that it is not synced.
    pub(super) has_ceded: bool,
    /// The position after which the records can be read. Earlier ones only identify the history.
    pub(super) base: usize,
    pub(super) log: Vec<Record>,
}

/// The engine's state of one replica, apart from the rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Progress {
    pub(super) applied: Vec<Record>,
    pub(super) sessions: Vec<Session>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Engine {
    /// The node's one key space.
    pub(super) rows: [Row; 2],
    pub(super) progress: [Progress; 2],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Node {
    pub(super) memory: [Stored; 2],
    /// The log writes that are not durable yet, oldest first, each as the state after it.
    pub(super) unsynced: Vec<(Shard, Stored)>,
    pub(super) disk: [Stored; 2],
    pub(super) engine: Engine,
    /// The engine at its last flush.
    pub(super) flushed: Engine,
    pub(super) commit: [usize; 2],
    pub(super) has_lease: [bool; 2],
}

impl Node {
    pub(super) fn new(sessions: Vec<Session>) -> Self {
        let mut node = Self::default();
        node.memory[Parent].is_synced = true;
        node.memory[Parent].has_upper = true;
        node.disk = node.memory.clone();
        node.engine.progress[Parent].sessions = sessions;
        node.flushed = node.engine.clone();
        node
    }

    /// Changes a replica in memory, and queues the log write.
    pub(super) fn write(&mut self, shard: Shard, change: impl FnOnce(&mut Stored)) {
        change(&mut self.memory[shard]);
        self.unsynced.push((shard, self.memory[shard].clone()));
    }

    pub(super) fn sync_one(&mut self) {
        let (shard, stored) = self.unsynced.remove(0);
        self.disk[shard] = stored;
    }

    pub(super) fn sync_all(&mut self) {
        self.unsynced.clear();
        self.disk = self.memory.clone();
    }

    pub(super) fn is_synced(&self, shard: Shard) -> bool {
        self.memory[shard].is_synced && self.disk[shard].is_synced
    }

    /// Returns the seq of the split record in the parent's log.
    pub(super) fn split_seq(&self) -> Option<usize> {
        let log = &self.memory[Parent].log;
        log.iter().position(|r| *r == Record::Split).map(|i| i + 1)
    }

    /// Returns the seq of a fork that `engine` does not have yet.
    pub(super) fn fork_missing_in(&self, engine: &Engine) -> Option<usize> {
        let applied = engine.progress[Parent].applied.len();
        let seq = self.split_seq()?;
        (self.memory[Parent].has_forked && applied < seq).then_some(seq)
    }

    /// Gives up the upper half without a fork (P5).
    pub(super) fn cede(&mut self, is_member: bool) {
        self.write(Parent, |parent| {
            parent.has_upper = false;
            parent.has_forked = false;
            parent.has_ceded = is_member;
        });
    }
}

impl Rules {
    /// Starts the child from the parent (P4).
    pub(super) fn fork(node: &mut Node) {
        node.write(Parent, |parent| {
            parent.has_upper = false;
            parent.has_forked = true;
        });
        Self::start_child(node);
    }

    fn start_child(node: &mut Node) {
        let seq = node.split_seq().unwrap_or_default();
        let history = node.memory[Parent].log[..seq].to_vec();
        node.write(Child, |child| {
            child.epoch = child.epoch.max(SPLIT_EPOCH);
            child.has_upper = true;
            child.is_synced = true;
        });
        node.write(Child, |child| (child.base, child.log) = (seq, history));
        node.commit[Child] = seq;
    }

    /// Applies the next record of a replica's log to `engine`.
    fn apply_to(self, engine: &mut Engine, node: &Node, shard: Shard) {
        let stored = &node.memory[shard];
        let is_before_fork = shard == Parent && node.fork_missing_in(engine).is_some();
        let progress = &mut engine.progress[shard];
        let record = stored.log[progress.applied.len()];
        progress.applied.push(record);
        match record {
            Record::Open { session: id, .. } => {
                progress.sessions.push(Session { id, is_used: false });
            }
            Record::Write {
                session: id,
                key,
                row,
                ..
            } => {
                progress.sessions.retain(|session| session.id != id);
                progress.sessions.push(Session { id, is_used: true });
                progress.sessions.sort_by_key(|session| session.id);
                if key == Key::Lower || stored.has_upper || is_before_fork {
                    engine.rows[key as usize] = row;
                }
            }
            // One batch holds the parent's progress at the split record and the child's first.
            Record::Split if is_before_fork => {
                engine.progress[Child] = progress.clone();
                if self.is(Mutation::SessionLost) {
                    engine.progress[Child].sessions.clear();
                }
            }
            Record::Split => {}
        }
    }

    /// Returns the replica whose next committed record the engine may apply.
    pub(super) fn next_batch(self, node: &Node) -> Option<Shard> {
        let applied = |shard: Shard| node.engine.progress[shard].applied.len();
        let fork = node.fork_missing_in(&node.engine);
        let waits = fork == Some(applied(Parent) + 1)
            && node.disk[Child].log.is_empty()
            && !self.is(Mutation::BatchBeforeLog);
        if applied(Parent) < node.commit[Parent] && !waits {
            return Some(Parent);
        }
        (fork.is_none() && applied(Child) < node.commit[Child]).then_some(Child)
    }

    pub(super) fn apply_batch(self, node: &mut Node) {
        if let Some(shard) = self.next_batch(node) {
            let mut engine = node.engine.clone();
            self.apply_to(&mut engine, node, shard);
            node.engine = engine;
        }
    }

    /// Returns the engine as a replica sees it through its overlay, after the record at `seq`.
    pub(super) fn view(self, node: &Node, shard: Shard, seq: usize) -> Engine {
        let mut engine = node.engine.clone();
        while shard == Child && node.fork_missing_in(&engine).is_some() {
            self.apply_to(&mut engine, node, Parent);
        }
        while engine.progress[shard].applied.len() < seq {
            self.apply_to(&mut engine, node, shard);
        }
        engine
    }

    /// Restarts a node from its disk, on which the log of `corrupt` has lost its unflushed records.
    pub(super) fn restart(self, node: &mut Node, corrupt: Option<Shard>, is_member: bool) {
        node.unsynced.clear();
        node.memory = node.disk.clone();
        node.engine = node.flushed.clone();
        node.has_lease = [false; 2];
        node.commit = SHARDS.map(|shard| node.engine.progress[shard].applied.len());
        if let Some(shard) = corrupt {
            let is_wide = node.memory[Parent].has_upper && node.memory[Parent].epoch >= SPLIT_EPOCH;
            if shard == Parent && (is_wide || node.fork_missing_in(&node.engine).is_some()) {
                node.cede(is_member);
            }
            let stored = &mut node.memory[shard];
            stored.log.truncate(stored.base.max(node.commit[shard]));
            stored.is_synced = false;
        }
        let fork = node.fork_missing_in(&node.engine);
        let child = &node.memory[Child];
        let is_unfinished = corrupt != Some(Child) && !self.is(Mutation::ForkLeftUnfinished);
        let is_new = fork.is_some() && child.log.is_empty() && (!child.has_upper || is_unfinished);
        for shard in SHARDS.into_iter().filter(|s| *s == Parent || !is_new) {
            let applied = match fork {
                Some(seq) if shard == Child => node.memory[Parent].log[..seq].to_vec(),
                _ => node.engine.progress[shard].applied.clone(),
            };
            let stored = &mut node.memory[shard];
            let has_lost_fork = shard == Child && stored.has_upper && applied.is_empty();
            if has_lost_fork || stored.base > applied.len() || !stored.log.starts_with(&applied) {
                // L5: a log that does not match the state counts as corrupt.
                (stored.base, stored.log, stored.is_synced) = (applied.len(), applied, false);
            }
        }
        // The start has now recorded any corruption. A new fork may still be lost.
        node.sync_all();
        if let Some(seq) = fork {
            node.commit = [seq; 2];
            if is_new {
                Self::start_child(node);
            } else if self.is(Mutation::SyncedAfterLoss) {
                node.write(Child, |child| child.is_synced = true);
            }
        }
    }
}
