//! What has gathered in memory goes to the database, all of it or nothing.
//!
//! Few changes are one batch. Many rows become finished tables, which spares fjall's journal and its tables in memory.
//! fjall registers the tables of one keyspace at once, and knows nothing of the other one, so the other one's changes are
//! noted first ([`super::note`]), together with one of the rows: if a crash comes in between, that row says whether the
//! rows came in, and the noted changes follow.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: whoever writes waits for tables to be merged"
)]

use std::fs::{self, File};
use std::io;
use std::thread;
use std::time::Duration;

use ::fjall::{Error, Keyspace, OwnedWriteBatch, PersistMode};
use bytes::Bytes;

use super::super::prefetch::prefetch;
use super::super::recent::{Entry, Recent};
use super::super::store::{Space, Span};
use super::super::{EngineError, meta};
use super::note::{Note, Noted};
use super::{FjallStore, Moment, YOUNG_TABLES_HELD, failed};

/// Rows become tables of their own from this part of the buffer on: smaller tables would be merged again and again.
const PART_FOR_TABLES: usize = 16;
/// Merging some tables takes seconds.
const MERGED_LOOK: Duration = Duration::from_millis(20);
/// Rows that are fetched from memory side by side.
const FETCHED_TOGETHER: usize = 32;
/// A table goes to the disk in parts of this size: each sync of the log waits for what the disk was given before it.
const UNSYNCED_BYTES_MAX: usize = 512 << 10;
/// Every key.
const ALL: Span<'_> = Span {
    start: &[],
    end: None,
};

impl FjallStore {
    /// Hands everything over. It is durable after [`FjallStore::persist`], and no part of it without the rest. Nobody may
    /// commit meanwhile.
    ///
    /// # Errors
    /// [`EngineError`]; the process has to stop then, and its log has everything.
    pub(super) fn write_out(&self) -> Result<(), EngineError> {
        let recent = self.latest.read().recent.clone();
        if recent.bytes() == 0 {
            return Ok(());
        }
        let wrote = match self.witness(&recent) {
            Some(witness) => self.write_tables(&recent, witness),
            None => self.write_batch(&recent),
        };
        wrote.map_err(|error| failed("write", &error))?;
        *self.latest.write() = Moment {
            recent: Recent::default(),
            stored: self.db.snapshot(),
        };
        Ok(())
    }

    /// Makes all that was handed over durable.
    ///
    /// # Errors
    /// [`EngineError`].
    pub(super) fn persist(&self) -> Result<(), EngineError> {
        let persisted = self.db.persist(PersistMode::SyncAll);
        persisted.map_err(|error| failed("flush", &error))
    }

    fn write_batch(&self, recent: &Recent) -> Result<(), Error> {
        let mut batch = OwnedWriteBatch::with_capacity(self.db.clone(), 0);
        for space in [Space::Rows, Space::Meta] {
            for change in recent.space(space).within(ALL, false) {
                self.put(&mut batch, space, change);
            }
        }
        batch.commit()
    }

    fn put(&self, batch: &mut OwnedWriteBatch, space: Space, change: Entry<'_>) {
        let (keyspace, key) = (self.keyspace(space), change.key());
        match change.value() {
            Some(value) => batch.insert(keyspace, key, value),
            None => batch.remove(keyspace, key),
        }
    }

