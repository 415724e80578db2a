//! The [`Client`] handle and its basic operations.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::WriteResponse;
use catena_proto::config::{ChainConfig, KeyRange, NodeInfo};
use catena_proto::ids::{ClusterId, NodeId, ShardId};
use catena_proto::limits::BATCH_OPS_MAX;
use catena_proto::op::{Expect, Outcome, WriteOp};
use catena_proto::wire;
use futures::{StreamExt, TryStreamExt, stream};

use crate::audit::OperationRecord;
use crate::batch::Batch;
use crate::call::request::{Consistency, ScanRange, at_least_spans_shards};
use crate::call::response::{Counter, Deleted, Location, ScanRow, Swap, Value, Written};
use crate::context::ClientContext;
use crate::limits::CONCURRENT_READS_MAX;
use crate::plan::retry::Kind;
use crate::routing::discovery::{self, ClientInner};
use crate::scan::Scan;
use crate::walk::Walk;
use crate::watch::{Watch, WatchRange};
use crate::{Cause, Connector, Error, Options};

/// A handle to a Catena cluster.
///
/// Clones are cheap and share connections, routes and sessions. Use one client for all tasks in a
/// process: concurrent requests are then batched into shared frames.
///
/// ```no_run
/// # async fn example() -> Result<(), catena_client::Error> {
/// use catena_client::{Client, Expect, Options, Swap};
///
/// let client = Client::connect(["127.0.0.1:7101"], Options::default()).await?;
/// let written = client.put("color", "green").await?;
/// let swap = client.compare_and_swap("color", Expect::Version(written.version), "blue").await?;
/// assert!(matches!(swap, Swap::Swapped(_)));
/// let value = client.get("color").await?.expect("the key was just written");
/// assert_eq!(&value.value[..], b"blue");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<ClientInner>,
}

