//! Interactive transactions: a closure reads and buffers writes, and one batch then validates the
//! reads and applies the writes. Nodes keep no state for a transaction until that batch.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the deadline, and delays after conflicts"
)]

mod footprint;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::footprint::{Footprint, Scanned, up_to};
use crate::limits::TRANSACTION_SCAN_ROWS_MAX;
use crate::{
    BatchOutcome, Cause, Client, Consistency, Error, KeyRange, ScanRange, ScanRow, Seq, ShardId,
    Value,
};

/// The handle through which one run of a [`Client::transact`] closure reads and writes.
///
/// Reads see the transaction's own writes, which have version 0, and a repeated read returns the
/// same row. Writes are buffered until the commit. Clones share that state, and have no effect
/// once the closure has returned.
#[derive(Clone, Debug)]
pub struct Transaction {
    client: Client,
    footprint: Arc<Mutex<Footprint>>,
}

impl Client {
    /// Runs `body` as a strictly serializable transaction over any shards, and returns its result.
    ///
    /// If `body` returns `Ok`, its writes are applied atomically; otherwise none is. If anything
    /// that it has read has changed by then, `body` runs again, so it must have no other effects.
    /// A run may see rows that never existed together, but the result of such a run is never
    /// returned, not even an error. All reads and writes must fit in one [`Batch`](crate::Batch).
    ///
    /// ```no_run
    /// # async fn example(client: catena_client::Client) -> Result<(), catena_client::Error> {
    /// let renamed = client.transact(|tx| async move {
    ///     let Some(row) = tx.get("draft").await? else {
    ///         return Ok(false);
    ///     };
    ///     tx.delete("draft");
    ///     tx.put("published", row.value);
    ///     Ok::<_, catena_client::Error>(true)
    /// });
    /// println!("renamed: {}", renamed.await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The error of `body`, or that of [`Client::batch`]. After [`Error::Unknown`], `body` is not
    /// run again. No run starts after [`Options::timeout`](crate::Options::timeout): conflicts
    /// until then end with [`Cause::TimedOut`], which is definite and retryable.
    pub async fn transact<T, E, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let (shared, began) = (self.shared(), Instant::now());
        let env = shared.topology.env();
        let (timeout, random) = (env.options.timeout, || env.seeds.next() as u16);
        let mut delay = (shared.contention.lock()).first_delay(shared.uptime(), random());
        let mut conflicts = 0_u64;
        loop {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let run_began = Instant::now();
            let transaction = Transaction {
                client: self.clone(),
                footprint: Arc::default(),
            };
            let result = body(transaction.clone()).await;
            if transaction.commit(result.is_ok()).await? {
                shared.contention.lock().committed(shared.uptime());
                return result;
            }
            conflicts += 1;
            let (took, age) = (run_began.elapsed(), began.elapsed());
            delay = (shared.contention.lock()).conflicted(shared.uptime(), took, age, random());
            if age >= timeout {
                let why =
                    format!("other writes changed what the transaction read, {conflicts} times");
                let (after, last) = (timeout, Some(why));
                return Err(Error::Failed(Cause::TimedOut { after, last }).into());
            }
            delay = delay.min(timeout - age);
        }
    }
}

