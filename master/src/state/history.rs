//! The delta history: recent config changes, from which a node that is behind catches up.

use std::collections::BTreeMap;
use std::sync::Arc;

use catena_proto::config::{ChainConfig, ConfigPosition, Delta, DeltaItem};
use catena_proto::ids::{ConfigVersion, ShardId};
use catena_proto::shared_map::SharedMap;
use serde::{Deserialize, Serialize};

/// The number of deltas kept even if a stored snapshot covers them, so that a node that was briefly
/// down needs no snapshot.
pub const HISTORY_DELTAS_KEPT: usize = 1_000;
/// The hard limit on kept deltas. Between [`HISTORY_DELTAS_KEPT`] and this limit, only deltas that
/// a stored snapshot covers are dropped, because a node behind the gap needs the full config. The
/// limit bounds memory while the snapshot store is down; such a node then fetches the config from a
/// master.
pub const HISTORY_DELTAS_MAX: usize = 10_000;

/// The most recent deltas. Each starts at the position where the previous one ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// The deltas by base version, which rises by one regardless of the generation. Serialized as a
    /// list.
    #[serde(with = "list")]
    deltas: Deltas,
    /// The newest position that is durable in the snapshot store.
    stored: ConfigPosition,
}

type Deltas = SharedMap<ConfigVersion, Arc<Delta>>;

impl History {
    pub(super) const fn stored(&self) -> ConfigPosition {
        self.stored
    }

    pub(super) fn push(&mut self, delta: Delta) {
        let last = self.deltas.last().map(|(_, last)| last.to);
        assert!(
            last.is_none_or(|last| last == delta.base),
            "the history has no gap: {last:?} is followed by {:?}",
            delta.base
        );
        self.drop_replaced_quotas(&delta);
        self.deltas.insert(delta.base.version, Arc::new(delta));
        self.trim();
    }

    /// Drops the quotas that `newest` replaces, which no merged delta would have. A full table in
    /// each delta would exceed the size of a Raft snapshot.
    fn drop_replaced_quotas(&mut self, newest: &Delta) {
        let is_quotas = |item: &DeltaItem| matches!(item, DeltaItem::Quotas(_));
        if !newest.items.iter().any(is_quotas) {
            return;
        }
        let replaced = self
            .deltas
            .values()
            .rfind(|delta| delta.items.iter().any(is_quotas));
        if let Some(mut delta) = replaced.cloned() {
            Arc::make_mut(&mut delta)
                .items
                .retain(|item| !is_quotas(item));
            self.deltas.insert(delta.base.version, delta);
        }
    }

    /// Records that a snapshot of `position` is stored. Returns false if that is not newer.
    pub(super) fn store(&mut self, position: ConfigPosition) -> bool {
        if position <= self.stored {
            return false;
        }
        self.stored = position;
        self.trim();
        true
    }

    /// Drops all deltas but the newest. Only a mutant calls this.
    pub(super) fn forget(&mut self) {
        while self.deltas.len() > 1 {
            self.deltas.pop_first();
        }
    }

    fn trim(&mut self) {
        while self.deltas.len() > HISTORY_DELTAS_KEPT {
            let first = self.deltas.first();
            let covered = first.is_some_and(|(_, d)| d.to <= self.stored);
            if !covered && self.deltas.len() <= HISTORY_DELTAS_MAX {
                return;
            }
            self.deltas.pop_first();
        }
    }

    /// Returns one merged delta from `held` to the newest position, or `None` if no kept delta
    /// starts at `held`.
    pub(super) fn since(&self, held: ConfigPosition) -> Option<Delta> {
        let merged = self.merged(held, usize::MAX)?;
        let (_, last) = self.deltas.last()?;
        Some(Delta {
            cluster: last.cluster,
            base: held,
            to: last.to,
            items: merged.into_items(),
        })
    }

    /// Returns the number of items in the delta that `since` would return, without building it.
    pub(super) fn items_since(&self, held: ConfigPosition) -> Option<usize> {
        self.merged(held, usize::MAX).map(|merged| merged.len())
    }

