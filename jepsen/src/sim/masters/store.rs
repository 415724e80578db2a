//! A simulated snapshot store of production snapshot objects. It can be unavailable, emptied,
//! rolled back or corrupted.

use std::collections::BTreeMap;

use bytes::Bytes;
use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::ClusterId;
use catena_proto::snapshot;

/// The number of objects kept; older ones are deleted.
const KEPT_MAX: usize = 6;

/// Snapshot objects by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Store {
    objects: BTreeMap<String, Bytes>,
    /// True while the store is unavailable.
    pub(super) down: bool,
}

impl Store {
    /// Creates the snapshot unless it exists. Returns false if the store is unavailable.
    pub(super) fn write(&mut self, config: &ClusterConfig) -> bool {
        if self.down {
            return false;
        }
        let name = snapshot::name(config.position);
        self.objects
            .entry(name)
            .or_insert_with(|| snapshot::encode(config));
        while self.objects.len() > KEPT_MAX {
            self.objects.pop_first();
        }
        true
    }

    /// Returns the newest intact snapshot of `cluster`, if it is newer than `held`.
    pub(super) fn newest(&self, cluster: ClusterId, held: ConfigPosition) -> Option<ClusterConfig> {
        let objects = self.objects.iter().rev().filter(|_| !self.down);
        objects
            .filter(|(name, _)| snapshot::position(name).is_some_and(|at| at > held))
            .find_map(|(_, bytes)| snapshot::decode(bytes, Some(cluster)).ok())
    }

    /// Returns the newest intact snapshot, however old; of any cluster if `cluster` is `None`.
    pub(super) fn any(&self, cluster: Option<ClusterId>) -> Option<ClusterConfig> {
        let objects = self.objects.values().rev().filter(|_| !self.down);
        objects
            .filter_map(|bytes| snapshot::decode(bytes, cluster).ok())
            .next()
    }

    pub(super) fn empty(&mut self) {
        self.objects.clear();
    }

    /// Rolls the store back to its oldest object.
    pub(super) fn roll_back(&mut self) {
        while self.objects.len() > 1 {
            self.objects.pop_last();
        }
    }

    /// Corrupts all objects, and adds one of another cluster whose name sorts after every real one.
    pub(super) fn fill_with_garbage(&mut self) {
        for bytes in self.objects.values_mut() {
            let mut bad = bytes.to_vec();
            if let Some(last) = bad.last_mut() {
                *last ^= 0x55;
            }
            *bytes = bad.into();
        }
        let mut far = ClusterConfig::empty(ClusterId::new(0xbad));
        far.position.generation = catena_proto::ids::Generation::new(u64::MAX);
        let name = snapshot::name(far.position);
        self.objects.insert(name, snapshot::encode(&far));
    }
}
