//! An external sort of a log's changes by key. Blocks on temporary files.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "runtime: temporary files"
)]

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};

use bytes::Bytes;
use prost::Message;

/// Runs that are merged at once. It bounds the open files and the memory of a merge.
const RUNS_PER_MERGE: usize = 16;
/// The memory of a buffered change beyond its key and value, in bytes.
const CHANGE_OVERHEAD_BYTES: usize = 192;

/// The change of one key by one record. Changes sort by key, then by position.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(uint64, tag = "2")]
    pub(super) seq: u64,
    /// The key's new version; `None` if it was removed.
    #[prost(uint64, optional, tag = "3")]
    pub(super) version: Option<u64>,
    /// The new value, or the appended bytes.
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) value: Bytes,
    /// For an append, the version of the value that it extends.
    #[prost(uint64, optional, tag = "5")]
    pub(super) base: Option<u64>,
    #[prost(uint64, optional, tag = "6")]
    pub(super) expires: Option<u64>,
}

impl Change {
    const fn memory_bytes(&self) -> usize {
        self.key.len() + self.value.len() + CHANGE_OVERHEAD_BYTES
    }
}

/// Changes in ascending order.
pub(super) type Sorted = Box<dyn Iterator<Item = io::Result<Change>>>;

/// Collects changes in any order.
pub(super) struct Sorter {
    buffer: Vec<Change>,
    buffered_bytes: usize,
    buffer_bytes_max: usize,
    /// Sorted files, each with the number of merges behind it, in descending order of that number.
    runs: Vec<(u32, File)>,
}

impl Sorter {
    pub(super) const fn new(buffer_bytes_max: usize) -> Self {
        Self {
            buffer: Vec::new(),
            buffered_bytes: 0,
            buffer_bytes_max,
            runs: Vec::new(),
        }
    }

    pub(super) fn push(&mut self, change: Change) -> io::Result<()> {
        self.buffered_bytes += change.memory_bytes();
        self.buffer.push(change);
        if self.buffered_bytes < self.buffer_bytes_max {
            return Ok(());
        }
        let mut run = (0, write_run(self.take_buffer())?);
        loop {
            let peers = self
                .runs
                .iter()
                .rev()
                .take_while(|other| other.0 == run.0)
                .count();
            if peers + 1 < RUNS_PER_MERGE {
                self.runs.push(run);
                return Ok(());
            }
            let files = self.runs.drain(self.runs.len() - peers..).map(|run| run.1);
            let sources = files.chain([run.1]).map(read_run).collect();
            run = (run.0 + 1, write_run(merge(sources)?)?);
        }
    }

    pub(super) fn finish(mut self) -> io::Result<Sorted> {
        let buffered = self.take_buffer();
        let runs = self.runs.into_iter().map(|run| read_run(run.1));
        merge(runs.chain([buffered]).collect())
    }

    fn take_buffer(&mut self) -> Sorted {
        let mut changes = std::mem::take(&mut self.buffer);
        self.buffered_bytes = 0;
        sort(&mut changes);
        Box::new(changes.into_iter().map(Ok))
    }
}

/// Collects the changes of as many of the lowest keys as fit in memory. It replaces a [`Sorter`]
/// that cannot write its files.
pub(super) struct Window {
    changes: Vec<Change>,
    bytes: usize,
    bytes_max: usize,
    /// The first key whose changes were dropped.
    end: Option<Bytes>,
}

