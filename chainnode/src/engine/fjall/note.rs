//! What is durable before rows are handed over as tables: one file, written anew each time.
#![allow(
    clippy::disallowed_methods,
    reason = "engines live in folders, and this is a file of such a folder"
)]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::super::open;
use super::super::rows::checksum;

const NAME: &str = "hand-over";
/// Length of what follows, and its checksum.
const HEAD_BYTES: usize = 8 + 4;
/// In place of a value's length: the key is removed.
const REMOVED: u32 = u32::MAX;

/// A key, and its bytes unless it is removed.
pub(super) type Noted = (Bytes, Option<Bytes>);

/// See [`super::write_out`].
#[derive(Debug)]
pub(super) struct Note {
    /// A row of the tables.
    pub(super) witness: Noted,
    /// What belongs to them in the second space, in key order.
    pub(super) changes: Vec<Noted>,
}

/// The file of notes. A write that a crash cuts short leaves none.
#[derive(Debug)]
pub(super) struct Notes(File);

impl Notes {
    /// Opens the file in the store's folder, or makes it there.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(dir.join(NAME))?;
        // Its name must not be lost with a note in it.
        open::sync(dir)?;
        Ok(Self(file))
    }

    /// The newest note, if it is whole.
    pub(super) fn read(&self) -> io::Result<Option<Note>> {
        let len = usize::try_from(self.0.metadata()?.len()).unwrap_or(usize::MAX);
        let mut raw = vec![0; len];
        self.0.read_exact_at(&mut raw, 0)?;
        Ok(Note::decode(raw.into()))
    }

    /// Puts a note in the place of the last one, durably.
    pub(super) fn write(&self, note: &Note) -> io::Result<()> {
        self.0.write_all_at(&note.encode(), 0)?;
        self.0.sync_data()
    }

    /// From now on there is none.
    pub(super) fn clear(&self) -> io::Result<()> {
        self.0.write_all_at(&[0; HEAD_BYTES], 0)?;
        self.0.sync_data()
    }
}

impl Note {
    /// `length | crc32 | witness | changes`, each `key length | value length | key | value`.
    fn encode(&self) -> BytesMut {
        let mut buf = BytesMut::zeroed(HEAD_BYTES);
        let all = std::iter::once(&self.witness).chain(&self.changes);
        for (key, value) in all {
            let len = |bytes: &Bytes| {
                u32::try_from(bytes.len()).expect("keys and values are bounded far below")
            };
            buf.put_u32_le(len(key));
            buf.put_u32_le(value.as_ref().map_or(REMOVED, len));
            buf.put_slice(key);
            buf.put_slice(value.as_deref().unwrap_or_default());
        }
        let (head, rest) = buf.split_at_mut(HEAD_BYTES);
        let (len, crc) = head.split_at_mut(8);
        len.copy_from_slice(&(rest.len() as u64).to_le_bytes());
        crc.copy_from_slice(&checksum(len, rest).to_le_bytes());
        buf
    }

    /// Reads it back; `None` if there is none, or it is not whole.
    fn decode(mut from: Bytes) -> Option<Self> {
        let len = from.try_get_u64_le().ok()?;
        let crc = from.try_get_u32_le().ok()?;
        let mut from = from
            .get(..usize::try_from(len).ok()?)
            .map(|all| from.slice_ref(all))?;
        if crc != checksum(&len.to_le_bytes(), &from) {
            return None;
        }
        let mut entries = Vec::new();
        while !from.is_empty() {
            let key = usize::try_from(from.try_get_u32_le().ok()?).ok()?;
            let value = Some(from.try_get_u32_le().ok()?).filter(|len| *len != REMOVED);
            let value = value.map(usize::try_from).transpose().ok()?;
            if key.checked_add(value.unwrap_or(0))? > from.len() {
                return None;
            }
            let key = from.split_to(key);
            let value = value.map(|len| from.split_to(len));
            entries.push((key, value));
        }
        let changes = entries.split_off(1.min(entries.len()));
        Some(Self {
            witness: entries.pop()?,
            changes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(keys: &'static [&'static str]) -> Note {
        let entry = |key: &&'static str| {
            let bytes = Bytes::from_static(key.as_bytes());
            (bytes.clone(), (!key.starts_with('-')).then_some(bytes))
        };
        let changes = keys.iter().map(entry).collect();
        Note {
            witness: entry(&"row"),
            changes,
        }
    }

    fn parts(note: &Note) -> Vec<Noted> {
        let all = std::iter::once(&note.witness).chain(&note.changes);
        all.cloned().collect()
    }

    #[test]
    fn the_newest_note_is_found_until_it_is_cleared() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let notes = Notes::open(dir.path()).expect("it opens");
        assert!(notes.read().expect("it reads").is_none());
        for note in [note(&["a", "-b", "c"]), note(&["a"])] {
            notes.write(&note).expect("it writes");
            let notes = Notes::open(dir.path()).expect("it opens again");
            let found = notes.read().expect("it reads").expect("a note");
            assert_eq!(parts(&found), parts(&note));
        }
        notes.clear().expect("it writes");
        assert!(notes.read().expect("it reads").is_none());
    }

    #[test]
    fn a_damaged_or_shorter_note_is_none() {
        let raw = note(&["a", "-b"]).encode().freeze();
        assert!(Note::decode(raw.clone()).is_some());
        for at in 0..raw.len() {
            let mut bad = BytesMut::from(&raw[..]);
            bad[at] ^= 1;
            assert!(Note::decode(bad.freeze()).is_none(), "byte {at}");
            assert!(Note::decode(raw.slice(..at)).is_none(), "cut at {at}");
        }
    }
}
