//! Reads and writes the packed rows of a state transfer.
//!
//! Packed rows have real deadlines, so the receiver needs none of the source's shifts. It builds its
//! expiry index from the rows, and so gets none of the source's stale entries either.

#[cfg(test)]
pub(super) mod tests;

use std::ops::ControlFlow;

use bytes::BytesMut;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::ShardId;
use catena_proto::packed_rows::PackedRows;

use super::view::StoreView;
use super::{StoreEngine, put_expiry_entry, put_progress, span_of};
use crate::engine::packed::{
    RowPacker, {self},
};
use crate::engine::store::{ChangeList, Reads, Space, Store};
use crate::engine::{Engine, EngineError, Progress, blocking, rows};

impl<R: Reads> StoreView<R> {
    /// See [`crate::engine::View::pack`].
    pub(super) fn pack_rows(
        &self,
        range: &KeyRange,
        plain_bytes_max: u64,
    ) -> Result<Option<(PackedRows, bool)>, EngineError> {
        blocking::may_read_disk();
        let (mut packer, mut has_more) = (RowPacker::default(), false);
        let (is_shifted, mut buffer) = (self.shifts.affects(range), Vec::new());
        let span = span_of(range);
        self.reads
            .walk_stored(span, false, usize::MAX, &mut |key, stored| {
                // The receiver checks all rows, so the source need not decompress any for that.
                let is_checked = is_shifted || stored.plain().is_some() || stored.is_suspect();
                let head = is_checked.then(|| rows::check(key, stored, &mut buffer));
                let has_deadline = head.transpose()?.is_some_and(|row| row.expires.is_some());
                let mut shifted = BytesMut::new();
                let row = if is_shifted && has_deadline {
                    let real = self.shifts.read(key, rows::read_stored(key, stored)?);
                    rows::put_row(&mut shifted, key, &real);
                    shifted[..].into()
                } else {
                    stored
                };
                has_more = !packer.has_room_for(key, row, plain_bytes_max);
                if has_more {
                    return Ok(ControlFlow::Break(()));
                }
                packer.add(key, row);
                Ok(ControlFlow::Continue(()))
            })?;
        Ok(packer.finish().map(|rows| (rows, has_more)))
    }
}

impl<S: Store> StoreEngine<S> {
    /// See [`Engine::ingest`].
    pub(super) fn ingest_rows(
        &self,
        shard: ShardId,
        chunks: &[PackedRows],
        progress: &Progress,
    ) -> Result<(), EngineError> {
        let writer = self.writer.lock();
        let ends = chunks.first().zip(chunks.last());
        let range = ends.map(|(first, last)| KeyRange {
            start: first.first_key.clone(),
            end: Some(key_after(&last.last_key)),
        });
        // The wipe before the transfer has removed all entries and shifts of its keys.
        let is_vacant = |range: &KeyRange| {
            !self.shifts().affects(range)
                && !self.store.snapshot().may_have(Space::Rows, span_of(range))
        };
        let Some((ingest, range)) = self.store.as_ingest().zip(range.filter(is_vacant)) else {
            drop(writer);
            return self.apply(shard, packed::unpack(chunks, progress)?);
        };
        let (mut changes, mut buffer) = (ChangeList::default(), Vec::new());
        for chunk in chunks.iter().filter(|chunk| chunk.may_expire) {
            for (key, stored) in packed::parse(chunk)?.iter() {
                let row = rows::read_head(key, stored, &mut buffer)?;
                if let Some(expires) = row.expires {
                    put_expiry_entry(&mut changes, shard, key, row.version, expires);
                }
            }
        }
        put_progress(&mut changes, shard, progress);
        self.watched_key.lock().take_if(|key| range.contains(key));
        ingest.ingest(span_of(&range), chunks, changes)?;
        self.resize_cache();
        // The cache may remember the keys as absent.
        if let Some(cache) = &self.cache {
            for chunk in chunks {
                packed::parse(chunk)?
                    .iter()
                    .for_each(|(key, _)| cache.invalidate(key));
            }
        }
        Ok(())
    }
}
