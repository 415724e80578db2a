//! Reading the elements of large collections, and proving that they belong to the header.
//!
//! Every write of a collection gives its header a new revision. So elements are those of a revision
//! if the header had it, committed, both before and after their read. No run sees any others.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use catena_client::{
    Batch, Client, Error, ScanRange, Seq, ShardId, Value, get_each, range_changes,
};
use catena_shares::Charge;
use futures::FutureExt;
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;

use super::failure::Failure;
use super::load::{Loader, charge_rows};
use super::outage::TimeLimit;
use super::{Executor, off_worker};
use crate::collection::{
    Direction, Finding, Page, Reader, Revision, Scanned, Storage, View, Wants,
};
use crate::eval::ReadTime;
use crate::limits::{GROUP_BYTES_MAX, REPLY_BYTES_MAX};

/// The collections of one transaction that are read at once.
const CONCURRENT_COLLECTIONS_MAX: usize = 4;

/// The amounts that the reads of one load have reached together.
#[derive(Debug)]
pub(super) struct Usage {
    /// The size of the rows that the transaction had before, and of the new ones that it keeps.
    earlier_bytes: usize,
    bytes: usize,
    charge: Charge,
    rows_read: usize,
}

impl Usage {
    pub(super) fn new(executor: &Executor, earlier_bytes: usize) -> Mutex<Self> {
        Mutex::new(Self {
            earlier_bytes,
            bytes: 0,
            charge: executor.charge(),
            rows_read: 0,
        })
    }
}

/// The reads of one generation through the SDK.
pub(super) struct ElementRows<'a> {
    executor: &'a Executor,
    limit: TimeLimit<'a>,
    usage: &'a Mutex<Usage>,
    /// The shard and the version of the header, if rows can be compared with it.
    header: Option<(ShardId, Seq)>,
    /// True while all results are known to be no newer than the header.
    is_all_older: AtomicBool,
}

impl<'a> ElementRows<'a> {
    pub(super) const fn new(
        executor: &'a Executor,
        limit: TimeLimit<'a>,
        usage: &'a Mutex<Usage>,
    ) -> Self {
        Self {
            executor,
            limit,
            usage,
            header: None,
            is_all_older: AtomicBool::new(true),
        }
    }

    /// Fails with [`Failure::Torn`] unless the committed header has this revision.
    pub(super) async fn check(&self, revision: &Revision) -> Result<(), Failure> {
        let read = async { Ok(self.limit.client.get(revision.key.clone()).await?) };
        let header = self.limit.run(Error::Failed, read).await?;
        self.expect(revision, header)
    }

    /// Waits for the commit of a header that a turn has delivered. Until then, reads return the
    /// elements of an earlier revision.
    pub(super) async fn await_commit(&self, revision: &Revision) -> Result<(), Failure> {
        match self.check(revision).await {
            Err(Failure::Torn(_)) => {}
            checked => return checked,
        }
        // A batch follows the header in the log, and passes the turn because it only reads.
        let batch = Batch::new().read(revision.key.clone());
        let read = async { Ok(self.limit.client.batch(batch).await?) };
        let response = self.limit.run(Error::Failed, Box::pin(read)).await;
        let rows = response.map_err(|failure| failure.of_read())?.rows;
        self.expect(revision, rows.and_then(|mut rows| rows.pop()?))
    }

    fn expect(&self, revision: &Revision, header: Option<Value>) -> Result<(), Failure> {
        match header {
            Some(header) if revision.is_in(self.executor.store.seal(), &header.value) => Ok(()),
            _ => Err(Failure::Torn(revision.key.clone())),
        }
    }

    fn count(&self, rows: usize, bytes: usize) {
        self.executor.meter.add_rows(rows, bytes);
        self.usage.lock().rows_read += rows;
    }

    async fn get_rows(&self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, Failure> {
        let (mut values, keys) = (vec![None; keys.len()], Vec::from_iter(keys));
        let reads = get_each(self.limit.client, &keys, |index, found| {
            let both = found.unchanged_since.zip(self.header);
            if both.is_none_or(|(row, header)| row.0 != header.0 || row.1 > header.1) {
                self.is_all_older.store(false, Ordering::Relaxed);
            }
            values[index] = found.value.map(|value| value.value);
            let bytes = values[index].as_ref().map_or(0, Bytes::len);
            self.count(1, bytes);
            self.hold(bytes)
        });
        reads.await?;
        Ok(values)
    }

    async fn scan_rows(&self, page: Page) -> Result<Scanned, Failure> {
        // A scan does not show since when a row has been missing.
        self.is_all_older.store(false, Ordering::Relaxed);
        let (rows, is_last) = scan_page(self.limit.client, page).await?;
        let sizes = rows.iter().map(|(key, value)| key.len() + value.len());
        self.count(rows.len(), sizes.sum());
        Ok((rows, is_last))
    }
}

/// Reads the first rows of a range.
pub(crate) async fn scan_page(client: &Client, page: Page) -> Result<Scanned, Error> {
    let mut scan = client.scan(ScanRange {
        reverse: page.direction == Direction::Backward,
        keys_only: page.is_keys_only,
        ..ScanRange::between(page.range.start, page.range.end).limited(page.rows_max)
    });
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while bytes < GROUP_BYTES_MAX
        && let Some(more) = scan.next_page().await?
    {
        for row in more {
            bytes += row.key.len() + row.value.len();
            rows.push((row.key, row.value));
        }
    }
    let is_last = bytes < GROUP_BYTES_MAX && (rows.len() as u64) < page.rows_max;
    Ok((rows, is_last))
}

impl Storage<Failure> for ElementRows<'_> {
    fn get<'a>(&'a self, keys: &'a [Bytes]) -> BoxFuture<'a, Result<Vec<Option<Bytes>>, Failure>> {
        self.limit.run_part(self.get_rows(keys).boxed()).boxed()
    }

