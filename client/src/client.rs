//! The handle that programs hold: one method per operation.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::WriteResponse;
use catena_proto::config::{ChainConfig, KeyRange, NodeInfo};
use catena_proto::ids::{ClusterId, NodeId, ShardId};
use catena_proto::limits::BATCH_OPS_MAX;
use catena_proto::op::{Expect, Outcome, WriteOp};
use catena_proto::wire;
use futures::{StreamExt, TryStreamExt};

use crate::batch::Batch;
use crate::context::Shared;
use crate::limits::READS_AT_ONCE;
use crate::plan::retry::Kind;
use crate::request::{Consistency, ScanRange, of_one_shard};
use crate::response::{Counter, Deleted, Swap, Value, Written};
use crate::routing::discovery::{self, Core};
use crate::scan::Scan;
use crate::watch::{Watch, WatchRange};
use crate::{Cause, Error, Options};

/// A connection to a cluster; cheap to clone, and made to be shared.
///
/// Many tasks that share one client fill its frames; a client each would send
/// them one by one.
///
/// ```no_run
/// # async fn example() -> Result<(), catena_client::Error> {
/// use catena_client::{Client, Expect, Options, Swap};
///
/// let client = Client::connect(["127.0.0.1:7101"], Options::default()).await?;
/// let written = client.put("colour", "green").await?;
/// let swap = client.compare_and_swap("colour", Expect::Version(written.version), "blue").await?;
/// assert!(matches!(swap, Swap::Swapped(_)));
/// let value = client.get("colour").await?.expect("it was just written");
/// assert_eq!(&value.value[..], b"blue");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    core: Arc<Core>,
}