impl Client {
    /// Connects to a cluster. `endpoints` are the `host:port` addresses of nodes or masters, and
    /// one live endpoint is enough.
    ///
    /// The client's background tasks run on the current Tokio runtime. Connections are plaintext,
    /// unless an endpoint is `https://host:port`; [`Client::builder`] sets CAs and credentials.
    ///
    /// # Errors
    /// - [`Cause::Unreachable`]: no endpoint responds within [`Options::connect_timeout`].
    /// - [`Cause::ForeignCluster`]: the endpoints do not belong to [`Options::cluster`].
    /// - [`Cause::Refused`]: TLS or authentication fails; see [`Error::security`].
    /// - [`Cause::Invalid`]: there is no endpoint, or one is not `host:port`.
    pub async fn connect<E>(endpoints: E, options: Options) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        Self::connect_with(&Connector::default(), endpoints, options).await
    }

    pub(crate) async fn connect_with(
        connector: &Connector,
        endpoints: Vec<String>,
        options: Options,
    ) -> Result<Self, Error> {
        let inner = Arc::new(discovery::connect(connector, endpoints, options).await?);
        Ok(Self { inner })
    }

    pub(crate) fn shared(&self) -> &ClientContext {
        &self.inner.shared
    }

    /// Reads a key linearizably. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Always [`Error::Failed`], because a read has no effect.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.shared()
            .get(key.into(), Consistency::Linearizable)
            .await
    }

    /// Reads a key at the given consistency level. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Always [`Error::Failed`]; [`Cause::TooStale`] if no member can meet the bound of a stale
    /// read.
    pub async fn get_with(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<Option<Value>, Error> {
        self.shared().get(key.into(), consistency).await
    }

    /// Reads several keys concurrently and returns the results in the order of the keys.
    ///
    /// Each key is read independently. Use [`Batch::read`] to read several keys atomically.
    ///
    /// # Errors
    /// As [`Client::get_with`], for the first key that fails.
    pub async fn get_many<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        consistency: Consistency,
    ) -> Result<Vec<Option<Value>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let reads = keys.iter().cloned();
        let reads = reads.map(|key| self.shared().get(key, consistency));
        // Concurrent reads share frames.
        let rows = stream::iter(reads).buffered(CONCURRENT_READS_MAX);
        let rows = rows.try_collect().await;
        if matches!(consistency, Consistency::AtLeast(seq) if seq != crate::Seq::ZERO) {
            // Checked after the reads, when all routes are known. It takes precedence over their
            // errors, which a version of another shard may have caused.
            let shard = |key: &Bytes| {
                self.shared()
                    .topology
                    .chain_for(key)
                    .map(|chain| chain.shard)
            };
            if let Some(pair) = keys
                .windows(2)
                .find(|pair| shard(&pair[0]) != shard(&pair[1]))
            {
                let [one, other] = [&pair[0], &pair[1]].map(|key| String::from_utf8_lossy(key));
                let why = format!("{one:?} and {other:?} are in different shards");
                return Err(Error::Failed(Cause::Invalid(at_least_spans_shards(&why))));
            }
        }
        rows
    }

    /// Sets a key's value and removes any TTL.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Written, Error> {
        let value = value.into();
        let WriteResponse { shard, outcome, .. } = self
            .shared()
            .write(key.into(), WriteOp::Put { value })
            .await?;
        written(shard, outcome)
    }

    /// Deletes a key. A missing key is not an error; see [`Deleted::existed`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Deleted, Error> {
        let WriteResponse { shard, outcome, .. } =
            self.shared().write(key.into(), WriteOp::Delete).await?;
        match outcome {
            Outcome::Deleted { version, existed } => Ok(Deleted {
                version,
                existed,
                shard,
            }),
            other => Err(unexpected(other)),
        }
    }

    /// Sets a key's value and removes any TTL, if `expect` holds.
    ///
    /// # Errors
    /// See [`Error`]. A failed condition is [`Swap::Mismatch`], not an error.
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expect: Expect,
        value: impl Into<Bytes>,
    ) -> Result<Swap, Error> {
        let value = value.into();
        let write = WriteOp::Cas { expect, value };
        let WriteResponse { shard, outcome, .. } = self.shared().write(key.into(), write).await?;
        match outcome {
            Outcome::CasFailed { actual } => Ok(Swap::Mismatch { actual, shard }),
            outcome => written(shard, outcome).map(Swap::Swapped),
        }
    }

    /// Atomically adds `by` to a value that is a signed 64-bit decimal integer. A missing key
    /// counts as 0, and the TTL is kept.
    ///
    /// # Errors
    /// See [`Error`]. Nothing is changed after [`Cause::NotANumber`] or [`Cause::Overflow`].
    pub async fn increment(&self, key: impl Into<Bytes>, by: i64) -> Result<Counter, Error> {
        let WriteResponse { shard, outcome, .. } = self
            .shared()
            .write(key.into(), WriteOp::Incr { by })
            .await?;
        match outcome {
            Outcome::Incremented { version, value } => Ok(Counter {
                value,
                version,
                shard,
            }),
            other => Err(unexpected(other)),
        }
    }

    /// Atomically appends to a key's value. A missing key counts as empty, and the TTL is kept.
    ///
    /// # Errors
    /// See [`Error`]. Nothing is changed after [`Cause::ValueTooLarge`].
    pub async fn append(
        &self,
        key: impl Into<Bytes>,
        suffix: impl Into<Bytes>,
    ) -> Result<Written, Error> {
        let suffix = suffix.into();
        let WriteResponse { shard, outcome, .. } = self
            .shared()
            .write(key.into(), WriteOp::Append { suffix })
            .await?;
        written(shard, outcome)
    }

    /// Deletes all keys in a range and returns their number.
    ///
    /// This is not atomic: it scans the range and deletes in batches, so keys that are written
    /// concurrently may survive. The cluster records the time, the caller and the count, which
    /// `catena events` shows. A Redis collection counts as one key, whose other rows the cluster
    /// removes afterwards.
    ///
    /// # Errors
    /// See [`Error`]. Once a key has been deleted, every error is [`Error::Unknown`], because
    /// [`Error::Failed`] promises that nothing was done. Retrying is safe.
    pub async fn delete_range(&self, range: ScanRange) -> Result<u64, Error> {
        let mut deleted = 0;
        let result = self.delete_range_with_progress(range, |count| deleted = count);
        result.await.map_err(|error| match error {
            Error::Failed(cause) if deleted > 0 => Error::Unknown(cause),
            error => error,
        })
    }

    /// Like [`Client::delete_range`], and calls `progress` with the number of keys removed so far.
    ///
    /// # Errors
    /// The error of the request that failed. The keys reported to `progress` stay removed.
    pub async fn delete_range_with_progress(
        &self,
        range: ScanRange,
        progress: impl FnMut(u64),
    ) -> Result<u64, Error> {
        let keys = KeyRange {
            start: range.start.clone(),
            end: range.end.clone(),
        };
        let mut walk = Walk::of_scan(self, range.keys_only());
        while let Some(page) = walk.next_keys().await? {
            if let Some(first) = page.first() {
                let mut record = OperationRecord::begin_delete(self, keys, first.key.clone()).await;
                let deleting = self.delete_pages(Some(page), walk, &mut record, progress);
                let deleted = deleting.await;
                record.end(deleted.is_ok()).await;
                return deleted;
            }
        }
        Ok(0)
    }

    /// Deletes the keys of `page`, and the rest of `walk`.
    async fn delete_pages(
        &self,
        mut page: Option<Vec<ScanRow>>,
        mut walk: Walk,
        record: &mut OperationRecord<'_>,
        mut progress: impl FnMut(u64),
    ) -> Result<u64, Error> {
        let mut deleted = 0;
        while let Some(rows) = page {
            // A page lies in one shard, unless that has been split since it was read.
            let mut batches: Vec<_> = rows.chunks(BATCH_OPS_MAX).rev().collect();
            while let Some(rows) = batches.pop() {
                let keys = rows.iter().map(|row| row.key.clone());
                // Not `within_one_shard`, which would keep the shard from being split automatically.
                let batch = keys.fold(Batch::new(), Batch::delete);
                match self.batch(batch).await {
                    Err(error)
                        if rows.len() > 1 && matches!(error.cause(), Cause::CrossShard(_)) =>
                    {
                        let (first, second) = rows.split_at(rows.len() / 2);
                        batches.extend([second, first]);
                        continue;
                    }
                    result => result?,
                };
                deleted += rows.len() as u64;
                progress(deleted);
                record.progress(deleted).await;
            }
            page = walk.next_keys().await?;
        }
        Ok(deleted)
    }

    /// Returns a scan over a range of keys, in key order and across shards. Pages are fetched on
    /// demand.
    ///
    /// ```no_run
    /// # async fn example(client: catena_client::Client) -> Result<(), catena_client::Error> {
    /// use catena_client::ScanRange;
    ///
    /// let mut scan = client.scan(ScanRange::prefix("user/").limited(100));
    /// while let Some(row) = scan.next().await? {
    ///     println!("{:?} = {:?}", row.key, row.value);
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn scan(&self, range: ScanRange) -> Scan {
        Scan::new(self.clone(), range)
    }

    /// Streams the committed changes to a range of keys until the [`Watch`] is dropped.
    ///
    /// Each change is delivered exactly once, in commit order within its shard, even across
    /// failovers and broken connections. Every write that is acknowledged after this call returns
    /// is included.
    ///
    /// ```no_run
    /// # async fn example(client: catena_client::Client) -> Result<(), catena_client::Error> {
    /// use catena_client::WatchRange;
    ///
    /// let mut watch = client.watch(WatchRange::prefix("user/")).await?;
    /// loop {
    ///     for event in watch.next().await? {
    ///         println!("{:?} {:?}", event.key, event.now);
    ///     }
    ///     // Store `watch.token()` to resume from here, even in another process.
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Always [`Error::Failed`]. [`Cause::Compacted`] if the start position is older than the
    /// retained log, and [`Cause::OutOfRange`] if it does not exist.
    pub async fn watch(&self, range: WatchRange) -> Result<Watch, Error> {
        Watch::begin(self.clone(), range).await
    }

    /// Returns a node's status. Only that node has to be reachable.
    ///
    /// # Errors
    /// [`Cause::Unreachable`] if the node is unknown or does not respond.
    pub async fn node_status(&self, node: NodeId) -> Result<wire::NodeStatusResponse, Error> {
        self.shared().node_status(node).await
    }

    /// Loads the routes of all shards. Otherwise the client loads routes as it needs them.
    ///
    /// # Errors
    /// [`Cause::Unreachable`] if no node responds.
    pub async fn learn_all_routes(&self) -> Result<(), Error> {
        let deadline = self.shared().begin(Kind::Repeatable).deadline();
        self.shared().learn_routes(&KeyRange::all(), deadline).await
    }

    /// Returns the ID of the cluster that this client connected to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.shared().topology.env().cluster
    }

    /// Returns the cached chain configurations, ordered by start key. Call
    /// [`Client::learn_all_routes`] first for a complete list.
    #[must_use]
    pub fn chains(&self) -> Vec<ChainConfig> {
        self.shared()
            .topology
            .with_table(|table| table.chains().cloned().collect())
    }

    /// Returns the shard that holds `key`, or `None` if the client has not needed its route yet.
    #[must_use]
    pub fn locate(&self, key: &[u8]) -> Option<Location> {
        self.shared().topology.with_table(|table| {
            let chain = &table.route_for(key)?.chain;
            Some(Location {
                shard: chain.shard,
                recovered: chain.recovered,
                has_version_target: !chain.version_target.is_zero(),
            })
        })
    }

    /// Returns the nodes that this client knows from its routes.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.shared()
            .topology
            .with_table(|table| table.nodes().values().cloned().collect())
    }

    /// Closes the client's sessions, which frees their memory on the nodes immediately instead of
    /// after ten idle minutes. Connections close when the last clone is dropped.
    pub async fn close(self) {
        self.shared().close_sessions().await;
    }
}

pub(crate) fn written(shard: ShardId, outcome: Outcome) -> Result<Written, Error> {
    match outcome {
        Outcome::Written { version } => Ok(Written { version, shard }),
        other => Err(unexpected(other)),
    }
}

/// Converts an outcome that is an error, or that does not match the request, to an [`Error`].
pub(crate) fn unexpected(outcome: Outcome) -> Error {
    match outcome {
        Outcome::NotANumber => Error::Failed(Cause::NotANumber),
        Outcome::Overflow => Error::Failed(Cause::Overflow),
        Outcome::ValueTooLarge => Error::Failed(Cause::ValueTooLarge),
        // Something was executed, so this must not be reported as a definite failure.
        other => Error::Unknown(Cause::Internal(format!(
            "the node returned the outcome of a different operation: {other:?}"
        ))),
    }
}
