//! Ingestion: a flush that also writes packed rows, which have never been in the memtable.

use catena_proto::packed_rows::PackedRows;
use catena_table::Packed;

use super::error::Error;
use super::flush::{Entry, RunWriter, entries_of};
use super::sstable::TableOptions;
use super::{LsmStore, keys};
use crate::engine::EngineError;
use crate::engine::store::{ChangeList, Ingest, Space, Span};

impl Ingest for LsmStore {
    fn ingest(
        &self,
        span: Span<'_>,
        chunks: &[PackedRows],
        meta: ChangeList,
    ) -> Result<(), EngineError> {
        let compactor = &self.compaction.compactor;
        compactor.limit_runs();
        let written = compactor
            .check()
            .and_then(|()| self.flush_with(span, chunks, meta));
        written.map_err(|why| why.during("write transferred rows"))?;
        let keys = keys::span(Space::Rows, span);
        self.sample.extend(span, self.storage.sampled_rows(keys));
        self.compaction.wake();
        Ok(())
    }
}

impl LsmStore {
    fn flush_with(
        &self,
        span: Span<'_>,
        chunks: &[PackedRows],
        meta: ChangeList,
    ) -> Result<(), Error> {
        let storage = &self.storage;
        // Readers must not see `meta` before the rows, so it goes into a copy.
        let mut memtable = storage.state.read().memtable.clone();
        storage.measure_write_rate(&memtable);
        memtable.add(meta);
        let block_bytes: usize = chunks.iter().map(|chunk| chunk.block.len()).sum();
        if storage.disk_size().free_bytes < (memtable.bytes() + block_bytes) as u64 {
            return Err(Error::Full);
        }
        let options = TableOptions {
            // Values that the source had not compressed yet must not delay the copy.
            defers_compression: !storage.is_short_of_space(),
            ..storage.table_options(memtable.key_bytes_mean())
        };
        let write = |run: &mut RunWriter<'_>| {
            let blocks = chunks
                .iter()
                .map(|chunk| Packed::parse(&chunk.block, &storage.dir.compression));
            let blocks = blocks.collect::<Result<Vec<_>, _>>()?;
            let rows = blocks
                .iter()
                .flat_map(Packed::iter)
                .map(|(key, value)| Entry {
                    space: Space::Rows,
                    key,
                    value: Some(value),
                });
            let before = Span {
                start: &[],
                end: Some(span.start),
            };
            let after = span.end.map(|start| Span { start, end: None });
            let entries = entries_of(&memtable, Space::Meta, Span::ALL)
                .chain(entries_of(&memtable, Space::Rows, before))
                .chain(rows)
                .chain(
                    after
                        .into_iter()
                        .flat_map(|after| entries_of(&memtable, Space::Rows, after)),
                );
            run.has_new_keys = true;
            run.write(options, entries, true)
        };
        storage.add_run(write, |why| why)
    }
}