impl Client {
    /// Finds the cluster behind any one live endpoint (`host:port`, of nodes or masters).
    ///
    /// # Errors
    /// [`Cause::Unreachable`] when no endpoint answers in `options.connect_timeout`,
    /// [`Cause::ForeignCluster`] when one does that belongs to another cluster than `options.cluster`,
    /// [`Cause::Invalid`] when an endpoint is not `host:port`.
    pub async fn connect<E>(endpoints: E, options: Options) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        let core = Arc::new(discovery::connect(endpoints, options).await?);
        Ok(Self { core })
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.core.shared
    }

    /// Reads a key, linearizably; `None` when it does not exist.
    ///
    /// # Errors
    /// Always [`Error::Failed`]: a read changes nothing.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.shared()
            .get(key.into(), Consistency::Linearizable)
            .await
    }

    /// Reads a key with the guarantee asked for.
    ///
    /// # Errors
    /// Always [`Error::Failed`]; [`Cause::TooStale`] when a stale read's bound cannot be kept.
    pub async fn get_with(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<Option<Value>, Error> {
        self.shared().get(key.into(), consistency).await
    }

    /// Reads several keys, each by itself: [`Batch::read`](crate::Batch::read) tells what they held at one moment.
    /// The answers are in the order of the keys.
    ///
    /// # Errors
    /// As [`Client::get_with`], of the first key that has no answer.
    pub async fn get_many<K: Into<Bytes>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        consistency: Consistency,
    ) -> Result<Vec<Option<Value>>, Error> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let reads = keys.iter().cloned();
        let reads = reads.map(|key| self.shared().get(key, consistency));
        // What is asked at once shares frames.
        let rows = futures::stream::iter(reads).buffered(READS_AT_ONCE);
        let rows = rows.try_collect().await;
        if matches!(consistency, Consistency::AtLeast(_)) {
            // By now every chain is known, and a version of another one may be what there was no answer to.
            let shard = |key: &Bytes| self.shared().topology.lane(key).map(|lane| lane.shard);
            if let Some(pair) = keys
                .windows(2)
                .find(|pair| shard(&pair[0]) != shard(&pair[1]))
            {
                let [one, other] = [&pair[0], &pair[1]].map(|key| String::from_utf8_lossy(key));
                let why = format!("{one:?} and {other:?} lie in different shards");
                return Err(Error::Failed(Cause::Invalid(of_one_shard(&why))));
            }
        }
        rows
    }

    /// Sets a key's value.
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

    /// Removes a key; a missing one is no error.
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

    /// Sets a key's value if `expect` holds.
    ///
    /// # Errors
    /// See [`Error`]; a condition that does not hold is [`Swap::Mismatch`], no error.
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

    /// Adds `by` to a decimal 64-bit integer; a missing key counts as 0.
    ///
    /// # Errors
    /// See [`Error`]; [`Cause::NotANumber`] and [`Cause::Overflow`] change nothing.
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

    /// Appends to a key's value; a missing key counts as empty.
    ///
    /// # Errors
    /// See [`Error`]; [`Cause::ValueTooLarge`] changes nothing.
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

    /// Removes every key of a range that a scan finds, and tells how many. Each page of them goes at once; keys that are
    /// written meanwhile may go or stay.
    ///
    /// # Errors
    /// See [`Error`]. Once a key has been removed, every error is [`Error::Unknown`], because
    /// [`Error::Failed`] promises that nothing was done. It is safe to call this again.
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
        mut progress: impl FnMut(u64),
    ) -> Result<u64, Error> {
        let mut deleted = 0;
        let mut scan = self.scan(range.keys_only());
        while let Some(rows) = scan.next_page().await? {
            // A page is of one shard.
            for rows in rows.chunks(BATCH_OPS_MAX) {
                let keys = rows.iter().map(|row| row.key.clone());
                self.batch(keys.fold(Batch::new(), Batch::delete)).await?;
                deleted += rows.len() as u64;
                progress(deleted);
            }
        }
        Ok(deleted)
    }

    /// Visits keys in order, over shards, a page at a time.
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

    /// Tells what becomes of keys, in the order in which it was committed, until it is dropped: over fail-overs,
    /// changes of chains and broken connections, nothing lost, doubled or out of order.
    ///
    /// When this returns the watch has found its place: whatever is acknowledged from then on will be told.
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
    ///     // Keep `watch.token()`: another watch goes on from there, in this process or in a later one.
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Always [`Error::Failed`]. [`Cause::Compacted`] when the position is older than what is kept, [`Cause::OutOfRange`]
    /// when there is no such position.
    pub async fn watch(&self, range: WatchRange) -> Result<Watch, Error> {
        Watch::begin(self.clone(), range).await
    }

    /// What a node says about itself; it needs no other process to answer.
    ///
    /// # Errors
    /// [`Cause::Unreachable`] when the node is not known or does not answer.
    pub async fn node_status(&self, node: NodeId) -> Result<wire::NodeStatusResponse, Error> {
        self.shared().node_status(node).await
    }

    /// Learns every route of the cluster, page by page (a client otherwise learns only what it uses).
    ///
    /// # Errors
    /// [`Cause::Unreachable`] when no node answers.
    pub async fn learn_all_routes(&self) -> Result<(), Error> {
        let deadline = self.shared().begin(Kind::Repeatable).deadline();
        self.shared().learn_routes(&KeyRange::all(), deadline).await
    }

    /// The cluster, as pinned at the first contact.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.shared().topology.ground().cluster
    }

    /// The chains known to this client, in the order of their ranges.
    #[must_use]
    pub fn chains(&self) -> Vec<ChainConfig> {
        self.shared()
            .topology
            .look(|table| table.chains().cloned().collect())
    }

    /// The nodes known to this client.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeInfo> {
        self.shared()
            .topology
            .look(|table| table.nodes().values().cloned().collect())
    }

    /// Closes the sessions, so that their memory is given back at once. Without it they end by
    /// themselves when they have been idle for long. Connections close with the last clone.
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

/// An outcome that is an error to the caller, or that does not belong to what was asked.
pub(crate) fn unexpected(outcome: Outcome) -> Error {
    match outcome {
        Outcome::NotANumber => Error::Failed(Cause::NotANumber),
        Outcome::Overflow => Error::Failed(Cause::Overflow),
        Outcome::ValueTooLarge => Error::Failed(Cause::ValueTooLarge),
        // Something was done, but not what was asked: nobody may take it for a failure.
        other => Error::Unknown(Cause::Internal(format!(
            "the node answered with the outcome of another operation: {other:?}"
        ))),
    }
}
