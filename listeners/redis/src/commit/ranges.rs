//! The commands that scan a database: `SCAN`, `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL`.

use bytes::Bytes;
use catena_client::{Error, ScanRange, ScanRow, Walk};
use catena_proto::range::{KeyRange, key_after};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::Executor;
use super::failure::Failure;
use crate::collection::kind_of;
use crate::commands::{Lister, Outcome};
use crate::eval::{Found, Listing, Query};
use crate::keyspace::Database;
use crate::limits::{REPLY_BYTES_MAX, TTL_ERROR_MS_MAX};
use crate::reply::Reply;

/// Keys that a `SCAN` with a pattern examines at least, unless it has found `COUNT` of them.
const EXAMINED_MIN: usize = 1000;
/// The pages, and their keys, for which one commit stores cursors in advance.
const PAGES_AHEAD_MAX: usize = 15;
const KEYS_AHEAD_MAX: usize = 500;
/// Pages without a key after which a `SCAN` replies. Deleted collections cause them until they are
/// swept.
const EMPTY_PAGES_MAX: usize = 1000;
/// Maximum length of a pattern, which bounds the time to match one key.
const PATTERN_BYTES_MAX: usize = 4096;
/// Steps of pattern matching after which the task yields.
const MATCH_STEPS_MAX: usize = 1 << 20;

impl Executor {
    fn fail_with(&self, error: Error) -> Reply {
        Failure::from(error).reply(&self.resources.counters)
    }

    /// Reads the listing of a query. The future is boxed because it can run transactions, which in
    /// turn call this.
    pub(crate) fn list<'a>(&'a self, query: &'a Query) -> BoxFuture<'a, Result<Listing, Reply>> {
        let listing = async move {
            if query.lister == Lister::DbSize {
                return self.count(&query.ranges).await.map(Listing::Count);
            }
            let mut covered = KeyRange::all();
            if query.cursor != 0 {
                match self.read_cursor(query.cursor, query.database).await? {
                    Some(last) => covered.start = key_after(&last),
                    None => return Ok(Listing::UnknownCursor),
                }
            }
            let (rows, last) = self.find_keys(query, &covered).await?;
            let mut cursor = 0;
            if let Some(last) = last {
                covered.end = Some(key_after(&last));
                cursor = match self.store.0.cursors.stored_for(&last) {
                    Some(cursor) => cursor,
                    None => {
                        self.write_cursors(self.page_ends(query, rows.len(), last).await)
                            .await?
                    }
                };
            }
            Ok(Listing::Keys(Found {
                rows,
                covered,
                cursor,
            }))
        };
        listing.boxed()
    }

    /// Returns `last`, and the rows at which the next pages of a running scan will probably end. Their
    /// cursors share one commit, which takes much longer than a small page.
    async fn page_ends(&self, query: &Query, found: usize, last: Bytes) -> Vec<Bytes> {
        let pages = (KEYS_AHEAD_MAX / query.found_max).min(PAGES_AHEAD_MAX);
        let mut ahead = Vec::new();
        // Only the ends of full pages can be foreseen, and only this node's memory finds them again.
        let stays_here = self.store.0.cursors.get(query.cursor).is_some();
        if pages > 1 && found == query.found_max && stays_here {
            let (start, found_max) = (key_after(&last), pages * query.found_max);
            let (query, rest) = (
                Query {
                    found_max,
                    ..query.clone()
                },
                KeyRange { start, end: None },
            );
            // The page that needs these rows reports a failure.
            (ahead, _) = self.find_keys(&query, &rest).await.unwrap_or_default();
        }
        let ends = ahead
            .into_iter()
            .skip(query.found_max - 1)
            .step_by(query.found_max);
        [last].into_iter().chain(ends).collect()
    }

    /// Counts the keys. As in Redis, that includes expired keys which have not been removed yet.
    async fn count(&self, readable: &[KeyRange]) -> Result<usize, Reply> {
        let counted = async {
            let mut count = 0;
            for range in readable {
                let mut walk = Walk::keys(self.store.client().await?, range.clone());
                while let Some(page) = walk.next_page(u64::MAX).await? {
                    count += page.keys.len();
                    self.meter.add_rows(page.keys.len() + page.skipped, 0);
                }
            }
            Ok(count)
        };
        counted.await.map_err(|error| self.fail_with(error))
    }

    pub(crate) async fn flush(&self, ranges: Vec<KeyRange>) -> Outcome {
        let mut deleted = 0;
        for range in ranges {
            let flushed = async {
                let (client, earlier) = (self.store.client().await?, deleted);
                let range = ScanRange::between(range.start, range.end);
                let progress = |count| deleted = earlier + count;
                Box::pin(client.delete_range_with_progress(range, progress)).await
            };
            flushed.await.map_err(|error| match error {
                // A definite failure would tell the client that nothing was deleted.
                Error::Failed(cause) if deleted > 0 => self.fail_with(Error::Unknown(cause)),
                error => self.fail_with(error),
            })?;
        }
        self.meter.add_rows(deleted as usize, 0);
        Ok(Reply::OK)
    }

