//! The snapshot store: the whole cluster state in a folder or a bucket (DESIGN §4.2).
//!
//! The leader of the masters writes it and nodes boot from it; neither plane knows the
//! other, so what both know is here. What an object holds is [`catena_proto::snapshot`]'s.
//!
//! ```text
//! leader ──write──▶ snapshot-GENERATION-VERSION  (created if absent, thinned) ──newest──▶ nodes
//! ```
//!
//! Nobody waits for the store: each call ends within a bound, and whoever made it asks
//! again at a pace of its own. A store that is away harms nothing but first boots.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: it talks to folders and buckets, and bounds how long that takes"
)]

mod address;
mod error;
mod isolation;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::{ClusterConfig, ConfigPosition};
use catena_proto::ids::ClusterId;
use catena_proto::{limits, snapshot};
use futures::StreamExt;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, PutOptions};

use self::address::Place;

pub use self::error::StoreError;

/// Longest look at the store: one that is slow is as good as one that is down.
const READ_WITHIN: Duration = Duration::from_secs(10);
/// A write that takes longer has failed: the next one is due soon after (DESIGN §4.5).
const WRITE_WITHIN: Duration = Duration::from_secs(8);
/// Snapshots that are tried, newest first, before a reader gives up for this time.
const TRIED_MAX: usize = 8;
/// So many snapshots stay: the newest, and some to fall back to when it is damaged.
const KEPT: usize = 20;
/// Old snapshots that one write removes at most.
const REMOVED_AT_ONCE: usize = 100;
/// A bucket is paid by the request, and a fleet that waits for its first config asks all at once.
const POLL_BUCKET_EVERY: Duration = Duration::from_secs(1);
/// A working store responds well within these times. They are below the time after which the
/// masters remove a node that stays behind.
const HEAD_START_DIRECTORY: Duration = Duration::from_secs(1);
const HEAD_START_BUCKET: Duration = Duration::from_secs(3);

/// A folder or a bucket with the snapshots of one cluster. What else is in it, and below it, is left alone.
#[derive(Clone)]
pub struct SnapshotStore {
    place: Place,
    address: Arc<str>,
}

/// Only the address: stores hold credentials.
impl std::fmt::Debug for SnapshotStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SnapshotStore").field(&self.address).finish()
    }
}

impl SnapshotStore {
    /// Opens the store at `file:///folder`, `s3://bucket/prefix`, `az://container/prefix` or `gs://bucket/prefix`.
    /// Neither a folder nor a bucket is asked yet: whoever needs it may start while it is away (FAULTS 25). A folder is
    /// made when it is first used; how to reach a bucket is in this process's `AWS_…`, `AZURE_…` or `GOOGLE_…` variables.
    ///
    /// # Errors
    /// [`StoreError::Url`].
    pub fn open(address: &str) -> Result<Self, StoreError> {
        // A variable that is no text is none of ours.
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Self::open_with(address, &variables.collect::<Vec<_>>())
    }

    /// The same with these variables, and none of the process's own.
    ///
    /// # Errors
    /// [`StoreError::Url`].
    pub fn open_with(address: &str, variables: &[(String, String)]) -> Result<Self, StoreError> {
        let place = Place::find(address, variables).map_err(|why| StoreError::Url {
            url: address.to_owned(),
            why,
        })?;
        Ok(Self {
            place,
            address: address.into(),
        })
    }

    /// How often it may be looked at, at most: a folder costs nothing.
    #[must_use]
    pub const fn poll_every_min(&self) -> Duration {
        match self.place {
            Place::Bucket(_) => POLL_BUCKET_EVERY,
            Place::Folder(..) => Duration::ZERO,
        }
    }

    /// Returns how long a reader that can also ask a master waits for this store first.
    #[must_use]
    pub const fn head_start(&self) -> Duration {
        match self.place {
            Place::Bucket(_) => HEAD_START_BUCKET,
            Place::Folder(..) => HEAD_START_DIRECTORY,
        }
    }

    /// The newest snapshot after `known` that is whole and of this cluster. Bad ones are passed over, and said.
    ///
    /// # Errors
    /// [`StoreError::Unreachable`] and [`StoreError::Slow`], the latter after ten seconds.
    pub async fn newest(
        &self,
        cluster: ClusterId,
        known: ConfigPosition,
    ) -> Result<Option<ClusterConfig>, StoreError> {
        let read =
            move |store: Arc<dyn ObjectStore>| async move { read(&*store, cluster, known).await };
        match tokio::time::timeout(READ_WITHIN, self.place.run(read)).await {
            Ok(found) => Ok(found?),
            Err(_) => Err(StoreError::Slow(READ_WITHIN)),
        }
    }