    /// A row that the database does not have as it will be, if there are enough rows for tables.
    fn witness<'a>(&self, recent: &'a Recent) -> Option<Entry<'a>> {
        if recent.bytes() < self.buffer_bytes / PART_FOR_TABLES {
            return None;
        }
        let mut rows = recent.space(Space::Rows).within(ALL, false);
        rows.find(|row| row.value().is_some() && self.has(&row.shared()).is_ok_and(|has| !has))
    }

    /// Whether the database has these very bytes in a row's place.
    fn has(&self, (key, value): &Noted) -> Result<bool, Error> {
        let found = self.rows.get(key)?;
        Ok(found.as_deref() == value.as_deref())
    }

    fn write_tables(&self, recent: &Recent, witness: Entry<'_>) -> Result<(), Error> {
        self.wait_for_merging()?;
        // Tables take in what is in fjall's memory: the journal must not be behind them.
        self.db.persist(PersistMode::SyncAll)?;
        let note = self.note(recent, witness)?;
        self.notes.write(&note)?;
        write_as_tables(&self.rows, rows(recent))?;
        write_as_tables(&self.meta, noted(&note))
    }

    fn note(&self, recent: &Recent, witness: Entry<'_>) -> Result<Note, Error> {
        let changes = recent.space(Space::Meta).within(ALL, false);
        let mut changes: Vec<Noted> = changes.map(Entry::shared).collect();
        let no = self.next_no()?;
        changes.insert(changes.partition_point(|change| *change < no), no);
        Ok(Note {
            witness: witness.shared(),
            changes,
        })
    }

    /// fjall holds up those who write to its own memory when it cannot keep up; nobody holds up finished tables.
    fn wait_for_merging(&self) -> Result<(), Error> {
        while self.rows.l0_table_count() >= YOUNG_TABLES_HELD {
            // This fails when the thread that merges has.
            self.db.persist(PersistMode::Buffer)?;
            thread::sleep(MERGED_LOOK);
        }
        Ok(())
    }

    /// The entry of the second space that tells whether a note was seen to.
    fn next_no(&self) -> Result<Noted, Error> {
        let last = self.meta.get(meta::HAND_OVER)?;
        let last = last.and_then(|last| Some(u64::from_le_bytes(last.as_ref().try_into().ok()?)));
        let next = last.unwrap_or(0).wrapping_add(1);
        let next = Bytes::copy_from_slice(&next.to_le_bytes());
        Ok((Bytes::from_static(meta::HAND_OVER), Some(next)))
    }

    /// Finishes what a crash cut short: see the module.
    ///
    /// # Errors
    /// Those of fjall.
    pub(super) fn finish_write_out(&mut self) -> Result<(), Error> {
        self.see_to_note()?;
        self.latest.get_mut().stored = self.db.snapshot();
        Ok(())
    }

    fn see_to_note(&self) -> Result<(), Error> {
        let Some(note) = self.notes.read()? else {
            return Ok(());
        };
        let no = note.changes.iter().find(|(key, _)| key == meta::HAND_OVER);
        let done = self.meta.get(meta::HAND_OVER)?;
        if no.and_then(|(_, no)| no.as_deref()) == done.as_deref() {
            return Ok(());
        }
        if self.has(&note.witness)? {
            write_as_tables(&self.meta, noted(&note))
        } else {
            // The log is applied again, and with it this very row may come.
            Ok(self.notes.clear()?)
        }
    }
}

/// A key, and its bytes unless it is removed.
type Pair<'a> = (&'a [u8], Option<&'a [u8]>);

fn rows(recent: &Recent) -> impl Iterator<Item = Pair<'_>> {
    let rows = recent.space(Space::Rows).within(ALL, false);
    rows.map(|row| (row.key(), row.value()))
}

fn noted(note: &Note) -> impl Iterator<Item = Pair<'_>> {
    let changes = note.changes.iter();
    changes.map(|(key, value)| (&key[..], value.as_deref()))
}

/// They come in together, durably.
fn write_as_tables<'a>(
    keyspace: &Keyspace,
    mut changes: impl Iterator<Item = Pair<'a>>,
) -> Result<(), Error> {
    let mut tables = keyspace.start_ingestion()?;
    let (mut next, mut unsynced_bytes) = (Vec::with_capacity(FETCHED_TOGETHER), 0);
    loop {
        next.extend(changes.by_ref().take(FETCHED_TOGETHER));
        if next.is_empty() {
            return tables.finish();
        }
        // Neighbours by key lie anywhere in memory.
        for (key, value) in &next {
            prefetch(key);
            prefetch(value.unwrap_or_default());
        }
        for (key, value) in next.drain(..) {
            match value {
                Some(value) => tables.write(key, value)?,
                None => tables.write_tombstone(key)?,
            }
            unsynced_bytes += key.len() + value.map_or(0, <[u8]>::len);
        }
        if unsynced_bytes >= UNSYNCED_BYTES_MAX {
            unsynced_bytes = 0;
            sync_newest_table(keyspace)?;
        }
    }
}