impl Transaction {
    /// Reads a key. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        let mut rows = self.read(vec![key.into()]).await?;
        Ok(rows.pop().flatten())
    }

    /// Reads several keys concurrently and returns the results in the order of the keys.
    ///
    /// # Errors
    /// As [`Client::get_many`].
    pub fn get_many<K: Into<Bytes>, I: IntoIterator<Item = K>>(
        &self,
        keys: I,
    ) -> impl Future<Output = Result<Vec<Option<Value>>, Error>> + Send + use<'_, K, I> {
        self.read(keys.into_iter().map(Into::into).collect())
    }

    async fn read(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Value>>, Error> {
        let mut unread = keys.clone();
        unread.retain(|key| self.footprint.lock().get(key).is_none());
        let rows = (self.client).get_many(unread.clone(), Consistency::Linearizable);
        let rows = rows.await?;
        let mut footprint = self.footprint.lock();
        for (key, row) in unread.into_iter().zip(rows) {
            footprint.record_read(key, row);
        }
        let rows = keys.iter().map(|key| footprint.get(key).flatten().cloned());
        Ok(rows.collect())
    }

    /// Reads a range, with its limit and direction. The transaction conflicts with any write to
    /// the keys that the scan has passed, including the creation of a key. The range's consistency
    /// level and snapshot flag are ignored.
    ///
    /// # Errors
    /// As [`Scan::next`](crate::Scan::next); [`Cause::Invalid`] for more than 10,000 rows.
    pub async fn scan(&self, range: ScanRange) -> Result<Vec<ScanRow>, Error> {
        let limit = range.limit.and_then(|limit| usize::try_from(limit).ok());
        let limit = (limit.unwrap_or(usize::MAX)).min(TRANSACTION_SCAN_ROWS_MAX + 1);
        let (start, end) = (range.start, range.end);
        let (mut rest, mut rows) = (KeyRange { start, end }, Vec::new());
        while rows.len() < limit && !rest.is_empty() {
            let part = self.scan_part(rest.clone(), limit - rows.len(), range.reverse);
            let part = part.await?;
            rows.extend(part.rows);
            match (range.reverse, part.covered.end) {
                (true, _) => rest.end = Some(part.covered.start),
                (false, Some(end)) => rest.start = end,
                (false, None) => break,
            }
        }
        if rows.len() > TRANSACTION_SCAN_ROWS_MAX {
            return Err(Error::Failed(Cause::Invalid(format!(
                "a scan in a transaction returns at most {TRANSACTION_SCAN_ROWS_MAX} rows; narrow \
                 the range or set a limit"
            ))));
        }
        let row = |(key, row): (Bytes, Value)| ScanRow {
            key,
            value: if range.keys_only {
                Bytes::new()
            } else {
                row.value
            },
            version: row.version,
            ttl: row.ttl,
            shard: row.shard,
            freshness: None,
        };
        Ok(rows.into_iter().map(row).collect())
    }

    /// Reads at most `limit` rows from one end of `range`. It may stop early, because earlier reads
    /// hide keys that were created since.
    async fn scan_part(
        &self,
        range: KeyRange,
        limit: usize,
        reverse: bool,
    ) -> Result<Scanned, Error> {
        let wanted = limit + self.footprint.lock().deletes_in(&range);
        // A later `get` needs the values, so this is never a keys-only scan.
        let mut request = ScanRange::between(range.start.clone(), range.end.clone());
        request.reverse = reverse;
        let mut scan = self.client.scan(request.limited(wanted as u64));
        let (mut stored, mut fetched) = (BTreeMap::new(), range);
        while let Some(row) = scan.next().await? {
            if stored.len() + 1 == wanted {
                fetched = up_to(fetched, &row.key, reverse);
            }
            let value = Value {
                value: row.value,
                version: row.version,
                shard: row.shard,
                ttl: row.ttl,
                freshness: None,
            };
            stored.insert(row.key, value);
        }
        Ok((self.footprint.lock()).record_scan(fetched, stored, limit, reverse))
    }

    /// Sets a key's value and removes any TTL.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.set(key.into(), value.into(), None);
    }

    /// Sets a key's value and makes it expire `ttl` after the commit.
    pub fn put_with_ttl(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) {
        self.set(key.into(), value.into(), Some(ttl));
    }

    /// Deletes a key. A missing key is not an error.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.footprint.lock().write(key.into(), None);
    }

    fn set(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) {
        let location = self.client.locate(&key);
        let row = Value {
            value,
            version: Seq::ZERO,
            shard: location.map_or(ShardId::ZERO, |location| location.shard),
            ttl,
            freshness: None,
        };
        self.footprint.lock().write(key, Some(row));
    }

    /// Validates the reads, and applies the writes if `has_succeeded`. Returns false on conflict.
    async fn commit(self, has_succeeded: bool) -> Result<bool, Error> {
        let mut footprint = std::mem::take(&mut *self.footprint.lock());
        if !has_succeeded {
            footprint.discard_writes();
        }
        let Some(batch) = footprint.into_batch() else {
            return Ok(true);
        };
        let is_read_only = batch.is_read_only();
        match self.client.batch(batch).await {
            Ok(response) => Ok(matches!(response.done, BatchOutcome::Written(_))),
            // Like any read, a validation has no effect, whether or not it was executed.
            Err(Error::Unknown(cause)) if is_read_only => Err(Error::Failed(cause)),
            Err(error) => Err(error),
        }
    }
}
