//! Watchers: each follows every key of a shard at whichever node a script says, and goes on elsewhere from where it
//! stands. What it is told is held to what was committed.

use std::collections::BTreeMap;

use catena_chainnode::replica::{Watch, WatchEnd};
use catena_chainnode::sim::World;
use catena_client::plan::Mutant;
use catena_client::plan::watch::Cursor;
use catena_proto::ids::{Incarnation, NodeId, Seq, ShardId};
use catena_proto::record::{NewValue, Record};
use catena_proto::watch::{KeyNow, WatchBatch, WatchChange, WatchFrom};

use crate::check::watch;

/// The rule that all of them watch over.
const TELLS: &str = "a watch tells what was committed (DESIGN §3.6)";

/// Follows one shard.
#[derive(Debug)]
struct Watcher {
    cursor: Cursor,
    /// The node that tells it something, that process's start, and the watch there.
    at: Option<(u64, Incarnation, Watch)>,
    /// What it was told, whatever its cursor makes of that; `None` if it has not begun.
    told: Option<Seq>,
    /// What it wants next is kept nowhere any more: it begins anew.
    forgotten: bool,
}

/// Every watcher, by its shard and number.
#[derive(Debug)]
pub(in crate::sim) struct Watchers {
    all: BTreeMap<(ShardId, u64), Watcher>,
    mutant: Option<Mutant>,
}

/// This start of a node's process.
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

    /// A watcher of the shard that the stage looks at turns to a node; a new one begins there.
    pub(in crate::sim) fn ask(&mut self, world: &mut World, watcher: u64, n: u64) {
        let (shard, mutant) = (world.shard(), self.mutant);
        let watcher = self.all.entry((shard, watcher)).or_insert_with(|| Watcher {
            cursor: Cursor::with_mutant(shard, None, mutant),
            at: None,
            told: None,
            forgotten: false,
        });
        if std::mem::take(&mut watcher.forgotten) {
            watcher.cursor = Cursor::with_mutant(shard, None, mutant);
            watcher.told = None;
        }
        let WatchFrom::Positions(from) = watcher.cursor.begin() else {
            return;
        };
        let from = from.first().copied();
        watcher.at =
            incarnation(world, n).map(|start| (n, start, Watch::new(shard, world.range(), from)));
        watcher.hear(world);
    }

    /// Connections to a node break.
    pub(super) fn lose(&mut self, n: u64) {
        for watcher in self.all.values_mut() {
            watcher.at = watcher.at.take().filter(|(at, ..)| *at != n);
        }
    }

    /// Everybody hears what there is to hear.
    pub(super) fn settle(&mut self, world: &mut World) {
        for ((shard, _), watcher) in &mut self.all {
            world.within(*shard, |world| watcher.hear(world));
        }
    }

    /// The watchers of a shard.
    pub(in crate::sim) fn of(&self, shard: ShardId) -> Vec<u64> {
        let all = self.all.keys().filter(|(of, _)| *of == shard);
        all.map(|(_, number)| *number).collect()
    }

    /// How far a watcher is; `None` if it has not begun.
    pub(in crate::sim) fn seen(&self, shard: ShardId, watcher: u64) -> Option<Seq> {
        self.all.get(&(shard, watcher))?.told
    }
}

impl Watcher {
    fn hear(&mut self, world: &mut World) {
        let Some((n, start, mut watch)) = self.at.take() else {
            return;
        };
        if incarnation(world, n) != Some(start) {
            return;
        }
        if !world.is_running(n) {
            // A stopped process says nothing, and may go on.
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
                let gone = self.cursor.gone_at(NodeId::new(n), oldest, members);
                self.forgotten = gone.is_some();
            }
            Err(WatchEnd::TakenBack { .. }) => self.forgotten = true,
            Err(
                why
                @ (WatchEnd::Beyond { .. } | WatchEnd::Unreadable(_) | WatchEnd::Damaged { .. }),
            ) => {
                let what = format!("node {n} refuses what another member gave out: {why}");
                world.oracle.report_violation(TELLS, what);
            }
            Err(WatchEnd::NotWhole | WatchEnd::Behind) => {}
        }
    }

    fn take(&mut self, world: &mut World, n: u64, batch: WatchBatch) {
        let to = batch.position.seq;
        let told = match self.cursor.take(batch) {
            Ok(told) => told,
            Err(why) => {
                return world
                    .oracle
                    .report_violation(TELLS, format!("node {n}: {why}"));
            }
        };
        let newest = world.oracle.committed_after(Seq::ZERO).next_back();
        if newest.map_or(Seq::ZERO, |(seq, _)| *seq) < to {
            let what = format!("node {n} told everything up to seq {to}, which is not committed");
            return world.oracle.report_violation(TELLS, what);
        }
        let Some(before) = self.told.replace(self.told.map_or(to, |told| told.max(to))) else {
            return;
        };
        let committed = world.oracle.committed_after(before);
        let committed = committed.take_while(|(seq, _)| **seq <= to);
        let committed: Vec<WatchChange> = committed
            .flat_map(|(seq, record)| changes(*seq, record))
            .collect();
        if let Err(flaw) = watch::check(before, &told, &committed, |_| false) {
            world
                .oracle
                .report_violation(TELLS, format!("node {n}: {flaw}"));
        }
    }
}

/// What a record did, as a watch is to tell it.
fn changes(seq: Seq, record: &Record) -> impl Iterator<Item = WatchChange> {
    record.effects.iter().map(move |effect| WatchChange {
        seq,
        key: effect.key.clone(),
        previous: None,
        now: match &effect.value {
            NewValue::Whole(value) => KeyNow::Put(value.clone()),
            NewValue::Longer(end) => KeyNow::Longer {
                base: end.base,
                suffix: end.suffix.clone(),
            },
            NewValue::Gone if effect.expires.is_some() => KeyNow::Expired,
            NewValue::Gone => KeyNow::Deleted,
        },
    })
}
