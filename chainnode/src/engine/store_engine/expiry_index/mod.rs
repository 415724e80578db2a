//! Searches of the expiry index.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use catena_proto::config::key_after;
use catena_proto::ids::{LogTime, Seq, ShardId};

use super::StoreEngine;
use crate::engine::store::{ChangeList, Reads, Space, Span, Store};
use crate::engine::{EngineError, ExpiryPosition, ExpirySearch, ExpirySearchResult, View, meta};

/// Maximum index entries that one search visits. Each needs a read of its row, about 10 ms in all.
pub(super) const ENTRIES_MAX: usize = 4096;
/// Bytes of values after which a search stops reading rows.
const VALUE_BYTES_MAX: usize = 16 << 20;
/// Index entries that are read ahead of their rows. A search wastes less than one such chunk.
pub(super) const CHUNK_ENTRIES: usize = 128;
/// Maximum tombstones skipped while reading one chunk of the index. A search skips at most 32 times
/// as many.
const CHUNK_TOMBSTONES_MAX: usize = 1024;

/// An entry of the index.
pub(super) struct Entry {
    pub(super) position: ExpiryPosition,
    /// The version of the row for which the entry was written.
    pub(super) version: Seq,
}

/// Consecutive index entries, read from one end of the span that is being searched.
pub(super) struct Chunk {
    pub(super) entries: Vec<Entry>,
    /// The last position that was read, if the span may hold more.
    pub(super) stopped_at: Option<ExpiryPosition>,
}

/// The index of one shard in a snapshot.
pub(super) struct Index<R> {
    pub(super) reads: R,
    pub(super) shard: ShardId,
}

impl<R: Reads> Index<R> {
    pub(super) fn key(&self, position: &ExpiryPosition) -> Vec<u8> {
        meta::expiry_key(self.shard, position.expires, &position.key)
    }

    pub(super) fn chunk(
        &self,
        span: &Range<ExpiryPosition>,
        reverse: bool,
        entries_max: usize,
    ) -> Result<Chunk, EngineError> {
        let (start, end) = (self.key(&span.start), self.key(&span.end));
        let span = Span {
            start: &start,
            end: Some(&end),
        };
        let (mut entries, mut stopped_at) = (Vec::new(), None);
        let mut visit = |key: Bytes, raw: Bytes| {
            let version = version_of(&key, &raw)?;
            let position = position_of(&key)?;
            stopped_at = (entries.len() + 1 == entries_max).then(|| position.clone());
            entries.push(Entry { position, version });
            Ok(match stopped_at {
                Some(_) => ControlFlow::Break(()),
                None => ControlFlow::Continue(()),
            })
        };
        let tombstone =
            self.reads
                .walk_step(Space::Meta, span, reverse, CHUNK_TOMBSTONES_MAX, &mut visit)?;
        let stopped_at = tombstone
            .map(|key| position_of(&key))
            .transpose()?
            .or(stopped_at);
        Ok(Chunk {
            entries,
            stopped_at,
        })
    }

    /// Returns a lower bound of the deadlines from `start` on.
    fn earliest_from(&self, start: &ExpiryPosition) -> Result<Option<LogTime>, EngineError> {
        let span = start.clone()..ExpiryPosition::first_at(LogTime::new(u64::MAX));
        let chunk = self.chunk(&span, false, 1)?;
        Ok(chunk.stopped_at.map(|position| position.expires))
    }
}

/// Decodes the version that an index entry stores.
pub(super) fn version_of(index_key: &[u8], raw: &Bytes) -> Result<Seq, EngineError> {
    let version = meta::payload(index_key, raw)?;
    let version = <[u8; 8]>::try_from(&version[..]).map_err(|_| meta::corrupt(index_key))?;
    Ok(Seq::new(u64::from_le_bytes(version)))
}

fn position_of(index_key: &Bytes) -> Result<ExpiryPosition, EngineError> {
    let (expires, key) =
        meta::decode_expiry_key(index_key).ok_or_else(|| meta::corrupt(index_key))?;
    Ok(ExpiryPosition { expires, key })
}

/// Shrinks `span` so that the search continues just past `position`, in its direction.
pub(super) fn advance(
    span: &mut Range<ExpiryPosition>,
    mut position: ExpiryPosition,
    reverse: bool,
) {
    if reverse {
        span.end = position;
    } else {
        position.key = key_after(&position.key);
        span.start = position;
    }
}