    /// Returns the number of members beside the head in the shortest chain of a database.
    pub(crate) async fn replicas(&self, database: Database) -> Outcome {
        let client = self
            .store
            .client()
            .await
            .map_err(|error| self.fail_with(error))?;
        let (range, chains) = (database.range(b""), client.chains());
        let chains = chains
            .iter()
            .filter(|chain| chain.range.overlap(&range).is_some());
        let members = chains.map(|chain| chain.members.len()).min();
        Ok(Reply::count(members.unwrap_or(0).saturating_sub(1)))
    }

    /// Returns the matching rows within `wanted`, and the last row examined if there are more.
    async fn find_keys(
        &self,
        query: &Query,
        wanted: &KeyRange,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), Reply> {
        let pattern = &query.pattern[..];
        if pattern.len() > PATTERN_BYTES_MAX {
            let why =
                format!("ERR the pattern is longer than {PATTERN_BYTES_MAX} bytes: shorten it");
            return Err(Reply::error(why));
        }
        // Each cursor costs a commit, which a rare pattern would otherwise pay for many empty pages.
        let examined_max = if pattern == b"*" && query.type_name.is_none() {
            query.found_max
        } else {
            query.found_max.max(EXAMINED_MIN)
        };
        let client = self
            .store
            .client()
            .await
            .map_err(|error| self.fail_with(error))?;
        let (mut found, mut last, mut has_more) = (Vec::new(), None, false);
        let (mut examined, mut bytes, mut steps, mut empty_pages) = (0, 0, 0, 0);
        let seal = self.store.seal();
        let mut charge = self.charge();
        'ranges: for range in query
            .ranges
            .iter()
            .filter_map(|range| range.overlap(wanted))
        {
            let mut walk = Walk::new(client, range, query.type_name.is_some());
            let mut rows = Vec::<ScanRow>::new().into_iter();
            loop {
                let Some(row) = rows.next() else {
                    // One more row shows whether the scan is complete.
                    let rows_max = (examined_max - examined).saturating_add(1);
                    let page = walk.next_page(rows_max as u64).await;
                    let Some(page) = page.map_err(|error| self.fail_with(error))? else {
                        break;
                    };
                    self.meter.add_rows(page.skipped, 0);
                    empty_pages += usize::from(page.keys.is_empty());
                    if empty_pages > examined_max.max(EMPTY_PAGES_MAX) {
                        (last, has_more) = (Some(page.last), true);
                        break 'ranges;
                    }
                    rows = page.keys.into_iter();
                    continue;
                };
                if examined == examined_max || found.len() == query.found_max {
                    has_more = true;
                    break 'ranges;
                }
                examined += 1;
                self.meter.add_rows(1, row.key.len() + row.value.len());
                steps += pattern.len() * row.key.len();
                // The rows of a page are ready at once, so nothing else would let other connections
                // run.
                if steps > MATCH_STEPS_MAX {
                    steps = 0;
                    tokio::task::yield_now().await;
                }
                if query.matches(&row.key, || kind_of(seal, &row.key, &row.value)) {
                    bytes += row.key.len() + 2 * size_of::<Reply>();
                    if bytes > REPLY_BYTES_MAX {
                        return Err(Reply::error(
                            "ERR too many keys match for one reply: use SCAN",
                        ));
                    }
                    if !charge.try_set(bytes) {
                        return Err(Failure::NoMemory(bytes).reply(&self.resources.counters));
                    }
                    // A copy, because the rows of a page share one buffer.
                    found.push((Bytes::copy_from_slice(&row.key), may_have_expired(&row)));
                }
                last = Some(row.key);
            }
        }
        // A replica's TTL can be too high, so only the head knows whether these keys still exist.
        let doubtful = found.iter().filter(|(_, is_doubtful)| *is_doubtful);
        let doubtful = doubtful.map(|(row, _)| row.clone()).collect();
        let mut versions = self.versions(doubtful).await?.into_iter();
        found.retain(|(_, is_doubtful)| !is_doubtful || versions.next().flatten().is_some());
        Ok((
            found.into_iter().map(|(row, _)| row).collect(),
            last.filter(|_| has_more),
        ))
    }
}

fn may_have_expired(row: &ScanRow) -> bool {
    row.ttl
        .is_some_and(|ttl| ttl.as_millis() as i64 <= TTL_ERROR_MS_MAX)
}