    pub(super) fn has_items_since(&self, held: ConfigPosition, count: usize) -> bool {
        self.merged(held, count)
            .is_some_and(|merged| merged.len() >= count)
    }

    /// Merges the deltas since `held`, newest first, until the result has `items_max` items.
    fn merged(&self, held: ConfigPosition, items_max: usize) -> Option<Merged<'_>> {
        // After a restore, the same version may stand for another config, so the generation must
        // match too.
        self.deltas
            .get(&held.version)
            .filter(|first| first.base == held)?;
        let mut merged = Merged::default();
        let newest_first = self.deltas.values().rev();
        let deltas = newest_first.take_while(|d| d.base.version >= held.version);
        for item in deltas.flat_map(|delta| delta.items.iter().rev()) {
            if merged.len() >= items_max {
                break;
            }
            merged.add(item);
        }
        Some(merged)
    }

    pub(super) fn copied_since(&self, earlier: &Self) -> usize {
        self.deltas.copied_since(&earlier.deltas)
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.deltas.len()
    }
}

/// The newest item for each chain, node and setting. Items are complete values, so older ones are
/// redundant. They must be added newest first.
#[derive(Default)]
struct Merged<'a> {
    retired: BTreeMap<u64, &'a DeltaItem>,
    chains: BTreeMap<u64, &'a DeltaItem>,
    parents: BTreeMap<u64, &'a DeltaItem>,
    learners: BTreeMap<u64, &'a DeltaItem>,
    lost_members: BTreeMap<u64, &'a DeltaItem>,
    merges: BTreeMap<u64, &'a DeltaItem>,
    nodes: BTreeMap<u64, &'a DeltaItem>,
    forgotten: BTreeMap<u64, &'a DeltaItem>,
    settings: Option<&'a DeltaItem>,
    masters: Option<&'a DeltaItem>,
    candidate: Option<&'a DeltaItem>,
    level: Option<&'a DeltaItem>,
    split_policy: Option<&'a DeltaItem>,
    forced_thaw: Option<&'a DeltaItem>,
    floors: Option<&'a DeltaItem>,
    quotas: Option<&'a DeltaItem>,
    standby: Option<&'a DeltaItem>,
}

impl<'a> Merged<'a> {
    fn add(&mut self, item: &'a DeltaItem) {
        // An older item of a retired shard would bring that shard back on the node.
        let has_ended = |shard: &ShardId| {
            self.retired.contains_key(&shard.get()) || self.forgotten.contains_key(&shard.get())
        };
        if let DeltaItem::Chain(ChainConfig { shard, .. })
        | DeltaItem::Learners(shard, _)
        | DeltaItem::LostMembers(shard, _)
        | DeltaItem::Merge(shard, _)
        | DeltaItem::Retired(shard, _) = item
            && has_ended(shard)
        {
            return;
        }
        match item {
            // A recovery has listed the shard again since.
            DeltaItem::Retired(shard, None) if self.chains.contains_key(&shard.get()) => return,
            DeltaItem::Retired(shard, None) => self.forgotten.entry(shard.get()).or_insert(item),
            DeltaItem::Retired(shard, Some(_)) => self.retired.entry(shard.get()).or_insert(item),
            DeltaItem::Merge(right, _) => self.merges.entry(right.get()).or_insert(item),
            DeltaItem::Chain(chain) => self.chains.entry(chain.shard.get()).or_insert(item),
            DeltaItem::Parent { child, .. } => self.parents.entry(child.get()).or_insert(item),
            DeltaItem::Learners(shard, _) => self.learners.entry(shard.get()).or_insert(item),
            DeltaItem::LostMembers(shard, _) => {
                self.lost_members.entry(shard.get()).or_insert(item)
            }
            DeltaItem::Node(info) => self.nodes.entry(info.node.get()).or_insert(item),
            DeltaItem::NodeForgotten(node) => self.nodes.entry(node.get()).or_insert(item),
            DeltaItem::Settings(_) => self.settings.get_or_insert(item),
            DeltaItem::Masters(_) => self.masters.get_or_insert(item),
            DeltaItem::Candidate(_) => self.candidate.get_or_insert(item),
            DeltaItem::Level(_) => self.level.get_or_insert(item),
            DeltaItem::SplitPolicy(_) => self.split_policy.get_or_insert(item),
            DeltaItem::ForcedThaw(_) => self.forced_thaw.get_or_insert(item),
            DeltaItem::Floors(_) => self.floors.get_or_insert(item),
            DeltaItem::Quotas(_) => self.quotas.get_or_insert(item),
            DeltaItem::Standby(_) => self.standby.get_or_insert(item),
        };
    }

