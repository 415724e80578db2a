//! The shards of rows and units, by the routes that the client knows.
//!
//! They decide which units share a commit. An outdated route costs time, but never atomicity.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_client::{Location, ShardId};

use super::Store;
use crate::transaction::Unit;

pub(super) type Shards = BTreeMap<ShardId, Location>;

impl Store {
    /// Returns the shards of the rows whose routes are known.
    pub(super) fn shards_of<'a>(&self, rows: impl Iterator<Item = &'a Bytes> + Clone) -> Shards {
        let locate = |row: &Bytes| self.locate(row).map(|at| (at.shard, at));
        let first = rows.clone().min().and_then(locate);
        // A shard is a range, so if it has the lowest and the highest row, it has them all.
        match first.filter(|_| first == rows.clone().max().and_then(locate)) {
            Some(only) => Shards::from([only]),
            None => rows.filter_map(locate).collect(),
        }
    }

    /// Returns the shards of the rows that the units name.
    pub(super) fn shards_named_by(&self, units: &[Unit]) -> Shards {
        let mut rows = Vec::new();
        for unit in units {
            unit.visit_rows(&mut |row, _| rows.push(row));
        }
        self.shards_of(rows.into_iter())
    }

    /// Returns the shard that has all rows that the units name, if there is one.
    pub(super) fn only_shard(&self, units: &[Unit]) -> Option<ShardId> {
        let mut ends: Option<(&Bytes, &Bytes)> = None;
        for unit in units {
            unit.visit_rows(&mut |row, _| {
                let widen = |(first, last)| (row.min(first), row.max(last));
                ends = Some(ends.map_or((row, row), widen));
            });
        }
        let (first, last) = ends?;
        let at = self.locate(first)?;
        (std::ptr::eq(first, last) || self.locate(last) == Some(at)).then_some(at.shard)
    }

    /// Returns the number of leading units that name the same shards, or none.
    pub(super) fn count_in_same_shards(&self, units: &[Unit]) -> usize {
        if units.len() == 1 || self.only_shard(units).is_some() {
            return units.len();
        }
        let mut group = None;
        let is_same = |unit: &&[Unit]| {
            let shards = self.shards_named_by(unit);
            shards.is_empty() || *group.get_or_insert_with(|| shards.clone()) == shards
        };
        units.chunks(1).take_while(is_same).count()
    }

    /// Returns true if a commit of `rows` makes no unit depend on a shard because of another unit.
    pub(super) fn may_share_commit<'a>(
        &self,
        units: &[Unit],
        rows: impl Iterator<Item = &'a Bytes>,
    ) -> bool {
        // An element counts as its key, or a split inside a queue would end its shared commits.
        let seal = self.seal();
        let key_of =
            |row: &Bytes| row.slice_ref(seal.element(row).map_or(row, |element| element.key));
        let shards = self.shards_of(Vec::from_iter(rows.map(key_of)).iter());
        let needs_all = |unit: &[Unit]| {
            let named = self.shards_named_by(unit);
            let needs_no_row = unit[0].is_point_read() && unit[0].first_row().is_none();
            needs_no_row || shards.keys().all(|shard| named.contains_key(shard))
        };
        units.len() == 1 || shards.len() <= 1 || units.chunks(1).all(needs_all)
    }
}
