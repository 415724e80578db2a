//! Simulated watchers. Each one watches all keys of a shard at the node that the script selects,
//! and resumes from its position when it moves to another node. The changes that it receives are
//! checked against the committed records. At a split, a copy of it continues in the child, and at a
//! seal it moves to the left shard.

use std::collections::BTreeMap;

use catena_chainnode::replica::{Replica, Watch, WatchEnd};
use catena_chainnode::sim::World;
use catena_client::plan::Mutant;
use catena_client::plan::watch::Cursor;
use catena_proto::config::KeyRange;
use catena_proto::ids::{Incarnation, NodeId, Seq, ShardId};
use catena_proto::record::{NewValue, Record};
use catena_proto::watch::{KeyChange, WatchBatch, WatchChange, WatchFrom, WatchPosition};

use crate::check::watch;

/// The name of the rule that the watchers check.
const RULE: &str = "a watch delivers exactly the committed changes";

/// A watcher of one shard.
#[derive(Debug)]
struct Watcher {
    cursor: Cursor,
    /// The watched keys: those that the shard had at the position.
    range: KeyRange,
    /// The watcher's connection: the node, that node's incarnation, and the server side of the
    /// watch.
    at: Option<(u64, Incarnation, Watch)>,
    /// The highest position delivered, tracked independently of the cursor under test. `None`
    /// before the first batch.
    delivered: Option<Seq>,
    /// True if no node can resume from the watcher's position, so that the watcher must start over.
    must_restart: bool,
}

/// All watchers, by shard and number.
#[derive(Debug)]
pub(in crate::sim) struct Watchers {
    all: BTreeMap<(ShardId, u64), Watcher>,
    mutant: Option<Mutant>,
}

/// Returns the incarnation of node `n`, or `None` if the node is down.
fn incarnation(world: &World, n: u64) -> Option<Incarnation> {
    let replica = world.nodes.get(&n)?.replica.as_ref()?;
    Some(replica.read_view().incarnation)
}

impl Watchers {
    pub(super) const fn new(mutant: Option<Mutant>) -> Self {
        Self {
            all: BTreeMap::new(),
            mutant,
        }
    }

    /// Ends all watchers.
    pub(in crate::sim) fn clear(&mut self) {
        self.all.clear();
    }

    /// Connects a watcher of the current shard to node `n`, creating the watcher if necessary.
    pub(in crate::sim) fn connect(&mut self, world: &mut World, watcher: u64, n: u64) {
        let (shard, mutant) = (world.shard(), self.mutant);
        let is_live = |held: &Watcher| !held.must_restart;
        if world.is_retired(shard) && !self.all.get(&(shard, watcher)).is_some_and(is_live) {
            return;
        }
        let new = || Watcher::new(Cursor::with_mutant(shard, None, mutant), world.range());
        let held = self.all.entry((shard, watcher)).or_insert_with(new);
        if held.must_restart {
            *held = new();
        }
        held.connect(world, n);
        self.poll(world, (shard, watcher));
    }

    /// Delivers the available changes to a watcher, and follows any splits and merges among them.
    fn poll(&mut self, world: &mut World, (shard, no): (ShardId, u64)) {
        while let Some(watcher) = self.all.get_mut(&(shard, no))
            && let Some((n, next)) = world.within(shard, |world| watcher.poll(world, self.mutant))
        {
            world.within(shard, |world| watcher.connect(world, n));
            let (id, has_ended) = ((next.cursor.shard(), no), watcher.range.is_empty());
            if has_ended {
                self.all.remove(&(shard, no));
            }
            // Of the watchers that meet in a merged shard, each side keeps every other one.
            if has_ended && no % 2 == 0 && self.all.contains_key(&id) {
                return;
            }
            let next = self.all.entry(id).insert_entry(next).into_mut();
            world.within(id.0, |world| next.connect(world, n));
            self.poll(world, id);
        }
    }

    /// Breaks all watch connections to node `n`.
    pub(super) fn disconnect(&mut self, n: u64) {
        for watcher in self.all.values_mut() {
            watcher.at = watcher.at.take().filter(|(at, ..)| *at != n);
        }
    }

    /// Delivers all available changes to all watchers.
    pub(super) fn settle(&mut self, world: &mut World) {
        for id in self.all.keys().copied().collect::<Vec<_>>() {
            self.poll(world, id);
        }
    }

    /// Returns the numbers of a shard's watchers.
    pub(in crate::sim) fn of(&self, shard: ShardId) -> Vec<u64> {
        let all = self.all.keys().filter(|(of, _)| *of == shard);
        all.map(|(_, number)| *number).collect()
    }

    /// Returns true if a watcher of the current shard has got all committed changes of its keys.
    pub(in crate::sim) fn is_at_end(&self, world: &World, watcher: u64) -> bool {
        let Some(Watcher {
            range, delivered, ..
        }) = self.all.get(&(world.shard(), watcher))
        else {
            return true;
        };
        let mut rest = world.oracle.committed_after(delivered.unwrap_or_default());
        rest.all(|(_, record)| {
            !record
                .effects
                .iter()
                .any(|effect| range.contains(&effect.key))
        })
    }

    /// Returns a watcher's position, or `None` before its first batch.
    pub(in crate::sim) fn position(&self, shard: ShardId, watcher: u64) -> Option<Seq> {
        self.all.get(&(shard, watcher))?.delivered
    }
}

impl Watcher {
    fn new(cursor: Cursor, range: KeyRange) -> Self {
        Self {
            delivered: cursor.position().map(|position| position.seq),
            cursor,
            range,
            at: None,
            must_restart: false,
        }
    }