impl Window {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            changes: Vec::new(),
            bytes: 0,
            bytes_max,
            end: None,
        }
    }

    pub(super) fn push(&mut self, change: Change) {
        if self.end.as_ref().is_some_and(|end| change.key >= end) {
            return;
        }
        self.bytes += change.memory_bytes();
        self.changes.push(change);
        if self.bytes < self.bytes_max {
            return;
        }
        sort(&mut self.changes);
        let mut kept = 0;
        self.bytes = 0;
        for of_key in self.changes.chunk_by(|a, b| a.key == b.key) {
            let bytes: usize = of_key.iter().map(Change::memory_bytes).sum();
            // The first key always stays, so that every pass makes progress.
            if kept > 0 && self.bytes + bytes > self.bytes_max / 4 * 3 {
                self.end = Some(of_key[0].key.clone());
                break;
            }
            (kept, self.bytes) = (kept + of_key.len(), self.bytes + bytes);
        }
        self.changes.truncate(kept);
        // The appends to one key may not fit, and must not be sorted again for each further one.
        self.bytes_max = self.bytes_max.max(self.bytes + self.bytes / 4);
    }

    /// Returns the changes, and the key from which another pass must continue.
    pub(super) fn finish(mut self) -> (Sorted, Option<Bytes>) {
        sort(&mut self.changes);
        (Box::new(self.changes.into_iter().map(Ok)), self.end)
    }
}

/// Sorts changes, and drops each one that the next one overwrites.
fn sort(changes: &mut Vec<Change>) {
    changes.sort_unstable_by(|a, b| b.cmp(a));
    changes.dedup_by(|older, newer| older.key == newer.key && newer.base.is_none());
    changes.reverse();
}

fn write_run(changes: Sorted) -> io::Result<File> {
    let mut out = BufWriter::new(tempfile::tempfile()?);
    for change in changes {
        let bytes = change?.encode_to_vec();
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        out.write_all(&length.to_le_bytes())?;
        out.write_all(&bytes)?;
    }
    let mut file = out.into_inner()?;
    file.rewind()?;
    Ok(file)
}

fn read_run(file: File) -> Sorted {
    let mut from = BufReader::with_capacity(64 << 10, file);
    let mut next = move || {
        if from.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut length = [0; 4];
        from.read_exact(&mut length)?;
        let mut bytes = vec![0; u32::from_le_bytes(length) as usize];
        from.read_exact(&mut bytes)?;
        Ok(Some(Change::decode(Bytes::from(bytes))?))
    };
    Box::new(std::iter::from_fn(move || next().transpose()))
}

fn merge(mut sources: Vec<Sorted>) -> io::Result<Sorted> {
    let mut heads = BinaryHeap::new();
    for (at, source) in sources.iter_mut().enumerate() {
        heads.extend(
            source
                .next()
                .transpose()?
                .map(|change| Reverse((change, at))),
        );
    }
    Ok(Box::new(std::iter::from_fn(move || {
        let Reverse((change, at)) = heads.pop()?;
        let refill = sources[at].next().transpose();
        Some(refill.map(|next| {
            heads.extend(next.map(|change| Reverse((change, at))));
            change
        }))
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(seq: u64) -> Change {
        Change {
            key: Bytes::from((seq * 7919 % 101).to_string()),
            seq,
            base: Some(0),
            ..Change::default()
        }
    }

    #[test]
    fn passes_of_bounded_memory_return_every_change_once_and_in_order() {
        let mut expected: Vec<_> = (0..1201).map(append).collect();
        let (mut start, mut sorted, mut passes) = (Some(Bytes::new()), Vec::new(), 0);
        while let Some(from) = start {
            let mut window = Window::new(100 * CHANGE_OVERHEAD_BYTES);
            for change in expected.iter().filter(|change| change.key >= from) {
                window.push(change.clone());
                assert!(window.changes.len() <= 100);
            }
            let (changes, end) = window.finish();
            sorted.extend(changes.flatten());
            (start, passes) = (end, passes + 1);
        }
        expected.sort();
        assert_eq!(sorted, expected);
        assert!((12..=24).contains(&passes), "{passes}");
    }

    #[test]
    fn changes_come_out_in_order_through_several_levels_of_runs() {
        let mut sorter = Sorter::new(2 * CHANGE_OVERHEAD_BYTES);
        let mut expected: Vec<_> = (0..1201).map(append).collect();
        for change in &expected {
            sorter.push(change.clone()).expect("a temporary file");
            assert!(sorter.runs.len() < 3 * RUNS_PER_MERGE);
        }
        assert_eq!(sorter.runs[0].0, 2);
        expected.sort();
        let sorted: io::Result<Vec<_>> = sorter.finish().expect("the runs").collect();
        assert_eq!(sorted.expect("readable"), expected);
    }
}
