//! A client that retries, and records the outcome of each write in the model.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{Batch, Cause, Client, Error, Options, ScanRange, ScanRow};
use catena_proto::config::key_after;
use catena_proto::limits::{BATCH_OPS_MAX, TTL_MAX};

use super::model::{Change, Model, Put, Row, Rows, Ttl, Value};
use super::verdict::Observations;
use super::{Abort, Cluster};

/// The time after which an operation that has not succeeded ends the run as stalled. It exceeds
/// every latency bound in `verdict`, so that an operation that is merely slow is reported with its
/// latency.
const STALL_AFTER: Duration = Duration::from_secs(90);
/// The timeout of one attempt.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between attempts, and between polls of a condition.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The duration of [`Ttl::Short`].
pub(super) const SHORT_TTL: Duration = Duration::from_secs(1);
/// The duration of [`Ttl::Long`].
const LONG_TTL: Duration = Duration::from_secs(TTL_MAX.as_secs() / 2);

/// Repeats `attempt` until it succeeds. After `STALL_AFTER`, fails with a stall that names `what`.
pub(super) async fn retry<T, E: Display>(
    what: &str,
    attempt: impl AsyncFn() -> Result<T, E>,
) -> Result<T, Abort> {
    retry_for(STALL_AFTER, what, attempt).await
}

/// Repeats `attempt` until it succeeds or `limit` has passed.
pub(super) async fn retry_for<T, E: Display>(
    limit: Duration,
    what: &str,
    attempt: impl AsyncFn() -> Result<T, E>,
) -> Result<T, Abort> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(why) if began.elapsed() > limit => {
                return Err(Abort::Stalled(format!("{what}, after {limit:?}: {why}")));
            }
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
    }
}

/// The client through which the phases access the cluster, with the model of the expected contents.
/// It is not thread-safe: all its users run on one task.
pub(super) struct Store<'a> {
    client: Client,
    /// A separate client for the latency probes, so that they do not queue behind the load.
    probe_client: Client,
    pub(super) model: RefCell<Model>,
    pub(super) observations: &'a RefCell<Observations>,
    seeds: Cell<u64>,
}

/// The client that sends a request: that of the load, or that of the latency probes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Via {
    Load,
    Probe,
}

impl<'a> Store<'a> {
    pub(super) async fn connect(
        cluster: &Cluster<'_>,
        observations: &'a RefCell<Observations>,
    ) -> Result<Self, Abort> {
        let connect = async || {
            let nodes = cluster.nodes().into_iter();
            let endpoints = nodes.map(|node| cluster.testbed.address(node).grpc.to_string());
            let options = Options {
                timeout: ATTEMPT_TIMEOUT,
                ..Options::default()
            };
            Client::connect(endpoints, options).await
        };
        Ok(Self {
            client: retry("connecting", &connect).await?,
            probe_client: retry("connecting", &connect).await?,
            model: RefCell::default(),
            observations,
            seeds: Cell::new(0),
        })
    }

    pub(super) const fn client(&self, via: Via) -> &Client {
        match via {
            Via::Load => &self.client,
            Via::Probe => &self.probe_client,
        }
    }

    /// Returns a put of a new, unique value of `len` bytes. `len` must be at least 8.
    pub(super) fn put(&self, key: String, len: usize, ttl: Ttl) -> Change {
        let seed = self.seeds.replace(self.seeds.get() + 1);
        let value = Value { seed, len };
        Change {
            key: key.into(),
            put: Some(Put { value, ttl }),
        }
    }

    /// Writes `changes` atomically, retrying until the write is acknowledged. The keys must be
    /// distinct and in one shard.
    pub(super) async fn write(&self, via: Via, changes: &[Change]) -> Result<(), Abort> {
        retry("a write", async || self.attempt(via, changes).await).await
    }

    /// Like [`Self::write`], but returns `false` if a disk is full.
    pub(super) async fn write_unless_full(&self, changes: &[Change]) -> Result<bool, Abort> {
        let attempt = async || match self.attempt(Via::Load, changes).await {
            Ok(()) => Ok(true),
            Err(error) if is_full(&error) => Ok(false),
            Err(error) => Err(error),
        };
        retry("a write", attempt).await
    }

