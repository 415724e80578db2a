//! Computes the final rows of a shard by merging its full copy with its log, sorted by key. After a
//! shard merge, there are several of each. The sort is external, and blocks on temporary files.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "runtime: temporary files, and a thread for them"
)]

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io;
use std::io::{BufRead, BufReader, BufWriter, Read, Seek, Write};
use std::sync::atomic::Ordering;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::message::StateRow;
use catena_proto::record::{Effect, NewValue};
use catena_proto::restore::RestoredRow;
use futures::StreamExt;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::shard_plan::Source;
use super::{Backup, ShardPlan};
use crate::names::SegmentName;
use crate::store::{BackupError, Listed};

/// Memory for sorting the log; the rest goes to temporary files.
const SORT_BUFFER_BYTES: usize = 16 << 20;
/// Memory for the changes of one pass over the log, if there are no temporary files.
const WINDOW_BYTES: usize = 64 << 20;
/// The target size of a batch of rows, and the size that a row counts for beyond its contents.
const BATCH_BYTES: usize = 1 << 20;
const ROW_OVERHEAD_BYTES: usize = 128;

/// The rows of one shard, in key order. Dropping it stops the work.
#[derive(Debug)]
pub struct Rows {
    batches: mpsc::Receiver<Vec<RestoredRow>>,
    work: Option<JoinHandle<Result<(), BackupError>>>,
    outcome: Result<(), BackupError>,
}

impl Rows {
    /// Returns the next batch of about 1 MiB, or `None` at the end. Cancel-safe.
    ///
    /// # Errors
    /// The store or the temporary files failed, or an object has changed since the plan.
    pub async fn next(&mut self) -> Result<Option<Vec<RestoredRow>>, BackupError> {
        let batch = self.batches.recv().await;
        if batch.is_none() {
            if let Some(work) = &mut self.work {
                let joined = work
                    .await
                    .map_err(|why| BackupError::Local(why.to_string()));
                (self.work, self.outcome) = (None, joined.and_then(|outcome| outcome));
            }
            self.outcome.clone()?;
        }
        Ok(batch)
    }
}

impl Backup {
    /// Starts to compute a shard's rows. The log since its copy is sorted in the system's temporary
    /// directory. If that is read-only or full, the log is read several times instead.
    #[must_use]
    pub fn rows(&self, plan: ShardPlan) -> Rows {
        let (out, batches) = mpsc::channel(2);
        let merge = Merge {
            backup: self.clone(),
            plan,
            runtime: Handle::current(),
            out,
            batch: Vec::new(),
            batch_bytes: 0,
        };
        let work = Some(tokio::task::spawn_blocking(move || merge.run()));
        Rows {
            batches,
            work,
            outcome: Ok(()),
        }
    }
}

/// A source, and the segments of its log.
type Input<'a> = (Source<'a>, Vec<Listed<SegmentName>>);

/// The sorted changes that have not been applied yet.
struct Changes {
    next: Option<Change>,
    rest: Sorted,
}

impl Changes {
    /// Returns the next change if it is one of `key`.
    fn next_of(&mut self, key: &Bytes) -> Result<Option<Change>, BackupError> {
        let change = self.next.take_if(|change| change.key == key);
        if change.is_some() {
            self.next = self.rest.next().transpose().map_err(temporary)?;
        }
        Ok(change)
    }
}

struct Merge {
    backup: Backup,
    plan: ShardPlan,
    runtime: Handle,
    out: mpsc::Sender<Vec<RestoredRow>>,
    batch: Vec<RestoredRow>,
    batch_bytes: usize,
}

fn temporary(why: std::io::Error) -> BackupError {
    BackupError::Local(format!(
        "cannot read the sorted log from {}: {why}; set TMPDIR to another directory",
        std::env::temp_dir().display()
    ))
}

fn stopped() -> BackupError {
    BackupError::Local("the restore was stopped".into())
}

