//! The loading of the keys while an import still follows its source (K30).
//!
//! A load reads every value, and no lease can be renewed between the import's last step and the end
//! of that. So a listener loads the copy beforehand, and then reads each row again that changes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, Client, Expect, Follower, KeyChange, Seq};
use futures::{StreamExt, stream};
use tokio::time::sleep;

use super::{End, Feed, check_undivided};
use crate::error::Error;
use crate::index::Index;
use crate::rows::{Importing, Name, Rows, State, decode_current, scan_of};
use crate::server::Namespace;
use crate::store::{StateRow, revision_of};

/// The time after which the import no longer waits for a listener that has stopped.
const NOTICE_TTL: Duration = Duration::from_secs(10);
/// Changed rows that are read at a time.
const GETS_AT_ONCE: usize = 32;

/// The keys of an import that has finished, and a feed that continues after its last write.
pub(crate) struct Preloaded {
    pub(super) feed: Feed,
    pub(super) index: Index,
    /// The highest version of a row.
    pub(super) newest: i64,
}

struct Preloader<'a> {
    client: &'a Client,
    rows: &'a Rows,
    loaded: Preloaded,
    /// The rows that may have changed since they were read.
    changed: BTreeSet<Bytes>,
    /// The rows that hold no value. The import replaces them before it finishes.
    foreign: BTreeSet<Bytes>,
    /// Once the import has ended: true if it has finished, and false if it was canceled.
    has_finished: Option<bool>,
}

/// Waits for the end of an import. Returns its keys, if they could be loaded before that.
pub(crate) async fn preload(
    namespace: &Namespace,
    client: &Client,
) -> Result<Option<Preloaded>, End> {
    let rows = &namespace.rows;
    let notice = rows.loading(namespace.config.node.get());
    let scanned = tokio::select! {
        scanned = Preloader::scan(client, rows) => scanned,
        never = keep_notice(client, rows, &notice) => match never {},
    };
    // The row also ends by itself.
    let _ = client.delete(notice).await;
    let Some(mut preloader) = scanned? else {
        return Ok(None);
    };
    while preloader.has_finished.is_none() {
        preloader.receive().await?;
        preloader.read_changed().await?;
    }
    let is_usable = preloader.has_finished == Some(true) && preloader.foreign.is_empty();
    Ok(is_usable.then_some(preloader.loaded))
}

/// Keeps the row that tells the import that this listener is not ready.
async fn keep_notice(client: &Client, rows: &Rows, notice: &Bytes) -> ! {
    let batch = Batch::new().expect(rows.state.clone(), Expect::Present);
    let batch = batch.put_with_ttl(notice.clone(), Bytes::new(), NOTICE_TTL);
    loop {
        // Without the row, the import only announces too early that it is ready.
        let _ = client.batch(batch.clone().within_one_shard()).await;
        sleep(NOTICE_TTL / 3).await;
    }
}

/// Waits until the import has copied all keys once. Returns false if it ends first.
async fn wait_for_copy(client: &Client, rows: &Rows) -> Result<bool, End> {
    let mut state = Follower::new(client, &rows.state);
    let mut checkpoint = Follower::new(client, &rows.checkpoint());
    loop {
        tokio::select! {
            contents = state.next() => {
                if contents?.is_none_or(|contents| Importing::decode(&contents).is_none()) {
                    return Ok(false);
                }
            }
            contents = checkpoint.next() => {
                if contents?.is_some_and(|contents| !contents.is_empty()) {
                    return Ok(true);
                }
            }
        }
    }
}

impl<'a> Preloader<'a> {
    async fn scan(client: &'a Client, rows: &'a Rows) -> Result<Option<Self>, End> {
        if !wait_for_copy(client, rows).await? {
            return Ok(None);
        }
        // The feed must start before the import's end, or it would never show that.
        let feed = Feed::open(client, rows).await?;
        if !matches!(StateRow::read(client, rows).await, Err(Error::Importing)) {
            return Ok(None);
        }
        let (index, newest) = (Index::default(), 0);
        let mut preloader = Self {
            client,
            rows,
            loaded: Preloaded {
                feed,
                index,
                newest,
            },
            changed: BTreeSet::new(),
            foreign: BTreeSet::new(),
            has_finished: None,
        };
        let mut scan = client.scan(scan_of(rows.all_keys()));
        loop {
            let mut next_page = std::pin::pin!(scan.next_page());
            let page = loop {
                tokio::select! {
                    page = &mut next_page => break page?,
                    received = preloader.receive(), if preloader.has_finished.is_none() => received?,
                }
            };
            let Some(page) = page.filter(|_| preloader.has_finished != Some(false)) else {
                break;
            };
            for row in page {
                preloader.add(&row.key, row.value, row.version);
            }
        }
        // These are read only now, because a page that was read earlier would undo that.
        preloader.read_changed().await?;
        Ok(Some(preloader))
    }

    /// Notes the feed's next changes, up to the end of the import. It is cancel-safe.
    async fn receive(&mut self) -> Result<(), End> {
        let feed = &mut self.loaded.feed;
        let mut events = match feed.next().await {
            Err(error) if error.is_unavailable() => return Ok(()),
            events => events?,
        };
        check_undivided(self.client, self.rows)?;
        let end = events.iter().find_map(|event| match &event.now {
            _ if event.key != self.rows.state => None,
            KeyChange::Put(contents) if Importing::decode(contents).is_some() => None,
            KeyChange::Put(contents) => Some((event.seq, State::decode(contents).is_some())),
            _ => Some((event.seq, false)),
        });
        if let Some((position, has_finished)) = end {
            self.has_finished = Some(has_finished);
            feed.unread = events.split_off(events.partition_point(|event| event.seq <= position));
            feed.position = revision_of(position);
        }
        let keys = self.rows.all_keys();
        let names = events.iter().filter(|event| keys.contains(&event.key));
        // Copies, because a name would keep the watch's message in memory.
        let names = names.map(|event| Bytes::copy_from_slice(&event.key));
        self.changed.extend(names);
        Ok(())
    }

    async fn read_changed(&mut self) -> Result<(), End> {
        let client = self.client;
        let read = |name: Bytes| async move { (client.get(name.clone()).await, name) };
        let reads = stream::iter(std::mem::take(&mut self.changed)).map(read);
        let mut reads = reads.buffer_unordered(GETS_AT_ONCE);
        while let Some((row, name)) = reads.next().await {
            self.set(&name, row?.map(|row| (row.value, row.version)));
        }
        Ok(())
    }

    /// Replaces what the index has of the row `name`.
    fn set(&mut self, name: &[u8], row: Option<(Bytes, Seq)>) {
        let Name::Key(key) = self.rows.parse(name) else {
            return;
        };
        self.foreign.remove(name);
        self.loaded.index.remove(key);
        if let Some((contents, version)) = row {
            self.add(name, contents, version);
        }
    }

    /// Adds a row of which the index has nothing.
    fn add(&mut self, name: &[u8], contents: Bytes, version: Seq) {
        let Name::Key(key) = self.rows.parse(name) else {
            return;
        };
        if let Some((record, _)) = decode_current(contents, revision_of(version)) {
            self.loaded.index.insert(key, record);
            self.loaded.newest = self.loaded.newest.max(record.modified);
        } else {
            self.foreign.insert(Bytes::copy_from_slice(name));
        }
    }
}
