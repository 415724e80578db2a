//! Merges of the model's shards, and the events that undo them.

use catena_proto::ids::{ConfigVersion, Epoch, LogTime, Origin, Seq, ShardId};
use catena_proto::merge::{MergePlan, MergeRecord, RetiredShard, SealPosition};
use catena_proto::record::{Group, GroupBuilder, ORIGIN_NONE};
use catena_proto::shared_map::SharedMap;
use catena_proto::transaction::{Dependencies, TransactionRecord};

use super::{SHARD, Shard, State, World};

/// The retired shards that the config lists, besides the one with the highest ID.
const RETIRED_MAX: usize = 2;

/// The clock with which a merged shard continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Clock {
    Earlier,
    Left,
}

impl Shard {
    fn append(
        &mut self,
        ms: Option<u64>,
        state: State,
        build: impl Fn(&mut GroupBuilder) -> Group,
    ) {
        let mut builder = GroupBuilder::new(ORIGIN_NONE, Seq::new(self.states.len() as u64));
        builder.set_wall_ms(ms);
        self.log.push(build(&mut builder));
        self.states.push(state);
    }
}

impl World {
    /// Returns some shard that has a left neighbor.
    pub(crate) fn pick_right(&mut self) -> Option<ShardId> {
        let all = Vec::from_iter(self.live().map(|(id, _)| id).filter(|id| *id != SHARD));
        (!all.is_empty()).then(|| all[self.rng.index(all.len())])
    }

    /// Advances the log time of some shard by `ms`, with a write.
    pub(crate) fn drift(&mut self, id: ShardId, ms: u64) {
        let now = self.shards[&id].state().log_time;
        let at = self.shards[&id].log.len();
        self.shard(id).states[at].log_time = now.plus_ms(ms);
        self.write_to(id);
        self.shard(id).states[at].log_time = now;
    }

    /// Stops a shard, or lets it continue because its seal has become void.
    pub(crate) fn set_sealed(&mut self, id: ShardId, is_sealed: bool) {
        self.shard(id).is_sealed = is_sealed;
    }

    /// Merges `right` into its left neighbor, unless a split or a transaction is in the way. The
    /// nodes' config does not change.
    pub(crate) fn merge(&mut self, right_id: ShardId, clock: Clock) -> bool {
        let start = self.shards[&right_id].start.clone();
        let left = self
            .live()
            .find(|(_, shard)| shard.state().end.as_ref() == Some(&start));
        let (left_id, before) = left
            .map(|(id, shard)| (id, shard.clone()))
            .expect("a neighbor");
        let (mut state, mut right) = (
            before.state().clone(),
            self.shards[&right_id].state().clone(),
        );
        let is_in_the_way = |record: &TransactionRecord| match record {
            TransactionRecord::Prepare(prepare) => {
                prepare.locks.keys.iter().any(|(key, _)| *key >= start)
            }
            _ => true,
        };
        if self.decided.is_some()
            || !right.open.is_empty()
            || state.open.values().any(is_in_the_way)
        {
            return false;
        }
        let plan = MergePlan::new(&self.chain(left_id), &self.chain(right_id));
        self.now_ms += 1;
        let (now_ms, head_ms) = (self.now_ms, self.head_ms());
        let sealed = self.shard(right_id);
        sealed.append(Some(head_ms), right.clone(), |log| {
            log.seal(&plan, right.log_time)
        });
        (sealed.is_sealed, sealed.retired) = (true, Some((left_id, now_ms)));
        let (seal, recovered, epochs) = (sealed.log.len(), sealed.recovered, sealed.epochs);

        let (at, from) = (state.log_time, right.log_time);
        let (log_time, shifted_from) = match clock {
            Clock::Earlier => (at.min(from), at.min(from)),
            Clock::Left => (at, from),
        };
        let rows = right.rows.values_mut();
        for expires in rows.filter_map(|row| row.expires.as_mut()) {
            let at = (expires.get() + log_time.get()).saturating_sub(shifted_from.get());
            *expires = LogTime::new(at.max(1));
        }
        let record = MergeRecord {
            seal: SealPosition {
                shard: right_id,
                recovered,
                seq: Seq::new(seal as u64),
                origin: Origin {
                    epoch: recovered,
                    ..ORIGIN_NONE
                },
            },
            range: plan.right_range(),
            log_time,
            shifted_from,
        };
        state.rows.append(&mut right.rows);
        let named = state
            .dependencies
            .positions()
            .chain(right.dependencies.positions());
        let mut dependencies = Dependencies::default();
        dependencies.extend(named.filter(|position| position.shard != right_id));
        (state.log_time, state.end, state.dependencies) = (log_time, right.end, dependencies);

        let outage_ms = self.outage_after_seal_ms.take();
        self.now_ms += outage_ms.unwrap_or(3);
        let timestamp = outage_ms.is_none().then_some(self.head_ms());
        let left = self.shard(left_id);
        while left.log.len() < seal {
            let next = Seq::new(left.states.len() as u64);
            left.append(timestamp, before.state().clone(), |log| {
                log.skip_to(next, at)
            });
        }
        left.append(timestamp, state, |log| log.merge(&record, at));
        (left.split_at, left.merged_at) = (left.log.len(), left.log.len());
        left.epochs = left.epochs.max(epochs) + 8;
        self.undoable = Some((right_id, before));
        self.record();
        true
    }

    /// Brings both shards of the last merge back as they were before it, unless a split has
    /// followed: by a recovery on a node that missed the merge, or by a forced thaw.
    pub(crate) fn undo_merge(&mut self, by_thaw: bool) {
        let is_free = self.decided.is_none();
        let Some((right_id, before)) = self.undoable.take_if(|_| is_free) else {
            return;
        };
        let right = self.shard(right_id);
        let (left_id, _) = right.retired.take().expect("a merged shard");
        right.log.pop();
        right.states.pop();
        right.is_sealed = false;
        right.log_start = right.log_start.min(right.log.len());
        let merged = std::mem::replace(self.shard(left_id), before);
        for id in [left_id, right_id] {
            let shard = self.shard(id);
            shard.recovered = shard.recovered.max(merged.recovered).next();
            shard.epochs = merged.epochs + 8;
        }
        if by_thaw {
            let thaw = Epoch::new(500);
            self.config.forced_thaw = thaw;
            let live = self
                .shards
                .values_mut()
                .filter(|shard| shard.retired.is_none());
            live.for_each(|shard| shard.recovered = thaw);
        }
        self.publish();
        self.record();
    }

    /// Takes the retired shards out of the config, which remembers only a few of them.
    pub(super) fn publish_retirements(&mut self) {
        let retired = self
            .shards
            .iter()
            .filter_map(|(id, shard)| Some((shard.retired?, *id)));
        let mut retired = Vec::from_iter(retired);
        retired.sort_by_key(|((_, at_ms), _)| std::cmp::Reverse(*at_ms));
        let highest = retired.iter().map(|(_, id)| *id).max();
        self.config.retired = SharedMap::new();
        for (no, ((into, at_ms), id)) in retired.into_iter().enumerate() {
            self.config.chains.remove(&id);
            if no >= RETIRED_MAX && Some(id) != highest {
                self.config.parents.remove(&id);
                continue;
            }
            let entry = RetiredShard {
                start: self.shards[&id].start.clone(),
                into,
                recovered: self.shards[&id].recovered,
                version: ConfigVersion::new(at_ms),
            };
            self.config.retired.insert(id, entry);
        }
    }
}