    /// Returns the maps in the order in which their items apply. A shard that is forgotten passes
    /// its children on to its parent, and makes room for a retired one, which does so for a wider
    /// chain.
    const fn maps(&self) -> [&BTreeMap<u64, &'a DeltaItem>; 8] {
        [
            &self.parents,
            &self.forgotten,
            &self.retired,
            &self.chains,
            &self.learners,
            &self.lost_members,
            &self.merges,
            &self.nodes,
        ]
    }

    /// Returns the items of the kinds that a config has only once.
    fn singletons(&self) -> impl Iterator<Item = &'a DeltaItem> {
        self.settings
            .into_iter()
            .chain(self.masters)
            .chain(self.candidate)
            .chain(self.level)
            .chain(self.split_policy)
            .chain(self.forced_thaw)
            .chain(self.floors)
            .chain(self.quotas)
            .chain(self.standby)
    }

    fn len(&self) -> usize {
        self.maps().map(BTreeMap::len).iter().sum::<usize>() + self.singletons().count()
    }

    /// Returns the items with chains before settings.
    fn into_items(self) -> Vec<DeltaItem> {
        let keyed = self.maps().into_iter().flat_map(BTreeMap::values).copied();
        keyed.chain(self.singletons()).cloned().collect()
    }
}

/// Serializes the deltas as a list, oldest first.
mod list {
    use std::sync::Arc;

    use catena_proto::config::Delta;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::Deltas;

    pub(super) fn serialize<S: Serializer>(deltas: &Deltas, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(deltas.values().map(|delta| &**delta))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Deltas, D::Error> {
        let deltas = Vec::<Delta>::deserialize(from)?.into_iter();
        Ok(deltas.map(|d| (d.base.version, Arc::new(d))).collect())
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::config::Settings;
    use catena_proto::ids::{ClusterId, Generation};

    use super::*;

    fn at(version: usize) -> ConfigPosition {
        ConfigPosition {
            generation: Generation::new(1),
            version: ConfigVersion::new(version as u64),
        }
    }

    fn history(deltas: usize) -> History {
        let mut history = History::default();
        for version in 0..deltas {
            history.push(Delta {
                cluster: ClusterId::new(1),
                base: at(version),
                to: at(version + 1),
                items: vec![DeltaItem::Settings(Settings::default())],
            });
        }
        history
    }

    #[test]
    fn nothing_is_dropped_that_no_snapshot_covers() {
        let mut history = history(HISTORY_DELTAS_KEPT + 500);
        assert_eq!(history.len(), HISTORY_DELTAS_KEPT + 500);
        assert!(history.since(at(0)).is_some());
        assert!(history.store(at(200)));
        assert_eq!(history.len(), HISTORY_DELTAS_KEPT + 300);
        assert!(history.since(at(199)).is_none());
        assert!(history.since(at(200)).is_some());
        assert!(!history.store(at(100)), "an older snapshot changes nothing");
        assert!(history.store(at(HISTORY_DELTAS_KEPT + 500)));
        assert_eq!(history.len(), HISTORY_DELTAS_KEPT);
    }

    #[test]
    fn the_hard_bound_holds_without_any_snapshot() {
        let history = history(HISTORY_DELTAS_MAX + 7);
        assert_eq!(history.len(), HISTORY_DELTAS_MAX);
        assert!(history.since(at(7)).is_some());
        assert!(history.since(at(6)).is_none());
    }

    #[test]
    fn a_merged_delta_contains_each_item_once() {
        let merged = history(5).since(at(1)).expect("in the history");
        assert_eq!((merged.base, merged.to), (at(1), at(5)));
        assert_eq!(merged.items.len(), 1);
    }
}