/// fjall syncs a table when it is whole, and lends nobody its file. Nothing but latency depends on finding the right one.
fn sync_newest_table(keyspace: &Keyspace) -> io::Result<()> {
    let folder = keyspace.path().join("tables");
    let files = fs::read_dir(&folder).into_iter().flatten().flatten();
    let numbers = files.filter_map(|file| file.file_name().to_str()?.parse::<u64>().ok());
    let newest = numbers
        .max()
        .and_then(|no| File::open(folder.join(no.to_string())).ok());
    newest.map_or(Ok(()), |file| file.sync_data())
}

#[cfg(test)]
mod tests {
    use super::super::super::EngineOptions;
    use super::super::super::store::{Change, ChangeList, Store};
    use super::*;

    /// One shard's state at `no`: two rows, of which one is new or gone, and an entry of the second space.
    fn state(no: u8) -> ChangeList {
        let (mut changes, value) = (ChangeList::default(), &[no; 100][..]);
        changes.raw(Space::Rows, b"always", Some(value));
        changes.raw(Space::Rows, b"odd", (no % 2 == 1).then_some(value));
        changes.raw(Space::Meta, b"m", Some(value));
        changes
    }

    /// Which state is there; a mixture is none.
    fn found(store: &FjallStore) -> u8 {
        let meta = store.get(Space::Meta, b"m").expect("it reads");
        let no = meta.expect("an entry")[0];
        for Change { space, key, value } in state(no).iter() {
            assert_eq!(
                store.get(space, key).expect("it reads").as_deref(),
                value,
                "state {no}"
            );
        }
        no
    }

    #[test]
    fn after_a_crash_at_any_step_all_of_it_is_there_or_nothing() {
        let options = EngineOptions {
            write_buffer_bytes: 4 << 10,
            ..EngineOptions::default()
        };
        for steps in 0..=3 {
            let dir = tempfile::tempdir().expect("a temporary folder");
            let open = || FjallStore::open(dir.path(), options).expect("it opens");
            let store = open();
            store.commit(state(1)).expect("a commit");
            store.flush().expect("a flush");
            let note = store.notes.read().expect("it reads");
            assert!(note.is_some(), "tables come after their note");
            store.commit(state(2)).expect("a commit");
            let recent = store.latest.read().recent.clone();
            let witness = store.witness(&recent).expect("enough rows");
            let note = store.note(&recent, witness).expect("it reads");
            if steps > 0 {
                store.notes.write(&note).expect("a note");
            }
            if steps > 1 {
                let rows = rows(&recent);
                write_as_tables(&store.rows, rows).expect("tables");
            }
            if steps > 2 {
                write_as_tables(&store.meta, noted(&note)).expect("tables");
            }
            drop(store);
            let is_in = steps > 1;
            assert_eq!(found(&open()), if is_in { 2 } else { 1 }, "{steps} steps");
            // The log is applied again, and with it the note's row, in a small batch. What comes then stays.
            let large = EngineOptions::default();
            let store = FjallStore::open(dir.path(), large).expect("it opens");
            store.commit(state(2)).expect("a commit");
            let newer = Bytes::from_static(b"newer");
            let change = Change {
                space: Space::Meta,
                key: b"m",
                value: Some(&newer),
            };
            store
                .commit(ChangeList::from_iter([change]))
                .expect("a commit");
            store.flush().expect("a flush");
            drop(store);
            let meta = open().get(Space::Meta, b"m").expect("it reads");
            assert_eq!(meta, Some(newer), "{steps} steps");
        }
    }
}