impl Merge {
    fn run(mut self) -> Result<(), BackupError> {
        let plan = self.plan.clone();
        let (mut inputs, mut range) = (Vec::new(), plan.range.clone());
        let sources = plan.sources_of(range.clone());
        for source in sources.map_err(|at| plan.deleted_after(at.prev()))? {
            let (floor, end) = (source.plan.copy.id.floor, source.plan.position);
            let segments = self.backup.list_log(source.plan, floor, end);
            inputs.push((source, self.runtime.block_on(segments)?));
        }
        let mut sorter = Sorter::new(SORT_BUFFER_BYTES);
        let filled =
            self.read_changes(&inputs, &range, &mut |change| sorter.push(change).is_ok())?;
        if let Some(changes) = filled
            .then_some(sorter)
            .and_then(|sorter| sorter.finish().ok())
        {
            return self.merge(&inputs, &range, changes);
        }
        let downloaded = &self.backup.downloaded;
        downloaded
            .lacks_temporary_files
            .store(true, Ordering::Relaxed);
        loop {
            let mut window = Window::new(WINDOW_BYTES);
            self.read_changes(&inputs, &range, &mut |change| {
                window.push(change);
                true
            })?;
            let (changes, end) = window.finish();
            let Some(end) = end else {
                return self.merge(&inputs, &range, changes);
            };
            let covered = KeyRange {
                start: std::mem::replace(&mut range.start, end.clone()),
                end: Some(end),
            };
            self.merge(&inputs, &covered, changes)?;
        }
    }