    fn scan(&self, page: Page) -> BoxFuture<'_, Result<Scanned, Failure>> {
        self.limit.run_part(self.scan_rows(page).boxed()).boxed()
    }

    fn hold(&self, bytes: usize) -> Result<(), Failure> {
        let usage = &mut *self.usage.lock();
        usage.bytes += bytes;
        // The loader has its own charge for the earlier rows.
        if usage.earlier_bytes + usage.bytes > REPLY_BYTES_MAX {
            return Err(Failure::TooLarge);
        }
        charge_rows(&mut usage.charge, usage.bytes, 0)
    }

    fn release(&self, bytes: usize) {
        let usage = &mut *self.usage.lock();
        usage.bytes = usage.bytes.saturating_sub(bytes);
    }
}

impl Loader<'_> {
    /// Reads elements into the views of their revisions.
    pub(super) async fn load_elements(
        &mut self,
        wanted: &BTreeMap<Revision, Wants>,
        limit: TimeLimit<'_>,
        reads_ahead: bool,
    ) -> Result<(), Failure> {
        let wanted = wanted.iter();
        let wanted =
            Vec::from_iter(wanted.map(|(at, wants)| (at, self.with_visited_pages(at, wants))));
        for together in wanted.chunks(CONCURRENT_COLLECTIONS_MAX) {
            let (usage, mut reads) = (Usage::new(self.executor, self.rows.bytes()), Vec::new());
            for (revision, wants) in together {
                let rows = ElementRows::new(self.executor, limit, &usage);
                reads.push(self.find(rows, revision, wants, reads_ahead));
            }
            let found = try_join_all(reads).await;
            self.element_rows_read += usage.lock().rows_read;
            if self.rows.bytes() + usage.lock().bytes > GROUP_BYTES_MAX {
                self.visited_pages.clear();
            }
            for ((revision, _), findings) in together.iter().zip(found?) {
                self.learn(revision, findings).await?;
            }
            drop(usage);
            self.charge(0)?;
        }
        Ok(())
    }

    /// Adds the pages of earlier attempts to the first read of a revision.
    ///
    /// A walk down a tree takes a round trip for each level, during which a writer would change its
    /// upper pages again. But pages keep their IDs, so the next attempt can read the path at once.
    fn with_visited_pages<'w>(&mut self, revision: &Revision, wants: &'w Wants) -> Cow<'w, Wants> {
        let mut all = Cow::Borrowed(wants);
        if self.rows.view(revision).is_none()
            && let Some(visited) = self.visited_pages.get(&revision.key)
        {
            all.to_mut().merge(visited.clone());
        }
        if let Some(pages) = wants.of_pages() {
            let visited = self.visited_pages.entry(revision.key.clone());
            visited.or_default().merge(pages);
        }
        all
    }

    async fn find(
        &self,
        mut rows: ElementRows<'_>,
        revision: &Revision,
        wants: &Wants,
        reads_ahead: bool,
    ) -> Result<Vec<Finding>, Failure> {
        let (store, key) = (&self.executor.store, &revision.key);
        match self.rows.read_time(key) {
            Some(ReadTime::Logged) => Box::pin(rows.await_commit(revision)).await?,
            Some(ReadTime::Start | ReadTime::Read(_)) => {
                let header = store.locate(key).zip(self.rows.get(key));
                rows.header = header.map(|(at, row)| (at.shard, row.version));
            }
            Some(ReadTime::Assumed) | None => {}
        }
        let reader = Reader {
            storage: &rows,
            prefix: store.seal().element_prefix(key, revision.generation),
            reads_ahead,
        };
        let findings = reader.read(wants).await;
        let needs_check = match &findings {
            Ok(_) => {
                !rows.is_all_older.load(Ordering::Relaxed)
                    || range_changes(self.client) != self.first_read.range_changes
            }
            // The rows of several revisions may be larger than those of any one.
            Err(failure) => matches!(failure, Failure::TooLarge),
        };
        if needs_check {
            rows.check(revision).await?;
        }
        findings
    }

    async fn learn(&mut self, revision: &Revision, findings: Vec<Finding>) -> Result<(), Failure> {
        let cache = &self.executor.resources.views;
        let known = self.rows.view(revision).or_else(|| cache.get(revision));
        let mut view = known.unwrap_or_else(|| View::new(revision.clone()));
        let bytes = findings.iter().map(Finding::bytes).sum();
        let learn = move || {
            view.learn(findings);
            view
        };
        let view = if bytes > GROUP_BYTES_MAX {
            off_worker(learn).await?
        } else {
            learn()
        };
        cache.insert(view.clone());
        self.rows.insert_view(view, bytes);
        Ok(())
    }
}
