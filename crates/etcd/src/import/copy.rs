//! The comparison of the source's keys with the namespace's rows, and the writes that make them
//! equal (K26).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use catena_client::admin::restore::RestoredRow;
use catena_client::{Consistency, Lock, Scan, ScanRow, Seq};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::changes::Changes;
use super::error::{ImportError, Result};
use super::pages::{KNOWN_KEYS_MAX, PAGE_BYTES, Pages, Size};
use super::{Import, Progress, Target};
use crate::index::Record;
use crate::rows::{encode_value, scan_of};
use crate::store::version_of;
use crate::wire::KeyValue;
use crate::wire::event::EventType;

/// The size at which pending changes are written, and the size that each counts beside its bytes.
const PENDING_BYTES_MAX: usize = 8 << 20;
const CHANGE_BYTES: usize = 512;

/// The circumstances of a comparison.
pub(super) enum Mode<'a, 'source> {
    /// Pages are read at any revision, so the result is exact only if the source holds still.
    Once,
    /// The same, and these changes are applied between the pages.
    Beside(&'a mut Changes<'source>),
    /// The pages are of one revision, nobody else writes, and each write is read back.
    Final(i64, &'a Lock),
}

/// The contents and the version of a row.
type Row = (Bytes, Seq);

/// The rows to write, each in its last state.
pub(super) struct Pending<'a> {
    target: &'a Target,
    /// The new row, if any, and true if an old one may exist.
    rows: BTreeMap<Bytes, (Option<Row>, bool)>,
    bytes: usize,
}

/// The rows of the namespace's keys, with a look ahead.
struct Copied {
    scan: Scan,
    rows: VecDeque<ScanRow>,
}

/// The keys that a comparison has read.
#[derive(Default)]
pub(super) struct Compared {
    pub(super) size: Size,
    /// A checksum of the keys and their revisions, for each lease and for 0.
    pub(super) checksums: BTreeMap<i64, u64>,
}

impl Compared {
    pub(super) fn add(&mut self, kv: &KeyValue) -> Result<()> {
        let checksum = self.checksums.entry(kv.lease).or_default();
        *checksum ^= xxh3_64_with_seed(&kv.key, kv.mod_revision.cast_unsigned());
        self.size.add(kv)
    }

    /// Returns the leases that have keys.
    pub(super) fn leases(&self) -> BTreeSet<i64> {
        self.checksums
            .keys()
            .copied()
            .filter(|id| *id != 0)
            .collect()
    }
}

fn row_of(kv: &KeyValue) -> Row {
    let record = Record {
        created: kv.create_revision,
        version: kv.version,
        lease: kv.lease,
        ..Record::default()
    };
    let contents = encode_value(&record, kv.value.clone());
    (contents, version_of(kv.mod_revision))
}

impl Import<'_> {
    /// Reads both sides in key order, and writes the rows that differ.
    pub(super) async fn reconcile(&mut self, mut mode: Mode<'_, '_>) -> Result<Compared> {
        let (revision, lock) = match mode {
            Mode::Final(revision, lock) => (revision, Some(lock)),
            Mode::Once | Mode::Beside(_) => (0, None),
        };
        let rows = &self.target.rows;
        let mut pages = Pages::new(self.keys(), revision);
        let mut copied = Copied {
            scan: self.client().scan(scan_of(rows.all_keys())),
            rows: VecDeque::new(),
        };
        let (mut pending, mut compared) = (Pending::new(self.target), Compared::default());
        loop {
            // K26: a page is read after the changes that it may overwrite.
            if let Mode::Beside(changes) = &mut mode {
                pending.gather(changes, Instant::now()).await?;
            }
            let Some(page) = pages.next(self.source, copied.known_keys().await?).await? else {
                break;
            };
            for kv in &page.kvs {
                compared.add(kv)?;
                let name = rows.key(&kv.key);
                copied
                    .delete_before(Some(&name), &mut pending, lock)
                    .await?;
                let old = copied.rows.pop_front_if(|row| row.key == name);
                let (old, new) = (old.map(|row| (row.value, row.version)), row_of(kv));
                if old.as_ref() != Some(&new) {
                    pending.add(name, Some(new), old.is_some());
                }
            }
            let end = page.end.map(|end| rows.key(&end));
            copied
                .delete_before(end.as_ref(), &mut pending, lock)
                .await?;
            pending.write_if_full(lock).await?;
            (self.report)(match lock {
                Some(_) => Progress::Finishing(compared.size.keys),
                None => Progress::Copying(compared.size.keys),
            });
        }
        copied.delete_before(None, &mut pending, lock).await?;
        pending.write(lock).await?;
        Ok(compared)
    }
}

