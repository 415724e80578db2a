//! Access to the directory or bucket that holds backups. Every call has a timeout.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: accesses directories and buckets, with timeouts"
)]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::ids::{ClusterId, ShardId};
use catena_snapshots::{Backend, with_causes, without_credentials};
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};
use prost::Message;

use crate::names::{CONFIGS, ConfigName, ShardObject};
use crate::objects::{self, OBJECT_BYTES_MAX};

/// Timeout of reading or writing one object. It allows 8 MiB at about 2 Mbit/s.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of a listing or of deleting [`DELETE_BATCH`] objects.
const BULK_TIMEOUT: Duration = Duration::from_secs(300);
const DELETE_BATCH: usize = 1000;

/// A failure to write or read a backup.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The address or its environment variables are invalid.
    #[error("invalid backup store {address:?}: {why}")]
    Address {
        /// The address without credentials.
        address: String,
        /// The problem and the expected form.
        why: String,
    },
    /// The store is unreachable, refused the request or timed out.
    #[error("the backup store is unavailable: {0}")]
    Unavailable(String),
    /// An object that the backup needs does not exist.
    #[error("{object} is missing")]
    Missing {
        /// The object's path in the store.
        object: String,
    },
    /// An object fails its checksum or cannot be decoded.
    #[error("{object} is corrupt: {why}")]
    Corrupt {
        /// The object's path in the store.
        object: String,
        /// A description of the corruption.
        why: String,
    },
    /// The backup is intact but does not cover the requested time or shard.
    #[error("{0}")]
    NotCovered(String),
    /// A node cannot read its replica, or a restore cannot use its temporary files.
    #[error("{0}")]
    Local(String),
}

impl BackupError {
    /// Returns the path of the missing or corrupt object, if that is the failure.
    #[must_use]
    pub fn object(&self) -> Option<&str> {
        match self {
            Self::Missing { object } | Self::Corrupt { object, .. } => Some(object),
            _ => None,
        }
    }
}

/// A directory or bucket with the backups of any number of clusters.
#[derive(Clone, Debug)]
pub struct BackupStore {
    backend: Backend,
}

/// An operation on the underlying store. Boxing it keeps one copy of the code that runs it.
type Operation<T> =
    Box<dyn FnOnce(Arc<dyn ObjectStore>) -> BoxFuture<'static, Result<T, Error>> + Send>;

impl BackupStore {
    /// Opens the store at an address as [`catena_snapshots::SnapshotStore::open`] does, without
    /// accessing it.
    ///
    /// # Errors
    /// [`BackupError::Address`].
    pub fn open(address: &str) -> Result<Self, BackupError> {
        let backend = Backend::from_environment(address).map_err(|why| BackupError::Address {
            address: without_credentials(address),
            why,
        })?;
        Ok(Self {
            backend: backend.with_fsync(),
        })
    }

    /// Returns the clusters that have a backup in the store.
    ///
    /// # Errors
    /// [`BackupError::Unavailable`].
    pub async fn clusters(&self) -> Result<Vec<ClusterId>, BackupError> {
        let list: Operation<_> =
            Box::new(|store| Box::pin(async move { store.list_with_delimiter(None).await }));
        let directories = self.run(BULK_TIMEOUT, list).await?.common_prefixes;
        let ids = directories.iter().filter_map(Path::filename);
        Ok(ids.filter_map(|name| name.parse().ok()).collect())
    }

    pub(crate) fn cluster(&self, cluster: ClusterId) -> ClusterStore {
        ClusterStore {
            store: self.clone(),
            cluster,
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        operation: Operation<T>,
    ) -> Result<T, BackupError> {
        let done = tokio::time::timeout(timeout, self.backend.run(operation)).await;
        let done = done.map_err(|_| format!("no response within {timeout:?}"));
        done.and_then(|done| done.map_err(|why| with_causes(&why)))
            .map_err(BackupError::Unavailable)
    }
}

/// A listed object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Listed<N> {
    pub(crate) name: N,
    pub(crate) bytes: u64,
}

/// The directory of one cluster in a store. Paths are relative to it.
#[derive(Clone, Debug)]
pub(crate) struct ClusterStore {
    store: BackupStore,
    pub(crate) cluster: ClusterId,
}

impl ClusterStore {
    /// Returns the path from the store's root, as errors show it.
    pub(crate) fn locate(&self, path: &str) -> String {
        format!("{}/{path}", self.cluster)
    }

    pub(crate) fn missing(&self, path: &str) -> BackupError {
        let object = self.locate(path);
        BackupError::Missing { object }
    }

    pub(crate) fn corrupt(&self, path: &str, why: impl ToString) -> BackupError {
        let (object, why) = (self.locate(path), why.to_string());
        BackupError::Corrupt { object, why }
    }

