//! Simulated watchers. Each one watches all keys of a shard at the node that the script selects,
//! and resumes from its position when it moves to another node. The changes that it receives are
//! checked against the committed records.

use std::collections::BTreeMap;

use catena_chainnode::replica::{Watch, WatchEnd};
use catena_chainnode::sim::World;
use catena_client::plan::Mutant;
use catena_client::plan::watch::Cursor;
use catena_proto::ids::{Incarnation, NodeId, Seq, ShardId};
use catena_proto::record::{NewValue, Record};
use catena_proto::watch::{KeyChange, WatchBatch, WatchChange, WatchFrom};

use crate::check::watch;

/// The name of the rule that the watchers check.
const RULE: &str = "a watch delivers exactly the committed changes";

/// A watcher of one shard.
#[derive(Debug)]
struct Watcher {
    cursor: Cursor,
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

    /// Connects a watcher of the current shard to node `n`, creating the watcher if necessary.
    pub(in crate::sim) fn connect(&mut self, world: &mut World, watcher: u64, n: u64) {
        let (shard, mutant) = (world.shard(), self.mutant);
        let watcher = self.all.entry((shard, watcher)).or_insert_with(|| Watcher {
            cursor: Cursor::with_mutant(shard, None, mutant),
            at: None,
            delivered: None,
            must_restart: false,
        });
        if std::mem::take(&mut watcher.must_restart) {
            watcher.cursor = Cursor::with_mutant(shard, None, mutant);
            watcher.delivered = None;
        }
        let WatchFrom::Positions(from) = watcher.cursor.begin() else {
            return;
        };
        let from = from.first().copied();
        watcher.at =
            incarnation(world, n).map(|start| (n, start, Watch::new(shard, world.range(), from)));
        watcher.poll(world);
    }

    /// Breaks all watch connections to node `n`.
    pub(super) fn disconnect(&mut self, n: u64) {
        for watcher in self.all.values_mut() {
            watcher.at = watcher.at.take().filter(|(at, ..)| *at != n);
        }
    }

    /// Delivers all available changes to all watchers.
    pub(super) fn settle(&mut self, world: &mut World) {
        for ((shard, _), watcher) in &mut self.all {
            world.within(*shard, |world| watcher.poll(world));
        }
    }

    /// Returns the numbers of a shard's watchers.
    pub(in crate::sim) fn of(&self, shard: ShardId) -> Vec<u64> {
        let all = self.all.keys().filter(|(of, _)| *of == shard);
        all.map(|(_, number)| *number).collect()
    }

    /// Returns a watcher's position, or `None` before its first batch.
    pub(in crate::sim) fn position(&self, shard: ShardId, watcher: u64) -> Option<Seq> {
        self.all.get(&(shard, watcher))?.delivered
    }
}

impl Watcher {
    fn poll(&mut self, world: &mut World) {
        let Some((n, start, mut watch)) = self.at.take() else {
            return;
        };
        if incarnation(world, n) != Some(start) {
            return;
        }
        if !world.is_running(n) {
            // A paused process sends nothing, but the connection stays open.
            self.at = Some((n, start, watch));
            return;
        }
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
            Err(
                WatchEnd::TakenBack { .. }
                | WatchEnd::Split { .. }
                | WatchEnd::Uncovered
                | WatchEnd::Misrouted,
            ) => self.must_restart = true,
            Err(
                why
                @ (WatchEnd::Beyond { .. } | WatchEnd::Unreadable(_) | WatchEnd::Damaged { .. }),
            ) => {
                let what =
                    format!("node {n} rejects a position that another member delivered: {why}");
                world.oracle.report_violation(RULE, what);
            }
            Err(WatchEnd::NotWhole | WatchEnd::Behind) => {}
        }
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