    /// Sends the rows of `range`, given the changes of its keys.
    fn merge(
        &mut self,
        inputs: &[Input<'_>],
        range: &KeyRange,
        mut rest: Sorted,
    ) -> Result<(), BackupError> {
        let next = rest.next().transpose().map_err(temporary)?;
        let mut changes = Changes { next, rest };
        for (source, _) in inputs {
            if let Some(keys) = source.copied_keys().overlap(range) {
                self.merge_copy(source, &keys, &mut changes)?;
            }
        }
        self.flush()
    }

    /// Emits the rows of `range`, all of which start from the copy of `source`.
    fn merge_copy(
        &mut self,
        source: &Source<'_>,
        range: &KeyRange,
        changes: &mut Changes,
    ) -> Result<(), BackupError> {
        let (backup, plan) = (self.backup.clone(), source.plan);
        let shard = plan.owners.of_copy(plan.copy);
        let skipped = backup.parts_before(shard, &plan.parts, &range.start);
        let skipped = self.runtime.block_on(skipped)?;
        let mut parts = backup.parts(shard, plan.parts[skipped..].to_vec());
        while let Some(part) = self.runtime.block_on(parts.next()) {
            let (name, part) = part?;
            if self.out.is_closed() {
                return Err(stopped());
            }
            // A part from before a merge has another clock.
            let now = match self.plan.merges.last() {
                Some(merge) if merge.at > name.applied => self.plan.log_time,
                _ => self.plan.log_time.max(LogTime::new(part.log_time)),
            };
            let mut rows = part.rows.into_iter().map(StateRow::from).peekable();
            // Keys after a part's last row belong to the next part.
            while rows.peek().is_some() || (part.is_last && changes.next.is_some()) {
                let keys = [
                    rows.peek().map(|row| &row.key),
                    changes.next.as_ref().map(|change| &change.key),
                ];
                let key = keys
                    .into_iter()
                    .flatten()
                    .min()
                    .cloned()
                    .unwrap_or_default();
                if range.end.as_ref().is_some_and(|end| key >= end) {
                    return Ok(());
                }
                let row = rows.next_if(|row| row.key == key);
                let (mut row, mut at) = (row.filter(|_| key >= range.start), name.applied);
                while let Some(change) = changes.next_of(&key)? {
                    if change.seq > name.applied.get() {
                        at = Seq::new(change.seq);
                        row = self.apply(row, change)?;
                    }
                }
                if let Some(mut row) = row {
                    row.expires = row
                        .expires
                        .map(|expires| source.deadline(&key, at, expires));
                    self.emit(row, now)?;
                }
            }
        }
        Ok(())
    }

    /// Passes the changes of the keys in `range` to `accept`. Returns false as soon as that does.
    fn read_changes(
        &self,
        inputs: &[Input<'_>],
        range: &KeyRange,
        accept: &mut dyn FnMut(Change) -> bool,
    ) -> Result<bool, BackupError> {
        let decided = self.plan.decided.iter();
        for (prepared, effect) in decided.filter(|(_, effect)| range.contains(&effect.key)) {
            // The key is still locked at the end, so this is its last change, and in no part.
            let last = Change {
                seq: self.plan.position.next().get(),
                ..change(*prepared, effect.clone())
            };
            if !accept(last) {
                return Ok(false);
            }
        }
        for input in inputs {
            if !self.read_log(input, range, accept)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Like [`Self::read_changes`], for the log of one source.
    fn read_log(
        &self,
        (source, listed): &Input<'_>,
        range: &KeyRange,
        accept: &mut dyn FnMut(Change) -> bool,
    ) -> Result<bool, BackupError> {
        let plan = source.plan;
        let (end, mut position) = (plan.position, plan.copy.id.floor);
        let mut segments = self.backup.segments(&plan.owners, listed);
        while position < end {
            let Some(segment) = self.runtime.block_on(segments.next()) else {
                return Err(plan.deleted_after(position));
            };
            if self.out.is_closed() {
                return Err(stopped());
            }
            // A merge record is a segment of its own, so the keys are the same for all records.
            let keys = source.keys_at(position).overlap(range);
            for record in segment?.groups.iter().flat_map(|group| group.views()) {
                if record.seq > end {
                    // The end is inside a skip, which has no effects.
                    return Ok(true);
                }
                if position < record.seq {
                    position = record.seq;
                    let mut effects = record.effects().filter(|effect| {
                        keys.as_ref().is_some_and(|keys| keys.contains(&effect.key))
                    });
                    if !effects.all(|effect| accept(change(position, effect))) {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    fn apply(
        &self,
        row: Option<StateRow>,
        change: Change,
    ) -> Result<Option<StateRow>, BackupError> {
        let Some(version) = change.version else {
            return Ok(None);
        };
        let value = match (change.base, row) {
            (None, _) => change.value,
            (Some(base), Some(row)) if row.version.get() == base => {
                // This reuses the buffer from the second append on.
                let mut value = Vec::from(row.value);
                value.extend_from_slice(&change.value);
                value.into()
            }
            (Some(base), _) => {
                return Err(BackupError::NotCovered(format!(
                    "the append at seq {} of shard {} extends version {base}, which the backup lacks",
                    change.seq, self.plan.shard
                )));
            }
        };
        Ok(Some(StateRow {
            key: change.key,
            value,
            version: Seq::new(version),
            expires: change.expires.map(LogTime::new),
        }))
    }

    fn emit(&mut self, row: StateRow, now: LogTime) -> Result<(), BackupError> {
        self.batch_bytes += row.key.len() + row.value.len() + ROW_OVERHEAD_BYTES;
        // Copies, because a slice would keep its whole part or change in memory.
        self.batch.push(RestoredRow {
            key: Bytes::copy_from_slice(&row.key),
            value: Bytes::copy_from_slice(&row.value),
            version: row.version,
            ttl: row.expires.map(|at| at.since(now)),
        });
        if self.batch_bytes >= BATCH_BYTES {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn flush(&mut self) -> Result<(), BackupError> {
        self.batch_bytes = 0;
        match std::mem::take(&mut self.batch) {
            batch if batch.is_empty() => Ok(()),
            batch => self.out.blocking_send(batch).map_err(|_| stopped()),
        }
    }
}

/// Copies an effect out of its segment.
fn change(seq: Seq, effect: Effect) -> Change {
    let shared = shared_change(seq, effect);
    Change {
        key: Bytes::copy_from_slice(&shared.key),
        value: Bytes::copy_from_slice(&shared.value),
        ..shared
    }
}

/// Like [`change`], but keeps the memory of the effect's segment instead of copying from it.
pub(super) fn shared_change(seq: Seq, effect: Effect) -> Change {
    let (version, value, base) = match effect.value {
        NewValue::Gone => (None, Bytes::new(), None),
        NewValue::Whole(value) => (Some(seq), value, None),
        NewValue::Longer(delta) => (Some(seq), delta.suffix, Some(delta.base.get())),
        NewValue::Restored { value, version } => (Some(version), value, None),
    };
    Change {
        key: effect.key,
        seq: seq.get(),
        version: version.map(Seq::get),
        value,
        base,
        expires: effect.expires.map(LogTime::get),
    }
}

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
            run = (run.0 + 1, write_run(merge_runs(sources)?)?);
        }
    }

    pub(super) fn finish(mut self) -> io::Result<Sorted> {
        let buffered = self.take_buffer();
        let runs = self.runs.into_iter().map(|run| read_run(run.1));
        merge_runs(runs.chain([buffered]).collect())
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
pub(super) fn sort(changes: &mut Vec<Change>) {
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

fn merge_runs(mut sources: Vec<Sorted>) -> io::Result<Sorted> {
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