    /// Writes an encoded message atomically and durably. Returns the object's size.
    pub(crate) async fn put(&self, path: &str, payload: Vec<u8>) -> Result<u64, BackupError> {
        let path = self.locate(path);
        let sealed = objects::seal(&path, &payload);
        drop(payload);
        let bytes = sealed.len() as u64;
        let put: Operation<_> =
            Box::new(|store| Box::pin(async move { store.put(&path.into(), sealed.into()).await }));
        self.store.run(OBJECT_TIMEOUT, put).await.map(|_| bytes)
    }

    /// Reads an object and checks its checksum.
    pub(crate) async fn get<M: Message + Default>(&self, path: &str) -> Result<M, BackupError> {
        let bytes = self.get_bytes(path).await?;
        objects::open(&self.locate(path), &bytes).map_err(|why| self.corrupt(path, why))
    }

    async fn get_bytes(&self, path: &str) -> Result<Bytes, BackupError> {
        let location = Path::from(self.locate(path));
        let missing = self.missing(path);
        let too_large = self.corrupt(path, "it is larger than any backup object");
        let get: Operation<_> = Box::new(|store| {
            Box::pin(async move {
                match store.get(&location).await {
                    Err(Error::NotFound { .. }) => Ok(Err(missing)),
                    Ok(found) if found.meta.size > OBJECT_BYTES_MAX => Ok(Err(too_large)),
                    found => found?.bytes().await.map(Ok),
                }
            })
        });
        self.store.run(OBJECT_TIMEOUT, get).await?
    }

    /// Returns the Unix time at which an object was written, by the store's clock.
    pub(crate) async fn modified_ms(&self, path: &str) -> Result<u64, BackupError> {
        let location = Path::from(self.locate(path));
        let head: Operation<_> =
            Box::new(|store| Box::pin(async move { store.head(&location).await }));
        let modified = self.store.run(OBJECT_TIMEOUT, head).await?.last_modified;
        Ok(u64::try_from(modified.timestamp_millis()).unwrap_or(0))
    }

    /// Lists the objects of a directory whose names `parse` accepts and that sort after `offset`,
    /// in their order.
    pub(crate) async fn list<N: Ord + Send + 'static>(
        &self,
        directory: &str,
        offset: Option<String>,
        parse: fn(&str) -> Option<N>,
    ) -> Result<Vec<Listed<N>>, BackupError> {
        let directory = self.locate(directory);
        let offset = offset.map(|name| Path::from(format!("{directory}/{name}")));
        let list: Operation<Vec<_>> = Box::new(move |store| {
            Box::pin(async move {
                let directory = Path::from(directory);
                let objects = match &offset {
                    Some(offset) => store.list_with_offset(Some(&directory), offset),
                    None => store.list(Some(&directory)),
                };
                let named = objects.try_filter_map(|object| {
                    let name = object.location.filename().and_then(parse);
                    let bytes = object.size;
                    std::future::ready(Ok(name.map(|name| Listed { name, bytes })))
                });
                named.try_collect().await
            })
        });
        let mut listed = self.store.run(BULK_TIMEOUT, list).await?;
        listed.sort_unstable();
        Ok(listed)
    }

    /// Lists one kind of a shard's objects.
    pub(crate) async fn list_shard<N: ShardObject + Ord + Send + 'static>(
        &self,
        shard: ShardId,
        offset: Option<String>,
    ) -> Result<Vec<Listed<N>>, BackupError> {
        self.list(&N::directory(shard), offset, N::parse).await
    }

    pub(crate) async fn list_configs(&self) -> Result<Vec<ConfigName>, BackupError> {
        let listed = self.list(CONFIGS, None, ConfigName::parse).await?;
        Ok(listed.into_iter().map(|it| it.name).collect())
    }

    /// Deletes objects. One that another writer has deleted already is no error.
    pub(crate) async fn delete(&self, paths: Vec<String>) -> Result<(), BackupError> {
        for batch in paths.chunks(DELETE_BATCH) {
            let located = batch.iter().map(|path| Ok(self.locate(path).into()));
            let batch = stream::iter(located.collect::<Vec<_>>()).boxed();
            let delete: Operation<()> = Box::new(|store| {
                Box::pin(async move {
                    let mut results = store.delete_stream(batch);
                    while let Some(result) = results.next().await {
                        match result {
                            Ok(_) | Err(Error::NotFound { .. }) => {}
                            Err(why) => return Err(why),
                        }
                    }
                    Ok(())
                })
            });
            self.store.run(BULK_TIMEOUT, delete).await?;
        }
        Ok(())
    }
}
