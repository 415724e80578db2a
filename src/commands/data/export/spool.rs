//! The rows of one snapshot in temporary files, where they can be read in any order.
//!
//! A node sends a snapshot only once, in key order, and drops it if its reader pauses. This takes
//! the rows as they come, and keeps nothing in memory for them.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use catena_client::ScanRow;
use catena_resp::SavedRows;

/// A row's offset, the lengths of its key and its value, and its deadline or zero.
type Place = [[u8; 8]; 4];

#[derive(Debug)]
pub(super) struct Spool {
    /// Each key, followed by its value.
    contents: BufWriter<File>,
    /// The [`Place`] of each row.
    places: BufWriter<File>,
    count: u64,
    content_bytes: u64,
    /// The arrival of the first row. All TTLs count from the snapshot, which was taken before.
    began: Option<SystemTime>,
}

impl Spool {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            contents: BufWriter::new(tempfile::tempfile()?),
            places: BufWriter::new(tempfile::tempfile()?),
            count: 0,
            content_bytes: 0,
            began: None,
        })
    }

    /// Adds the next row, which can be read after [`Self::flush`].
    pub(super) fn push(&mut self, row: &ScanRow) -> io::Result<()> {
        let began = *self.began.get_or_insert_with(SystemTime::now);
        let deadline = row
            .ttl
            .and_then(|ttl| (began + ttl).duration_since(UNIX_EPOCH).ok());
        let deadline_ms = deadline.map_or(0, |deadline| deadline.as_millis() as u64);
        let (key_bytes, value_bytes) = (row.key.len() as u64, row.value.len() as u64);
        let place = [self.content_bytes, key_bytes, value_bytes, deadline_ms];
        let place: Place = place.map(u64::to_le_bytes);
        self.places.write_all(place.as_flattened())?;
        self.contents.write_all(&row.key)?;
        self.contents.write_all(&row.value)?;
        self.count += 1;
        self.content_bytes += key_bytes + value_bytes;
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.places.flush()?;
        self.contents.flush()
    }

    fn place(&self, number: u64) -> io::Result<[u64; 4]> {
        let (mut place, offset) = (Place::default(), number * size_of::<Place>() as u64);
        let places = self.places.get_ref();
        places.read_exact_at(place.as_flattened_mut(), offset)?;
        Ok(place.map(u64::from_le_bytes))
    }

    fn content(&self, offset: u64, length: u64) -> io::Result<Bytes> {
        let mut bytes = vec![0; length as usize];
        self.contents.get_ref().read_exact_at(&mut bytes, offset)?;
        Ok(bytes.into())
    }
}

impl SavedRows for Spool {
    fn count(&self) -> u64 {
        self.count
    }

    fn key(&self, number: u64) -> io::Result<Bytes> {
        let [offset, key_bytes, ..] = self.place(number)?;
        self.content(offset, key_bytes)
    }

    fn value(&self, number: u64) -> io::Result<(Bytes, Option<u64>)> {
        let [offset, key_bytes, value_bytes, deadline_ms] = self.place(number)?;
        let value = self.content(offset + key_bytes, value_bytes)?;
        Ok((value, (deadline_ms > 0).then_some(deadline_ms)))
    }
}
