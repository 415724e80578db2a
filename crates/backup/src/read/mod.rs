//! The reading side of a backup: list it, verify it, and compute its rows as of a point in time.
//!
//! Reading needs no cluster and changes nothing in the store. Memory does not grow with the data:
//! objects are streamed, and the log is sorted in temporary files. Every request is retried; see
//! [`BackupStore::for_reading`].

mod cut;
mod ends;
mod family;
mod fetch;
mod follow;
mod ledger;
mod merge;
mod needs;
mod pieces;
mod plan;
mod rights;
mod shard_plan;
mod summary;
mod timestamps;
mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use catena_proto::ids::{ClusterId, Epoch, NodeId, Seq, ShardId};
use catena_proto::wire::RecordedOperation;
use futures::{StreamExt, TryStreamExt, stream};

pub use self::follow::{Bookmark, LogFollower, Obstacle, Step};
pub use self::merge::Rows;
pub use self::plan::Plan;
pub use self::shard_plan::ShardPlan;
pub use self::summary::{CopySummary, ShardSummary, Summary};
use crate::Metadata;
use crate::catalog::Catalog;
use crate::names::{CHECKPOINTS, ConfigName, CopyName, Position, checkpoint_path};
use crate::objects::{Checkpoint, ClockJump, ShardCheckpoint};
use crate::store::{BackupError, BackupStore, ClusterStore};
use crate::timeline::{self, Reading, Timeline};

/// The shards whose data is read at once. Each holds a few objects in memory.
pub const SHARDS_AT_ONCE: usize = 4;
/// The checkpoints or config objects that are read at once.
const METADATA_AT_ONCE: usize = 16;

/// The amount that has been read from a backup, for progress output.
#[derive(Debug, Default)]
pub struct Downloaded {
    objects: AtomicU64,
    bytes: AtomicU64,
    lacks_temporary_files: AtomicBool,
}

impl Downloaded {
    /// Returns the number of segments, parts and manifests read so far.
    #[must_use]
    pub fn objects(&self) -> u64 {
        self.objects.load(Ordering::Relaxed)
    }

    /// Returns the size of their contents, in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns true if a log is read several times, because no temporary file could be written.
    #[must_use]
    pub fn lacks_temporary_files(&self) -> bool {
        self.lacks_temporary_files.load(Ordering::Relaxed)
    }
}

/// The backup of one cluster. Nodes may still be writing to it.
#[derive(Clone, Debug)]
pub struct Backup {
    store: ClusterStore,
    /// Read before any listing, so that the objects which they name are listed.
    checkpoints: Arc<BTreeMap<NodeId, ObjectRead<Checkpoint>>>,
    configs: Arc<[ConfigName]>,
    downloaded: Arc<Downloaded>,
}

/// An object from a store that works, or the reason why it is unusable: it is missing or corrupt.
/// A reader then looks for an older object, whereas a failure of the store ends the read.
type ObjectRead<T> = Result<T, BackupError>;

/// A config object and the name of its predecessor.
type ConfigRead = ObjectRead<(Metadata, Option<ConfigName>)>;

impl Backup {
    /// Opens the backup of `cluster`.
    ///
    /// # Errors
    /// [`BackupError::Unavailable`].
    pub async fn open(store: &BackupStore, cluster: ClusterId) -> Result<Self, BackupError> {
        Self::read(store.reader(cluster)).await
    }

    pub(crate) async fn read(store: ClusterStore) -> Result<Self, BackupError> {
        let parse = |name: &str| name.parse().ok().map(NodeId::new);
        let source = &store;
        let read = |node: NodeId| async move {
            let checkpoint = unless_unavailable(source.get(&checkpoint_path(node)).await);
            checkpoint.map(|checkpoint| (node, checkpoint))
        };
        let listed = store.list(CHECKPOINTS, None, parse).await?;
        let reads: Vec<_> = listed.into_iter().map(|listed| read(listed.name)).collect();
        let reads = stream::iter(reads).buffer_unordered(METADATA_AT_ONCE);
        let checkpoints: BTreeMap<_, _> = reads.try_collect().await?;
        Ok(Self {
            configs: store.list_configs().await?.into(),
            checkpoints: Arc::new(checkpoints),
            store,
            downloaded: Arc::default(),
        })
    }

    /// Returns the counters of this backup and its clones.
    #[must_use]
    pub fn downloaded(&self) -> &Downloaded {
        &self.downloaded
    }