    fn connect(&mut self, world: &World, n: u64) {
        if let WatchFrom::Positions(from) = self.cursor.begin() {
            let watch = Watch::new(world.shard(), self.range.clone(), from.first().copied());
            self.at = incarnation(world, n).map(|start| (n, start, watch));
        }
    }

    /// Takes the available changes. At a split or a seal, returns the node and the watcher of the
    /// keys that have left the shard.
    fn poll(&mut self, world: &mut World, mutant: Option<Mutant>) -> Option<(u64, Self)> {
        let (n, start, mut watch) = self.at.take()?;
        if incarnation(world, n) != Some(start) {
            return None;
        }
        if !world.is_running(n) {
            // A paused process sends nothing, but the connection stays open.
            self.at = Some((n, start, watch));
            return None;
        }
        let last = world.nodes[&n].replica.as_ref().map(Replica::last);
        match world.poll_watch(n, &mut watch) {
            Ok(batches) => {
                for batch in batches {
                    self.take(world, n, batch);
                }
                self.at = Some((n, start, watch));
            }
            Err(WatchEnd::Compacted { oldest }) => {
                let chain = world.chain();
                let members: Vec<_> = chain.iter().flat_map(|c| &c.members).collect();
                let members = members.into_iter().map(|member| member.node);
                let gone = self.cursor.mark_compacted(NodeId::new(n), oldest, members);
                self.must_restart = gone.is_some();
            }
            // A split has brought the shard back, and this node has yet to learn of it.
            Err(WatchEnd::Sealed { .. })
                if self.cursor.position().map(|at| at.seq) > last
                    && !world.is_retired(world.shard()) => {}
            Err(WatchEnd::Sealed { left: Some(shard) })
                if let Some(at) = self.cursor.position() =>
            {
                // This checks that no change before the seal is missing.
                let committed = world.oracle.committed_after(at.seq).map(|(seq, _)| *seq);
                // The oracle has later records if a split has brought the shard back.
                let seq = committed
                    .take_while(|seq| Some(*seq) <= last)
                    .last()
                    .unwrap_or(at.seq);
                let (position, changes) = (WatchPosition { seq, ..at }, Vec::new());
                self.take(world, n, WatchBatch { position, changes });
                let cursor =
                    Cursor::with_mutant(shard, Some(WatchPosition { shard, ..position }), mutant);
                let next = Self::new(cursor, self.range.clone());
                self.range.end = Some(self.range.start.clone());
                return Some((n, next));
            }
            Err(
                WatchEnd::TakenBack { .. }
                | WatchEnd::Misrouted
                | WatchEnd::Sealed { .. }
                | WatchEnd::BeforeMerge { .. },
            ) => self.must_restart = true,
            Err(WatchEnd::Split { at, child }) => {
                let position = |shard| WatchPosition {
                    shard,
                    seq: at,
                    recovered: Some(child.recovered),
                };
                // This checks that no change before the split record is missing.
                let (position_here, changes) = (position(world.shard()), Vec::new());
                self.take(
                    world,
                    n,
                    WatchBatch {
                        position: position_here,
                        changes,
                    },
                );
                let start = child.range.start.clone().max(self.range.start.clone());
                let end = self.range.end.replace(start.clone());
                let cursor = Cursor::with_mutant(child.shard, Some(position(child.shard)), mutant);
                return Some((n, Self::new(cursor, KeyRange { start, end })));
            }
            Err(
                why @ (WatchEnd::Beyond { .. }
                | WatchEnd::Uncovered
                | WatchEnd::Unreadable(_)
                | WatchEnd::Damaged { .. }),
            ) => {
                let what =
                    format!("node {n} rejects a position that another member delivered: {why}");
                world.oracle.report_violation(RULE, what);
            }
            Err(WatchEnd::NotWhole | WatchEnd::Behind) => {}
        }
        None
    }

    fn take(&mut self, world: &mut World, n: u64, batch: WatchBatch) {
        let to = batch.position.seq;
        let delivered = match self.cursor.take(batch) {
            Ok(delivered) => delivered,
            Err(why) => {
                return world
                    .oracle
                    .report_violation(RULE, format!("node {n}: {why}"));
            }
        };
        let newest = world.oracle.committed_after(Seq::ZERO).next_back();
        if newest.map_or(Seq::ZERO, |(seq, _)| *seq) < to {
            let what = format!("node {n} delivered changes up to seq {to}, which is not committed");
            return world.oracle.report_violation(RULE, what);
        }
        let Some(before) = self
            .delivered
            .replace(self.delivered.map_or(to, |delivered| delivered.max(to)))
        else {
            return;
        };
        let committed = world.oracle.committed_after(before);
        let committed = committed.take_while(|(seq, _)| **seq <= to);
        let committed: Vec<WatchChange> = committed
            .flat_map(|(seq, record)| changes(*seq, record))
            .filter(|change| self.range.contains(&change.key))
            .collect();
        if let Err(violation) = watch::check(before, &delivered, &committed, |_| false) {
            world
                .oracle
                .report_violation(RULE, format!("node {n}: {violation}"));
        }
    }
}

/// Returns the changes that a watch must deliver for a record.
fn changes(seq: Seq, record: &Record) -> impl Iterator<Item = WatchChange> {
    record.effects.iter().map(move |effect| WatchChange {
        seq,
        key: effect.key.clone(),
        previous: None,
        now: match &effect.value {
            NewValue::Whole(value) | NewValue::Restored { value, .. } => {
                KeyChange::Put(value.clone())
            }
            NewValue::Longer(end) => KeyChange::Longer {
                base: end.base,
                suffix: end.suffix.clone(),
            },
            NewValue::Gone if effect.expires.is_some() => KeyChange::Expired,
            NewValue::Gone => KeyChange::Deleted,
        },
    })
}