impl Copied {
    /// Reads rows until there is one. Returns false at the end.
    async fn fill(&mut self) -> Result<bool> {
        while self.rows.is_empty() {
            match self.scan.next_page().await? {
                Some(page) => self.rows = page.into(),
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Returns the number of the next rows that fit into a page.
    async fn known_keys(&mut self) -> Result<usize> {
        self.fill().await?;
        let mut bytes = 0;
        let fitting = self.rows.iter().take(KNOWN_KEYS_MAX).take_while(|row| {
            bytes += row.key.len() + row.value.len();
            bytes <= PAGE_BYTES
        });
        Ok(fitting.count())
    }

    /// Deletes the rows before `end`, which the source lacks.
    async fn delete_before(
        &mut self,
        end: Option<&Bytes>,
        pending: &mut Pending<'_>,
        lock: Option<&Lock>,
    ) -> Result<()> {
        let is_before = |row: &mut ScanRow| end.is_none_or(|end| row.key < end);
        while self.fill().await?
            && let Some(row) = self.rows.pop_front_if(is_before)
        {
            // A copy, because the key would keep its page in memory.
            pending.add(Bytes::copy_from_slice(&row.key), None, true);
            pending.write_if_full(lock).await?;
        }
        Ok(())
    }
}

impl<'a> Pending<'a> {
    pub(super) const fn new(target: &'a Target) -> Self {
        Self {
            target,
            rows: BTreeMap::new(),
            bytes: 0,
        }
    }

    fn add(&mut self, name: Bytes, row: Option<Row>, may_exist: bool) {
        let contents_bytes = row.as_ref().map_or(0, |(contents, _)| contents.len());
        self.bytes += CHANGE_BYTES + name.len() + contents_bytes;
        let known = self.rows.entry(name).or_default();
        *known = (row, known.1 || may_exist);
    }

    /// Adds the changes that arrive until `deadline`, or until there are enough to write.
    pub(super) async fn gather(
        &mut self,
        changes: &mut Changes<'_>,
        deadline: Instant,
    ) -> Result<()> {
        let mut responses = 0;
        while self.bytes + responses * CHANGE_BYTES < PENDING_BYTES_MAX
            && let Some(events) = changes.next(deadline).await?
        {
            responses += 1;
            for event in events {
                let is_put = event.r#type() == EventType::Put;
                let Some(kv) = event.kv else { continue };
                Size::default().add(&kv)?;
                self.add(
                    self.target.rows.key(&kv.key),
                    is_put.then(|| row_of(&kv)),
                    true,
                );
            }
        }
        Ok(())
    }

    async fn write_if_full(&mut self, lock: Option<&Lock>) -> Result<()> {
        if self.bytes >= PENDING_BYTES_MAX {
            self.write(lock).await?;
        }
        Ok(())
    }

    /// Writes the rows. With the import's lock it also reads them back, and without, it takes that.
    pub(super) async fn write(&mut self, held: Option<&Lock>) -> Result<()> {
        if self.rows.is_empty() {
            return Ok(());
        }
        let (target, rows) = (self.target, std::mem::take(&mut self.rows));
        self.bytes = 0;
        let Some(lock) = held else {
            let lock = target.lock_import().await?;
            let replaced = replace(target, &lock, &rows).await;
            return replaced.and(lock.release().await.map(drop).map_err(Into::into));
        };
        replace(target, lock, &rows).await?;
        let read = target
            .client
            .get_many(rows.keys().cloned(), Consistency::Linearizable);
        let found = read.await?.into_iter();
        let found = found.map(|row| row.map(|row| (row.value, row.version)));
        let is_equal = found.eq(rows.into_values().map(|(row, _)| row));
        is_equal.then_some(()).ok_or(ImportError::Disturbed)
    }
}

/// Deletes the old rows, since only a missing row can be loaded with a version, and loads the new.
async fn replace(
    target: &Target,
    lock: &Lock,
    rows: &BTreeMap<Bytes, (Option<Row>, bool)>,
) -> Result<()> {
    let old = rows.iter().filter(|(_, (_, may_exist))| *may_exist);
    target
        .delete(&lock.guard(), old.map(|(name, _)| name.clone()))
        .await?;
    let new = rows.iter().filter_map(|(name, (row, _))| {
        let (value, version) = row.clone()?;
        Some(RestoredRow {
            key: name.clone(),
            value,
            version,
            ttl: None,
        })
    });
    target.load(lock, &Vec::from_iter(new)).await
}