    /// Returns the range deletes and restores that the nodes have recorded, oldest first.
    #[must_use]
    pub fn operations(&self) -> Vec<RecordedOperation> {
        let checkpoints = self.checkpoints.values().flatten();
        let mut all: Vec<_> = checkpoints
            .flat_map(|checkpoint| checkpoint.operations.clone())
            .collect();
        // A client continues at another node if its first one fails.
        all.sort_by_key(|operation| (operation.id, operation.updated_ms));
        all.dedup_by(|later, earlier| {
            let is_same = (later.id, &later.actor) == (earlier.id, &earlier.actor);
            if is_same {
                later.started_ms = later.started_ms.min(earlier.started_ms);
                std::mem::swap(later, earlier);
            }
            is_same
        });
        all.sort_by_key(|operation| operation.started_ms);
        all
    }

    /// Returns the jumps of the wall clock that any writer has recorded.
    pub(crate) fn clock_jumps(&self) -> Vec<ClockJump> {
        self.entries()
            .flat_map(|entry| entry.jumps.iter().copied())
            .collect()
    }

    /// Returns the entries of all nodes' checkpoints.
    fn entries(&self) -> impl Iterator<Item = &ShardCheckpoint> {
        let checkpoints = self.checkpoints.values().flatten();
        checkpoints.flat_map(|checkpoint| &checkpoint.shards)
    }

    async fn catalog(&self, shard: ShardId) -> Result<Catalog, BackupError> {
        // Copies first: the log has reached the ceiling of each one that is listed.
        let copies = self.store.list_shard::<CopyName>(shard, None).await?;
        let entries = self.entries();
        let checkpoints =
            Vec::from_iter(entries.filter(|entry| entry.shard == shard.get()).cloned());
        Ok(Catalog {
            copies: copies.into_iter().map(|copy| copy.name).collect(),
            segments: self.store.list_shard(shard, None).await?,
            jumps: timeline::Step::merged(&checkpoints),
            checkpoints,
        })
    }

    async fn config(&self, name: ConfigName) -> Result<ConfigRead, BackupError> {
        unless_unavailable(Metadata::read(&self.store, name).await)
    }

    /// Returns the first intact one of the config objects `names`, and adds the problems of those
    /// before it to `problems`.
    async fn first_intact(
        &self,
        names: impl Iterator<Item = ConfigName>,
        problems: &mut Vec<BackupError>,
    ) -> Result<Metadata, BackupError> {
        for name in names {
            match self.config(name).await? {
                Ok((metadata, _)) => return Ok(metadata),
                Err(why) => problems.push(why),
            }
        }
        let none = || self.store.missing(crate::names::CONFIGS);
        Err(problems
            .pop()
            .or(self.missing_newest_config())
            .unwrap_or_else(none))
    }

    /// Returns the newest metadata, and adds the problems of any newer object to `problems`.
    async fn newest_metadata(
        &self,
        problems: &mut Vec<BackupError>,
    ) -> Result<Metadata, BackupError> {
        let newest = self.first_intact(self.configs.iter().rev().copied(), problems);
        let newest = newest.await?;
        problems.extend(self.missing_newest_config());
        Ok(newest)
    }

    fn missing_newest_config(&self) -> Option<BackupError> {
        let named = self.checkpoints.values().flatten();
        let newest = named
            .filter_map(|checkpoint| ConfigName::parse(&checkpoint.config))
            .max()?;
        (Some(&newest) > self.configs.last()).then(|| self.store.missing(&newest.path()))
    }

    /// Returns the problem with the checkpoint of a node that has written objects.
    fn checkpoint_problem(&self, writer: NodeId) -> Option<BackupError> {
        match self.checkpoints.get(&writer) {
            Some(read) => read.as_ref().err().cloned(),
            None => Some(self.store.missing(&checkpoint_path(writer))),
        }
    }
}

/// Separates a missing or corrupt object from a failure of the store.
fn unless_unavailable<T>(result: Result<T, BackupError>) -> Result<ObjectRead<T>, BackupError> {
    match result {
        Err(why) if why.object().is_none() => Err(why),
        result => Ok(result),
    }
}

/// Removes repeated problems, and keeps the order.
fn dedup(problems: &mut Vec<BackupError>) {
    let mut seen = std::collections::BTreeSet::new();
    problems.retain(|problem| seen.insert(problem.to_string()));
}

/// The config objects form a log, with their numbers as positions.
const fn position(number: u64) -> Position {
    (Epoch::ZERO, Seq::new(number))
}

/// Finds the config object that was current at a time.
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
            let mut step = timeline::Step::of(jump, |reading| position(reading.config));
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
    fn configured_from_ms(&self) -> u64 {
        self.configs.first().map_or(0, |first| {
            let era = self.config_timeline(first.node).era_of(None);
            era.date(position(first.number), first.written_ms)
        })
    }

    async fn metadata_at(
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
