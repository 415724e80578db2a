//! Interactive transactions: a closure reads and buffers writes, and one batch then validates the
//! reads and applies the writes. After a conflict, the next run first takes a turn on the same
//! keys.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: the deadline, and the duration of a run"
)]

mod footprint;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::footprint::{Footprint, Scanned, up_to};
use crate::limits::TRANSACTION_SCAN_ROWS_MAX;
use crate::turn::{Claim, Contender, Turn};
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
    /// A run may see rows that never existed together or are never committed, but the result of
    /// such a run is never returned, not even an error. All reads and writes must fit in one
    /// [`Batch`](crate::Batch).
    ///
    /// After a conflict, later writes of the same keys wait for the next run, for about twice as
    /// long as the last one took, and at most a minute. So do those that `body` itself makes
    /// outside the transaction.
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
        let (began, timeout) = (Instant::now(), self.shared().topology.env().options.timeout);
        let (mut contender, mut turn) = (Contender::new(began), None::<Turn>);
        let mut conflicts = 0_u64;
        loop {
            let run_began = Instant::now();
            let delivered = turn.as_ref().map(|turn| turn.rows().clone());
            let footprint = Footprint::with_delivered(delivered.unwrap_or_default());
            let transaction = Transaction {
                client: self.clone(),
                footprint: Arc::new(Mutex::new(footprint)),
            };
            let result = body(transaction.clone()).await;
            let work = run_began.elapsed();
            let Some(claim) = transaction.commit(result.is_ok(), turn.take()).await? else {
                return result;
            };
            conflicts += 1;
            if began.elapsed() < timeout {
                turn = Box::pin(contender.take_turn(self, &claim, work, began + timeout)).await;
            }
            if turn.is_none() && began.elapsed() >= timeout {
                let why =
                    format!("other writes changed what the transaction read, {conflicts} times");
                let (after, last) = (timeout, Some(why));
                return Err(Error::Failed(Cause::TimedOut { after, last }).into());
            }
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
        unread.retain(|key| !self.footprint.lock().try_read(key));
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
        if limit > 0 && !rest.is_empty() {
            self.footprint.lock().record_request(rest.clone());
        }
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

    /// Validates the reads, and applies the writes if `has_succeeded`. After a conflict, returns
    /// the keys that the run has used.
    async fn commit(self, has_succeeded: bool, turn: Option<Turn>) -> Result<Option<Claim>, Error> {
        let mut footprint = std::mem::take(&mut *self.footprint.lock());
        let claim = footprint.claim();
        if !has_succeeded {
            footprint.discard_writes();
        }
        let Some(mut batch) = footprint.into_batch() else {
            return Ok(None);
        };
        if let Some(turn) = turn {
            batch = turn.end_with(batch);
        }
        let is_read_only = batch.is_read_only();
        match self.client.batch(batch).await {
            Ok(response) if matches!(response.done, BatchOutcome::Written(_)) => Ok(None),
            Ok(_) => Ok(Some(claim)),
            // Like any read, a validation has no effect, whether or not it was executed.
            Err(Error::Unknown(cause)) if is_read_only => Err(Error::Failed(cause)),
            Err(error) => Err(error),
        }
    }
}