    /// Writes the state, unless its object is there and whole; then removes what is too old. Of two writers of one
    /// position the first has written it, and both succeed.
    ///
    /// # Errors
    /// [`StoreError::Unreachable`] and [`StoreError::Slow`], the latter after eight seconds. The state may have been
    /// written all the same; writing it again does no harm.
    pub async fn write(&self, config: &ClusterConfig) -> Result<(), StoreError> {
        let config = config.clone();
        let written = self.place.run(move |store| async move {
            put(&*store, &config).await?;
            thin(&*store, config.position).await
        });
        match tokio::time::timeout(WRITE_WITHIN, written).await {
            Ok(done) => Ok(done?),
            Err(_) => Err(StoreError::Slow(WRITE_WITHIN)),
        }
    }
}

async fn read(
    store: &dyn ObjectStore,
    cluster: ClusterId,
    known: ConfigPosition,
) -> Result<Option<ClusterConfig>, Error> {
    let mut missed = None;
    let newer = snapshots(store).await?.into_iter();
    let newer = newer.take_while(|(position, _)| *position > known);
    for (position, path) in newer.take(TRIED_MAX) {
        match fetch(store, cluster, position, &path).await {
            Ok(Ok(config)) => return Ok(Some(config)),
            Ok(Err(why)) => {
                tracing::warn!(object = %path, why, "a snapshot is passed over");
            }
            // One that was thinned out meanwhile, or cannot be read, says nothing about the others.
            Err(why) => missed = Some(why),
        }
    }
    missed.map_or(Ok(None), Err)
}

async fn put(store: &dyn ObjectStore, config: &ClusterConfig) -> Result<(), Error> {
    let path = Path::from(snapshot::name(config.position));
    let bytes = snapshot::encode(config);
    let create = PutOptions::from(PutMode::Create);
    let created = store.put_opts(&path, bytes.clone().into(), create);
    match created.await {
        Err(Error::AlreadyExists { .. }) => {}
        written => return written.map(drop),
    }
    // It was written before: by us, by the leader before us, or it is something else under this name.
    let there = fetch(store, config.cluster, config.position, &path).await?;
    if let Err(why) = there {
        tracing::warn!(object = %path, why, "a snapshot was damaged in the store: it is written again");
        store.put(&path, bytes.into()).await?;
    }
    Ok(())
}

/// Removes all but the newest snapshots up to `newest`; those above it are not ours to judge.
async fn thin(store: &dyn ObjectStore, newest: ConfigPosition) -> Result<(), Error> {
    let ours = snapshots(store).await?.into_iter();
    let ours = ours.filter(|(position, _)| *position <= newest);
    let old = ours.skip(KEPT).take(REMOVED_AT_ONCE);
    let old: Vec<_> = old.map(|(_, path)| Ok(path)).collect();
    let mut removed = store.delete_stream(futures::stream::iter(old).boxed());
    while let Some(one) = removed.next().await {
        match one {
            // Another leader was faster.
            Ok(_) | Err(Error::NotFound { .. }) => {}
            Err(why) => return Err(why),
        }
    }
    Ok(())
}

/// What is named as a snapshot, newest first. Objects deeper down belong to others.
async fn snapshots(store: &dyn ObjectStore) -> Result<Vec<(ConfigPosition, Path)>, Error> {
    let objects = store.list_with_delimiter(None).await?.objects;
    let named = objects.into_iter().filter_map(|object| {
        let position = snapshot::position(object.location.filename()?)?;
        Some((position, object.location))
    });
    let mut snapshots: Vec<_> = named.collect();
    snapshots.sort_by_key(|(position, _)| Reverse(*position));
    Ok(snapshots)
}

/// What an object holds, or in words why it must not be used. Never reads more than a state may have.
async fn fetch(
    store: &dyn ObjectStore,
    cluster: ClusterId,
    position: ConfigPosition,
    path: &Path,
) -> Result<Result<ClusterConfig, String>, Error> {
    let object = store.get(path).await?;
    let size = object.meta.size;
    if size > limits::CONFIG_BYTES_MAX as u64 {
        return Ok(Err(format!("{size} bytes are more than any state has")));
    }
    let bytes = object.bytes().await?;
    Ok(match snapshot::decode(&bytes, Some(cluster)) {
        Ok(config) if config.position == position => Ok(config),
        Ok(_) => Err("its name and its contents differ".to_owned()),
        Err(why) => Err(why.to_string()),
    })
}
