//! Proves that a generation is dead, and deletes its rows. Any node may do so at any time.

use bytes::Bytes;
use catena_client::{Batch, Client, Error, Expect, ScanRange, ScanRow, Value};
use catena_composite::{Generation, REGISTRY_PREFIX, Seal};
use catena_proto::range::key_after;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::{registry_entry, seal_of};

/// Rows that one batch deletes. Even with two branches, that is a batch of ordinary size.
const BATCH_ROWS: u64 = 500;

/// A generation in the registry.
#[derive(Debug)]
pub(super) struct Registered {
    pub(super) key: Bytes,
    pub(super) prefix: Bytes,
    pub(super) generation: Generation,
}

impl Registered {
    /// Parses the key of an entry. Returns `None` if this cluster has not written it.
    pub(super) fn parse(seal: Seal, entry: &[u8]) -> Option<Self> {
        let row = seal.element(entry.strip_prefix(REGISTRY_PREFIX.as_bytes())?)?;
        let prefix = Bytes::copy_from_slice(row.prefix);
        (row.name.is_empty() && row.generation != Generation::EVENTS).then(|| Self {
            key: prefix.slice(..row.key.len()),
            prefix,
            generation: row.generation,
        })
    }

    /// Returns true if `row`, which was read at the generation's key, is its header.
    fn is_named_by(&self, seal: Seal, row: Option<Value>) -> bool {
        let header = row.and_then(|row| seal.open(&self.key, &row.value));
        header.is_some_and(|header| header.generation == Some(self.generation))
    }

    /// Deletes the rows and then the entry, if the generation is dead. Each batch but the first
    /// needs one of the `permits`.
    pub(super) async fn remove_if_dead(
        &self,
        client: &Client,
        permits: &Semaphore,
    ) -> Result<(), Error> {
        // In the opposite order, a build could replace its fence with a header between the reads.
        if client.get(self.prefix.clone()).await?.is_some()
            || self.is_named_by(seal_of(client), client.get(self.key.clone()).await?)
        {
            return Ok(());
        }
        let mut rest = ScanRange::prefix(self.prefix.clone()).keys_only();
        let mut has_more = self.delete_first(client, &mut rest).await?;
        while has_more {
            let _permit = permits.acquire().await;
            let began = Instant::now();
            has_more = self.delete_first(client, &mut rest).await?;
            // The pause grows with the shard's load.
            sleep(began.elapsed()).await;
        }
        client.delete(registry_entry(&self.prefix)).await.map(drop)
    }

    /// Deletes the first rows of `rest`, and advances it. Returns true if it may have more.
    async fn delete_first(&self, client: &Client, rest: &mut ScanRange) -> Result<bool, Error> {
        let (mut scan, mut deleted) = (client.scan(rest.clone().limited(BATCH_ROWS)), 0);
        while let Some(rows) = scan.next_page().await?
            && let Some(last) = rows.last()
        {
            // Nodes accept the deletion of elements only with a condition on the fence or header.
            let mut batch = delete_all(Batch::new(), &rows);
            if client.locate(&self.key).map(|header| header.shard) == Some(last.shard) {
                batch = batch.expect(self.prefix.clone(), Expect::Absent);
            } else {
                // The condition decides nothing, but involves the header's shard. A restore that
                // includes this batch then also includes the end of the header (T13).
                batch = batch.expect(self.key.clone(), Expect::Absent);
                batch = delete_all(batch.otherwise(), &rows);
            }
            Box::pin(client.batch(batch)).await?;
            rest.start = key_after(&last.key);
            deleted += rows.len() as u64;
        }
        Ok(deleted == BATCH_ROWS)
    }
}

fn delete_all(batch: Batch, rows: &[ScanRow]) -> Batch {
    let keys = rows.iter().map(|row| row.key.clone());
    keys.fold(batch, Batch::delete)
}
