//! Flush: writes sorted changes, and their updates to the byte sample, as a new run.

use catena_table::Value;

use super::super::memtable::Memtable;
use super::super::prefetch::prefetch;
use super::super::store::{Change, Space, Span};
use super::error::Error;
use super::keys;
use super::sample::{SampleChanges, Sampler};
use super::sstable::{TableDir, TableOptions};
use super::version::SortedRun;

/// Entries that are prefetched together, since adjacent keys are scattered across the memtable.
const PREFETCHED_TOGETHER: usize = 32;

/// An entry of a new run. A `value` of `None` is a tombstone.
pub(super) struct Entry<'a> {
    pub(super) space: Space,
    pub(super) key: &'a [u8],
    pub(super) value: Option<Value<'a>>,
}

impl<'a> From<Change<'a>> for Entry<'a> {
    fn from(Change { space, key, value }: Change<'a>) -> Self {
        let value = value.map(Value::from);
        Self { space, key, value }
    }
}

/// Iterates over a part of the memtable.
pub(super) fn entries_of<'a>(
    memtable: &'a Memtable,
    space: Space,
    span: Span<'a>,
) -> impl Iterator<Item = Entry<'a>> {
    let entries = memtable.space(space).within(span, false);
    let changes = entries.map(move |entry| Change {
        space,
        key: entry.key(),
        value: entry.value(),
    });
    prefetched(changes).map(Entry::from)
}

/// A run that is being written. Dropping it removes its tables.
pub(super) struct RunWriter<'a> {
    dir: &'a TableDir,
    sampler: Sampler<'a>,
    run: SortedRun,
    /// True if the run has keys that no commit has written.
    pub(super) has_new_keys: bool,
}

impl<'a> RunWriter<'a> {
    pub(super) fn new(dir: &'a TableDir, sampler: Sampler<'a>) -> Self {
        let run = SortedRun::default();
        Self {
            dir,
            sampler,
            run,
            has_new_keys: false,
        }
    }

    /// Appends tables with `changes`, which follow all earlier changes in table key order.
    /// `is_last` also adds the sample's entries, which sort after all others.
    pub(super) fn write<'c>(
        &mut self,
        options: TableOptions,
        changes: impl Iterator<Item = Entry<'c>>,
        is_last: bool,
    ) -> Result<(), Error> {
        let mut changes = changes.peekable();
        let (mut key, mut needs_sample) = (Vec::new(), is_last);
        while changes.peek().is_some() || (needs_sample && !self.sampler.changes.is_empty()) {
            let table = self.dir.write(options, |table| {
                while let Some(change) =
                    changes.next_if(|next| table.has_room_for(keys::prefix(next.space)))
                {
                    key.clear();
                    key.push(keys::prefix(change.space));
                    key.extend_from_slice(change.key);
                    self.sampler
                        .observe(&key, change.value.map(Value::plain_bytes));
                    table.add(&key, change.value)?;
                }
                if needs_sample && changes.peek().is_none() && table.has_room_for(keys::SAMPLE) {
                    needs_sample = false;
                    for (key, weight) in self.sampler.changes.entries() {
                        table.add(&key, weight.as_ref().map(|weight| weight[..].into()))?;
                    }
                }
                Ok(())
            })?;
            self.run.0.push(table.into());
        }
        Ok(())
    }

    pub(super) fn finish(self) -> (SortedRun, SampleChanges) {
        (self.run, self.sampler.changes)
    }
}

fn prefetched<'c>(
    mut changes: impl Iterator<Item = Change<'c>>,
) -> impl Iterator<Item = Change<'c>> {
    let chunks = std::iter::from_fn(move || {
        let mut chunk = Vec::with_capacity(PREFETCHED_TOGETHER);
        chunk.extend(changes.by_ref().take(PREFETCHED_TOGETHER));
        for change in &chunk {
            prefetch(change.key);
            prefetch(change.value.unwrap_or_default());
        }
        (!chunk.is_empty()).then_some(chunk)
    });
    chunks.flatten()
}