impl<S: Store> StoreEngine<S> {
    /// See [`crate::engine::Engine::search_expiry_index`].
    pub(super) fn search_index(
        &self,
        shard: ShardId,
        search: &ExpirySearch,
    ) -> Result<ExpirySearchResult, EngineError> {
        // Excludes concurrent batches, so the result matches `as_of` and a stale entry stays stale.
        let _writer = self.writer.lock();
        match self.hand_over_before(shard, &search.span.end)? {
            None => self.search_own_entries(shard, search),
            Some(cursor) => self.search_during_handover(shard, search, cursor),
        }
    }

    /// Searches a shard whose index may lack entries from `cursor` on.
    fn search_during_handover(
        &self,
        shard: ShardId,
        search: &ExpirySearch,
        cursor: ExpiryPosition,
    ) -> Result<ExpirySearchResult, EngineError> {
        let Range { start, end } = search.span.clone();
        if cursor >= end {
            let mut found = self.search_own_entries(shard, search)?;
            found.next = found.next.into_iter().chain([cursor.expires]).min();
            return Ok(found);
        }
        let cursor = cursor.max(start.clone());
        let mut found;
        if search.newest_first {
            // Keys written since the split do not wait for the handover.
            found = self.search_own_entries(shard, search)?;
            found.rest = Some(start..end.clone());
        } else {
            let handed_over = ExpirySearch {
                span: start..cursor.clone(),
                ..search.clone()
            };
            found = self.search_own_entries(shard, &handed_over)?;
            found.rest = Some(found.rest.map_or(cursor, |rest| rest.start)..end.clone());
        }
        found.next = Some(end.expires);
        Ok(found)
    }

    /// Searches the entries that are in the shard's index now. The caller holds the writer lock.
    fn search_own_entries(
        &self,
        shard: ShardId,
        search: &ExpirySearch,
    ) -> Result<ExpirySearchResult, EngineError> {
        let view = self.snapshot_view();
        let as_of = view.progress(shard)?.applied;
        let index = Index {
            reads: view.reads,
            shard,
        };
        let mut found = ExpirySearchResult {
            as_of,
            next: index.earliest_from(&search.span.end)?,
            ..ExpirySearchResult::default()
        };
        let mut stale = ChangeList::default();
        found.rest = self.visit_entries(&index, search, &mut found, &mut stale)?;
        drop(index);
        if found.removed > 0 {
            stale.commit_to(&self.store)?;
        }
        if search.newest_first {
            found.keys.reverse();
        }
        Ok(found)
    }

    /// Classifies index entries as live or stale until a limit of the search is reached. Returns
    /// the part of the span that was not searched.
    fn visit_entries(
        &self,
        index: &Index<impl Reads>,
        search: &ExpirySearch,
        found: &mut ExpirySearchResult,
        stale: &mut ChangeList,
    ) -> Result<Option<Range<ExpiryPosition>>, EngineError> {
        let (mut rest, reverse) = (search.span.clone(), search.newest_first);
        let mut value_bytes = 0;
        let (outgoing, shifts) = (self.handovers_from(index.shard), self.shifts());
        for _ in 0..ENTRIES_MAX / CHUNK_ENTRIES {
            let chunk = index.chunk(&rest, reverse, CHUNK_ENTRIES)?;
            for entry in chunk.entries {
                if value_bytes >= VALUE_BYTES_MAX {
                    return Ok(Some(rest));
                }
                if let Some(handover) = outgoing.iter().find(|handover| handover.covers(&entry)) {
                    handover.move_entry(&index.reads, &entry, stale)?;
                    found.removed += 1;
                    advance(&mut rest, entry.position, reverse);
                    continue;
                }
                let Entry { position, version } = entry;
                let stored = self.stored(&position.key);
                let row = stored.map(|row| row.map(|row| shifts.read(&position.key, row)));
                value_bytes += row
                    .iter()
                    .flatten()
                    .map(|row| row.value.len())
                    .sum::<usize>();
                match row {
                    Ok(Some(row))
                        if (row.version, row.expires) == (version, Some(position.expires)) =>
                    {
                        if found.keys.len() == search.keys_max {
                            if !reverse {
                                rest.start = position;
                            }
                            return Ok(Some(rest));
                        }
                        found
                            .keys
                            .push((position.key.clone(), version, position.expires));
                    }
                    Ok(_) => {
                        stale.raw(Space::Meta, &index.key(&position), None);
                        found.removed += 1;
                    }
                    // The entry stays for a search after the row's repair.
                    Err(EngineError::Damaged { .. }) => {}
                    Err(why) => return Err(why),
                }
                advance(&mut rest, position, reverse);
            }
            match chunk.stopped_at {
                Some(position) => advance(&mut rest, position, reverse),
                None => return Ok(None),
            }
        }
        Ok(Some(rest))
    }
}

#[cfg(test)]
mod tests;
