//! Finds the config object that was current at a time.

use std::collections::BTreeMap;

use catena_proto::ids::{Epoch, NodeId, Seq};

use super::Backup;
use crate::Metadata;
use crate::names::{ConfigName, Position};
use crate::store::BackupError;
use crate::timeline::{Reading, Step, Timeline};

/// The config objects form a log, with their numbers as positions.
const fn position(number: u64) -> Position {
    (Epoch::ZERO, Seq::new(number))
}

impl Backup {
    /// Returns the timeline of the config objects that `node` has written.
    fn config_timeline(&self, node: NodeId) -> Timeline {
        let own = self.configs.iter().filter(|name| name.node == node);
        let objects = own.clone().map(|name| Reading {
            position: position(name.number),
            at_ms: name.written_ms,
        });
        let checkpoint = self.checkpoints.get(&node).into_iter().flatten();
        let entries = checkpoint.flat_map(|checkpoint| &checkpoint.shards);
        // The entry of a shard that the node has handed over lacks the later jumps.
        let entry = entries.max_by_key(|entry| {
            let reached = entry.jumps.last().map(|jump| jump.after.config);
            (reached, entry.jumps.len(), entry.complete_ms)
        });
        let jumps = entry.iter().flat_map(|entry| &entry.jumps);
        let jumps = jumps.map(|jump| {
            let mut step = Step::of(jump, |reading| position(reading.config));
            if !jump.is_certain() {
                // A new writer does not know the config object of its predecessor's last round.
                let mut earlier = own.clone().filter(|name| name.number <= jump.before.config);
                let last = earlier.rfind(|name| name.written_ms <= jump.before.wall_ms);
                step.before.position = position(last.map_or(0, |name| name.number));
            }
            step
        });
        // An entry's time is no reading of this log: it may precede the last config object.
        Timeline::new(u64::MAX, objects.collect(), jumps.collect(), None)
    }

    /// Returns the earliest time that has settings and users.
    pub(super) fn configured_from_ms(&self) -> u64 {
        self.configs.first().map_or(0, |first| {
            let era = self.config_timeline(first.node).era_of(None);
            era.date(position(first.number), first.written_ms)
        })
    }

    pub(super) async fn metadata_at(
        &self,
        to_ms: u64,
        problems: &mut Vec<BackupError>,
    ) -> Result<Metadata, BackupError> {
        let mut eras = BTreeMap::new();
        let is_written = |name: &ConfigName| {
            let find = || self.config_timeline(name.node).era_of(Some(to_ms));
            let era = eras.entry(name.node).or_insert_with(find);
            era.date(position(name.number), name.written_ms) <= to_ms.min(era.to_ms)
        };
        let current = self.configs.iter().rposition(is_written);
        let (earlier, later) = self.configs.split_at(current.map_or(0, |at| at + 1));
        if let Some(next) = later.first() {
            match self.config(*next).await? {
                Ok((_, Some(previous)))
                    if Some(&previous) > earlier.last() && previous.written_ms <= to_ms =>
                {
                    problems.push(self.store.missing(&previous.path()));
                }
                _ if earlier.is_empty() => {
                    let why = "the backup has no settings or users from before that time";
                    problems.push(BackupError::NotCovered(why.into()));
                }
                _ => {}
            }
        }
        let closest_first = earlier.iter().rev().chain(later).copied();
        self.first_intact(closest_first, problems).await
    }
}
