//! Computes the final rows of a shard by merging its full copy with its log, sorted by key. After
//! a shard merge, there are several of each.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: a thread for the temporary files"
)]

use std::sync::atomic::Ordering;

use bytes::Bytes;
use catena_proto::config::KeyRange;
use catena_proto::ids::{LogTime, Seq};
use catena_proto::message::StateRow;
use catena_proto::record::{Effect, NewValue};
use catena_proto::restore::RestoredRow;
use futures::StreamExt;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::shard_plan::Source;
use super::sort::{Change, Sorted, Sorter, Window};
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
    let (version, value, base) = match effect.value {
        NewValue::Gone => (None, Bytes::new(), None),
        NewValue::Whole(value) => (Some(seq), value, None),
        NewValue::Longer(delta) => (Some(seq), delta.suffix, Some(delta.base.get())),
        NewValue::Restored { value, version } => (Some(version), value, None),
    };
    Change {
        key: Bytes::copy_from_slice(&effect.key),
        seq: seq.get(),
        version: version.map(Seq::get),
        value: Bytes::copy_from_slice(&value),
        base,
        expires: effect.expires.map(LogTime::get),
    }
}
