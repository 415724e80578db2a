//! Measurement of a key range: a bounded read of its rows, completed from the store's sample.

use std::ops::ControlFlow;

use bytes::Bytes;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::load::SizeProfile;

use super::super::lsm::row_bytes;
use super::super::store::{Reads, Space, Span, Store};
use super::super::{EngineError, PageLimit, blocking};
use super::span_of;

/// See [`super::Engine::estimate_size`].
pub(super) fn estimate(store: &impl Store, range: &KeyRange) -> SizeProfile {
    SizeProfile::of_rows(&store.sampled_rows(span_of(range)), false)
}

/// See [`super::Engine::measure_size`].
pub(super) fn measure(
    store: &impl Store,
    range: &KeyRange,
    limit: PageLimit,
) -> Result<SizeProfile, EngineError> {
    blocking::may_block();
    let (estimate, bytes_max) = (estimate(store, range), limit.bytes as u64);
    // A read of less than half of the range would hardly improve the estimate.
    if estimate.bytes / 2 > bytes_max {
        return Ok(estimate);
    }
    let (mut rows, mut bytes, mut unread) = (Vec::new(), 0, None);
    let mut visit = |key: Bytes, row: Bytes| {
        if rows.len() >= limit.rows || bytes >= bytes_max {
            unread = Some(key);
            return Ok(ControlFlow::Break(()));
        }
        let size = row_bytes(&key, row.len());
        bytes += size;
        rows.push((key, size));
        Ok(ControlFlow::Continue(()))
    };
    let (snapshot, span) = (store.snapshot(), span_of(range));
    let tombstone = snapshot.walk_step(Space::Rows, span, false, limit.rows, &mut visit)?;
    let unread = unread.or_else(|| tombstone.map(|key| key_after(&key)));
    if let Some(start) = &unread {
        rows.extend(store.sampled_rows(Span { start, ..span }));
    }
    Ok(SizeProfile::of_rows(&rows, unread.is_none()))
}
