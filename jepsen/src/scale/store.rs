//! The snapshot store as light nodes read it: what one of them has parsed, the others need not.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::ClusterId;
use catena_proto::snapshot;
use tokio::sync::Mutex;

/// A folder with snapshots.
#[derive(Debug)]
pub(super) struct Store {
    cluster: ClusterId,
    dir: PathBuf,
    newest: Mutex<Option<Read>>,
}

/// A snapshot, with its length.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) config: Arc<ClusterConfig>,
    pub(super) bytes: usize,
}

impl Store {
    pub(super) fn new(cluster: ClusterId, dir: PathBuf) -> Self {
        Self {
            cluster,
            dir,
            newest: Mutex::new(None),
        }
    }

    /// The newest whole snapshot after `held`, if there is one.
    pub(super) async fn after(&self, held: ConfigPosition) -> Option<Read> {
        let mut newest = self.newest.lock().await;
        let known = newest.as_ref().map(|read| read.config.position);
        let (position, path) = newest_object(&self.dir).await?;
        if known.is_none_or(|known| known < position) {
            let bytes = Bytes::from(tokio::fs::read(path).await.ok()?);
            let config = snapshot::decode(&bytes, Some(self.cluster)).ok()?;
            *newest = Some(Read {
                config: Arc::new(config),
                bytes: bytes.len(),
            });
        }
        newest.clone().filter(|read| read.config.position > held)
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
