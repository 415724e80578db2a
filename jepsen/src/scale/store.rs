//! A cached reader of the snapshot store, so that fake nodes parse each snapshot only once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::{ChainConfig, ClusterConfig, ConfigPosition};
use catena_proto::ids::{ClusterId, NodeId, ShardId};
use catena_proto::snapshot;
use tokio::sync::Mutex;

/// A snapshot directory, with the newest snapshot read from it.
#[derive(Debug)]
pub(super) struct Store {
    cluster: ClusterId,
    dir: PathBuf,
    newest: Mutex<Option<Snapshot>>,
}

/// A parsed snapshot and its encoded size.
#[derive(Clone, Debug)]
pub(super) struct Snapshot {
    pub(super) config: Arc<ClusterConfig>,
    pub(super) bytes: usize,
    /// The shards of each member, so that no node has to search all chains.
    shards: Arc<BTreeMap<NodeId, Vec<ShardId>>>,
}

impl Snapshot {
    fn new(config: ClusterConfig, bytes: usize) -> Self {
        let mut shards: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        for chain in config.chains.values() {
            for member in &chain.members {
                shards.entry(member.node).or_default().push(chain.shard);
            }
        }
        Self {
            config: Arc::new(config),
            bytes,
            shards: Arc::new(shards),
        }
    }

    /// Returns the chains that list `node`.
    pub(super) fn chains_of(&self, node: NodeId) -> impl Iterator<Item = &ChainConfig> {
        let shards = self.shards.get(&node).into_iter().flatten();
        shards.filter_map(|shard| self.config.chains.get(shard))
    }
}

impl Store {
    pub(super) fn new(cluster: ClusterId, dir: PathBuf) -> Self {
        Self {
            cluster,
            dir,
            newest: Mutex::new(None),
        }
    }

    /// Returns the newest snapshot if it is intact and newer than `known_to`.
    pub(super) async fn after(&self, known_to: ConfigPosition) -> Option<Snapshot> {
        let mut newest = self.newest.lock().await;
        let known = newest.as_ref().map(|cached| cached.config.position);
        let (position, path) = newest_object(&self.dir).await?;
        if known.is_none_or(|known| known < position) {
            let bytes = Bytes::from(tokio::fs::read(path).await.ok()?);
            let config = snapshot::decode(&bytes, Some(self.cluster)).ok()?;
            *newest = Some(Snapshot::new(config, bytes.len()));
        }
        newest
            .clone()
            .filter(|cached| cached.config.position > known_to)
    }
}

async fn newest_object(dir: &Path) -> Option<(ConfigPosition, PathBuf)> {
    let mut entries = tokio::fs::read_dir(dir).await.ok()?;
    let mut newest = None;
    while let Ok(Some(entry)) = entries.next_entry().await {
        let position = entry.file_name().to_str().and_then(snapshot::position);
        newest = newest.max(position.map(|position| (position, entry.path())));
    }
    newest
}