    async fn attempt(&self, via: Via, changes: &[Change]) -> Result<(), Error> {
        let result = send(self.client(via), changes).await;
        let mut model = self.model.borrow_mut();
        let writes = &mut self.observations.borrow_mut().writes;
        match &result {
            Ok(()) => {
                writes.acknowledged += 1;
                for change in changes {
                    model.on_acknowledged(change);
                    writes.keys_put += u64::from(change.put.is_some());
                    writes.keys_deleted += u64::from(change.put.is_none());
                    writes.value_bytes += change.put.map_or(0, |put| put.value.len as u64);
                }
            }
            Err(Error::Unknown(_)) => {
                writes.unknown += 1;
                changes.iter().for_each(|change| model.on_unknown(change));
            }
            Err(error) => {
                let only_deletes = changes.iter().all(|change| change.put.is_none());
                writes.failed += 1;
                writes.refused += u64::from(is_full(error));
                writes.deletes_refused += u64::from(is_full(error) && only_deletes);
            }
        }
        result
    }

    /// Returns the rows of a range, without comparing them with the model.
    pub(super) async fn scan(&self, via: Via, range: ScanRange) -> Result<Vec<ScanRow>, Abort> {
        let attempt = async || {
            let (mut scan, mut rows) = (self.client(via).scan(range.clone()), Vec::new());
            while let Some(page) = scan.next_page().await? {
                rows.extend(page);
            }
            Ok::<_, Error>(rows)
        };
        retry("a scan", attempt).await
    }

    /// Returns the first `count` keys under `prefix`, and compares their rows with the model. Only
    /// the caller may write under that prefix.
    pub(super) async fn first_keys(&self, prefix: &str, count: usize) -> Result<Vec<Bytes>, Abort> {
        let range = ScanRange::prefix(prefix.to_owned()).limited(count as u64);
        let found = self.scan(Via::Load, range.clone()).await?;
        let end = match found.last() {
            Some(last) if found.len() == count => Some(key_after(&last.key)),
            _ => range.end,
        };
        let rows = found.iter();
        let rows = rows.map(|r| row(&r.key, &r.value, r.ttl.is_some(), r.version.get()));
        let rows: Rows = rows.collect();
        self.check("a scan", &range.start, end.as_deref(), &rows);
        Ok(rows.into_keys().collect())
    }

    /// Compares the rows of `start..end` with the model, and records each mismatch. `location`
    /// names the source of the rows in the message.
    pub(super) fn check(&self, location: &str, start: &[u8], end: Option<&[u8]>, rows: &Rows) {
        let mismatches = self.model.borrow().mismatches(start, end, rows);
        let mut observations = self.observations.borrow_mut();
        observations.on_mismatches(location, &mismatches);
    }

    /// Deletes the keys under `prefix`, which must lie in one shard. A key is kept if `keep`
    /// returns true for its index in key order.
    pub(super) async fn delete_prefix(
        &self,
        prefix: &str,
        keep: impl Fn(usize) -> bool,
    ) -> Result<(), Abort> {
        let range = ScanRange::prefix(prefix.to_owned()).keys_only();
        let rows = self.scan(Via::Load, range).await?.into_iter().enumerate();
        let doomed = rows.filter(|(position, _)| !keep(*position));
        let deletes: Vec<_> = doomed.map(|(_, row)| Change::delete(row.key)).collect();
        for batch in deletes.chunks(BATCH_OPS_MAX) {
            self.write(Via::Load, batch).await?;
        }
        Ok(())
    }
}

/// Converts a row of a response. The key is copied, or it would keep the whole response in memory.
pub(super) fn row(key: &[u8], value: &[u8], has_ttl: bool, version: u64) -> (Bytes, Row) {
    let row = Row {
        value: Value::identify(value),
        has_ttl,
        version,
    };
    (Bytes::copy_from_slice(key), row)
}

fn is_full(error: &Error) -> bool {
    matches!(error, Error::Failed(Cause::ReadOnly(_)))
}

/// Sends `changes` as a batch. A single delete, or a single put without a TTL, is sent as a plain
/// request instead, which exercises a different code path.
async fn send(client: &Client, changes: &[Change]) -> Result<(), Error> {
    match changes {
        [Change { key, put: None }] => return client.delete(key.clone()).await.map(drop),
        [
            Change {
                key,
                put: Some(put),
            },
        ] if put.ttl == Ttl::None => {
            return client
                .put(key.clone(), put.value.to_bytes())
                .await
                .map(drop);
        }
        _ => {}
    }
    let empty = Batch::new().within_one_shard();
    let batch = changes.iter().fold(empty, |batch, change| {
        let key = change.key.clone();
        let Some(Put { value, ttl }) = change.put else {
            return batch.delete(key);
        };
        match ttl {
            Ttl::None => batch.put(key, value.to_bytes()),
            Ttl::Short => batch.put_with_ttl(key, value.to_bytes(), SHORT_TTL),
            Ttl::Long => batch.put_with_ttl(key, value.to_bytes(), LONG_TTL),
        }
    });
    client.batch(batch).await.map(drop)
}
