//! Searches of the expiry index.

use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use catena_proto::config::key_after;
use catena_proto::ids::{LogTime, Seq, ShardId};

use super::{StoreEngine, StoreView};
use crate::engine::store::{ChangeList, Reads, Space, Span, Store};
use crate::engine::{EngineError, ExpiryPosition, ExpirySearch, ExpirySearchResult, View, meta};

/// Maximum index entries that one search visits. Each needs a read of its row, about 10 ms in all.
const ENTRIES_MAX: usize = 4096;
/// Bytes of values after which a search stops reading rows.
const VALUE_BYTES_MAX: usize = 16 << 20;
/// Index entries that are read ahead of their rows. A search wastes less than one such chunk.
const CHUNK_ENTRIES: usize = 128;
/// Maximum tombstones skipped while reading one chunk of the index. A search skips at most 32 times
/// as many.
const CHUNK_TOMBSTONES_MAX: usize = 1024;

/// An entry of the index.
struct Entry {
    position: ExpiryPosition,
    /// The version of the row for which the entry was written.
    version: Seq,
}

/// Consecutive index entries, read from one end of the span that is being searched.
struct Chunk {
    entries: Vec<Entry>,
    /// The last position that was read, if the span may hold more.
    stopped_at: Option<ExpiryPosition>,
}

/// The index of one shard in a snapshot.
struct Index<R> {
    reads: R,
    shard: ShardId,
}

impl<R: Reads> Index<R> {
    fn key(&self, position: &ExpiryPosition) -> Vec<u8> {
        meta::expiry_key(self.shard, position.expires, &position.key)
    }

    fn chunk(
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
            let version = meta::payload(&key, &raw)?;
            let version = <[u8; 8]>::try_from(&version[..]).map_err(|_| meta::corrupt(&key))?;
            let version = Seq::new(u64::from_le_bytes(version));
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

fn position_of(index_key: &Bytes) -> Result<ExpiryPosition, EngineError> {
    let (expires, key) =
        meta::decode_expiry_key(index_key).ok_or_else(|| meta::corrupt(index_key))?;
    Ok(ExpiryPosition { expires, key })
}

/// Shrinks `span` so that the search continues just past `position`, in its direction.
fn advance(span: &mut Range<ExpiryPosition>, mut position: ExpiryPosition, reverse: bool) {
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
        let view = StoreView(self.store.snapshot());
        let as_of = view.progress(shard)?.applied;
        let index = Index {
            reads: view.0,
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
        for _ in 0..ENTRIES_MAX / CHUNK_ENTRIES {
            let chunk = index.chunk(&rest, reverse, CHUNK_ENTRIES)?;
            for Entry { position, version } in chunk.entries {
                if value_bytes >= VALUE_BYTES_MAX {
                    return Ok(Some(rest));
                }
                let row = self.stored(&position.key);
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
