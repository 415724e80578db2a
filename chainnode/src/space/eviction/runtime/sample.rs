//! Reads a sample of a part's committed rows. It needs no lease, waits for no lock, and does not
//! count as a use of its keys.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use catena_composite::Seal;
use catena_proto::config::{KeyRange, key_after};
use catena_proto::ids::LogTime;

use super::{EvictionContext, Part};
use crate::engine::{EngineError, View};
use crate::replica::{KeyState, PageLimit, ReadPage, merge_through};
use crate::runtime::base::clock;
use crate::runtime::read::ReadPath;
use crate::runtime::storage::read_pool::Lane;
use crate::space::eviction::candidate::{Candidate, is_kept_by};
use crate::space::eviction::collections::{entire_bytes, skip_elements, with_elements};
use crate::space::eviction::sweep::{SECTIONS, Sweep};

/// The size of the samples of all parts together. It takes some tens of milliseconds to read.
pub(super) const SAMPLE_ROWS: usize = 16 << 10;
const SAMPLE_BYTES: usize = 32 << 20;
/// The number of parts from which their samples shrink no further.
const SHARING_PARTS_MAX: usize = 32;
/// The deleted keys after which a page ends. Where keys ascend with time, the oldest lie behind all
/// that were evicted since the last compaction.
const PAGE_TOMBSTONES_MAX: usize = 256 << 10;

/// The size of a page of an evicted collection, and of the pages that are deleted at once.
const ELEMENTS_PAGE: PageLimit = PageLimit {
    rows: 2048,
    bytes: 4 << 20,
};

/// The candidates among some rows, and the sweep after those rows.
pub(super) struct Sample {
    pub(super) candidates: Vec<Candidate>,
    /// The size of the rows that the policies keep.
    pub(super) kept_bytes: u64,
    pub(super) sweep: Sweep,
}

/// Continues `sweep`, or starts a lap. Returns `None` if the rows cannot be read now.
pub(super) async fn take_sample(
    ctx: &EvictionContext,
    part: &Part,
    sweep: Option<Sweep>,
) -> Option<Sample> {
    let parts = ctx
        .part_count
        .load(Ordering::Relaxed)
        .clamp(1, SHARING_PARTS_MAX);
    let size = PageLimit {
        rows: SAMPLE_ROWS / parts,
        bytes: SAMPLE_BYTES / parts,
    };
    let (reads, part) = (Arc::clone(&ctx.reads), part.clone());
    let job = move || read_sample(&reads, &part, sweep, size);
    let pool = &ctx.reads.storage.read_pool;
    pool.run_background(Lane::Eviction, job).await.ok()?
}

fn read_sample(
    reads: &ReadPath,
    part: &Part,
    sweep: Option<Sweep>,
    size: PageLimit,
) -> Option<Sample> {
    let engine = &reads.storage.engine;
    let mut sweep = sweep.unwrap_or_else(|| {
        let profile = engine.estimate_size(&part.range);
        Sweep::new(&part.range, profile.quantiles(SECTIONS - 1))
    });
    let (view, mut snapshots) = reads
        .snapshot(&[(&part.shard, &part.range)], false)
        .ok()??;
    let (snapshot, now, mut candidates) = (snapshots.pop()?, clock::now(), Vec::new());
    let seal = Seal::new(reads.topology.config().cluster.to_bytes());
    let nested = Vec::from_iter(&part.nested);
    let mut kept_bytes = 0_u64;
    sweep.sample(size, |range, limit| {
        let page = merged_page(
            &*view,
            &snapshot.overlay,
            snapshot.view.log_time,
            range,
            limit,
        );
        // Until a corrupt row is repaired, the other sections supply the victims.
        let mut page = page
            .map_err(|why| reads.on_engine_error(&why))
            .unwrap_or_default();
        skip_elements(seal, range, &mut page);
        for (key, row) in &page.rows {
            match Candidate::of(key, row, part.policy, now) {
                Some(candidate) if !is_kept_by(&nested, key, row) => {
                    candidates.push(with_elements(seal, candidate, row));
                }
                _ => kept_bytes = kept_bytes.saturating_add(entire_bytes(seal, key, row)),
            }
        }
        page
    });
    let replica = part.shard.replica.read();
    candidates.retain(|candidate| !candidate.is_held(&replica));
    Some(Sample {
        candidates,
        kept_bytes,
        sweep,
    })
}

/// Returns some keys of `ranges`, and the ranges that remain, or `None` if they cannot be read now.
pub(super) async fn take_keys(
    ctx: &EvictionContext,
    part: &Part,
    mut ranges: Vec<KeyRange>,
) -> Option<(Vec<Bytes>, Vec<KeyRange>)> {
    let (reads, part) = (Arc::clone(&ctx.reads), part.clone());
    let job = move || {
        let (view, mut snapshots) = reads
            .snapshot(&[(&part.shard, &part.range)], false)
            .ok()??;
        let (snapshot, mut keys) = (snapshots.pop()?, Vec::new());
        while keys.len() < ELEMENTS_PAGE.rows
            && let Some(mut range) = ranges.pop()
        {
            let (overlay, log_time) = (&snapshot.overlay, snapshot.view.log_time);
            let page = merged_page(&*view, overlay, log_time, &range, ELEMENTS_PAGE).ok()?;
            keys.extend(page.rows.iter().map(|(key, _)| Bytes::copy_from_slice(key)));
            if let Some(last) = page.resume {
                range.start = key_after(&last);
                ranges.push(range);
                break;
            }
        }
        Some((keys, ranges))
    };
    let pool = &ctx.reads.storage.read_pool;
    pool.run_background(Lane::Eviction, job).await.ok()?
}

/// Returns the first page of `range`, with the changes of an overlay that covers it.
fn merged_page(
    engine: &dyn View,
    overlay: &[(Bytes, KeyState)],
    log_time: LogTime,
    range: &KeyRange,
    limit: PageLimit,
) -> Result<ReadPage, EngineError> {
    let page = engine.page_step(range, limit, false, PAGE_TOMBSTONES_MAX)?;
    let first = overlay.partition_point(|(key, _)| *key < range.start);
    let changes = overlay[first..].iter().take_while(|(key, _)| {
        range.contains(key) && page.resume.as_ref().is_none_or(|last| key <= last)
    });
    let changes = changes.cloned().collect();
    let rows = page
        .rows
        .into_iter()
        .map(|(key, row)| (key, row.into_row(log_time)));
    // An append without its base is a corrupt row too, which the apply thread reports.
    Ok(merge_through(rows.collect(), page.resume, changes, limit, false).unwrap_or_default())
}
