//! Pages of scans: the overlay laid over a view of the engine, both of one moment.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::{Freshness, StaleBound};
use catena_proto::config::{KeyRange, key_after};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::time::Mono;

use super::ReadPath;
use super::point::torn;
use crate::engine::View;
use crate::replica::{KeyState, PageLimit, ReadPage, ReadView, merge_through, rows_to_read};
use crate::runtime::base::clock;
use crate::runtime::base::limits::TIMEOUT_DEFAULT;
use crate::runtime::state::topology::Shard;
use crate::runtime::storage::read_pool::Lane;

/// Attempts at a snapshot. One fails only if two batches are applied while the view is taken.
const SNAPSHOT_ATTEMPTS_MAX: usize = 16;

/// Deleted keys after which a page ends, so that a scan frees its thread every few milliseconds
/// and stops when its client has gone.
const PAGE_TOMBSTONES_MAX: usize = 16 << 10;

/// The committed state of a range at one moment.
struct Snapshot<'a> {
    view: ReadView,
    overlay: Vec<(Bytes, KeyState)>,
    engine: Box<dyn View + 'a>,
}

impl ReadPath {
    /// Waits until the records that are pending in a range now are committed, and for nothing
    /// newer. Returns the view that admitted the read.
    pub(crate) async fn pending_committed(
        &self,
        shard: &Shard,
        range: &KeyRange,
        deadline: Mono,
    ) -> Result<ReadView, Refusal> {
        loop {
            let (view, wait) = {
                let replica = shard.replica.read();
                (replica.read_view(), replica.range_wait(range))
            };
            self.admitted(shard, &view)?;
            let Some(seq) = wait else { return Ok(view) };
            if self.committed(shard, view, seq, deadline).await? {
                return Ok(view);
            }
        }
    }

    /// Takes a snapshot. Blocks.
    ///
    /// The engine's view is taken outside the replica's lock: it may wait for a write to the disk,
    /// and the driver would wait with it. So the position is read first, and the overlay must
    /// still reach back to it afterwards.
    fn snapshot(&self, shard: &Shard, range: &KeyRange) -> Result<Snapshot<'_>, Refusal> {
        for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            let before = shard.replica.read().read_view();
            let engine = self
                .storage
                .engine
                .view()
                .map_err(|e| self.engine_failed(&e))?;
            let (view, overlay) = {
                let replica = shard.replica.read();
                let covers = replica.overlay_covers(before.applied);
                (
                    replica.read_view(),
                    covers.then(|| replica.overlay_range(range)),
                )
            };
            self.still_whole(shard, &before)?;
            if let Some(overlay) = overlay {
                return Ok(Snapshot {
                    view,
                    overlay,
                    engine,
                });
            }
        }
        let why = "the state changes faster than a view of it can be taken; ask another member";
        Err(Refusal::new(Reason::NotReady, why))
    }

    /// Hands `give` all pages of a range at one moment, until it returns false. Holds a view of
    /// the engine all that time, and blocks. `admitted` is from [`Self::pending_committed`].
    pub(crate) fn pages_of_one_moment(
        &self,
        shard: &Shard,
        admitted: &ReadView,
        range: &KeyRange,
        limit: PageLimit,
        mut give: impl FnMut(ReadPage) -> bool,
    ) -> Result<(), Refusal> {
        shard.note_read();
        let Snapshot {
            view,
            mut overlay,
            engine,
        } = self.snapshot(shard, range)?;
        // R2: whatever is read later is of this moment, and the lease is valid after it.
        self.verified(shard, admitted)?;
        let mut rest = range.clone();
        loop {
            let page = engine.page_step(
                &rest,
                rows_to_read(limit, &overlay),
                false,
                PAGE_TOMBSTONES_MAX,
            );
            let page = page.map_err(|e| self.engine_failed(&e))?;
            let laid = page.resume.as_ref().map_or(overlay.len(), |last| {
                overlay.partition_point(|(key, _)| key <= last)
            });
            let laid = overlay[..laid].to_vec();
            let rows = page.rows.into_iter();
            let rows = rows.map(|(key, row)| (key, row.into_row(view.log_time)));
            let page = merge_through(rows.collect(), page.resume, laid, limit, false);
            let page = page.map_err(|why| torn(&why))?;
            let resume = page.resume.clone();
            if !give(page) {
                return Ok(());
            }
            let Some(last) = resume else { return Ok(()) };
            overlay.drain(..overlay.partition_point(|(key, _)| *key <= last));
            rest.start = key_after(&last);
        }
    }

    /// Reads a page of a scan in the read pool.
    ///
    /// Like a read of one key, it waits for the records that were pending in its range when it
    /// arrived. A stale one does not wait for them, and returns its age.
    pub(crate) async fn page(
        self: &Arc<Self>,
        shard: &Arc<Shard>,
        range: &KeyRange,
        limit: PageLimit,
        reverse: bool,
        stale: Option<StaleBound>,
        deadline: Mono,
    ) -> Result<(ReadPage, Freshness), Refusal> {
        self.metrics.reads.inc();
        shard.note_read();
        let mut admitted = None;
        match stale {
            Some(bound) => self.come_as_far(shard, bound, deadline).await?,
            None => admitted = Some(self.pending_committed(shard, range, deadline).await?),
        }
        let (shard, range) = (Arc::clone(shard), range.clone());
        let read = move |reads: &Self| {
            let Snapshot {
                view,
                overlay,
                engine,
            } = reads.snapshot(&shard, &range)?;
            let freshness = match stale {
                Some(bound) => reads.admitted_stale(&shard, &view, bound)?,
                None => Freshness::default(),
            };
            let to_read = rows_to_read(limit, &overlay);
            let page = engine.page_step(&range, to_read, reverse, PAGE_TOMBSTONES_MAX);
            drop(engine);
            let page = page.map_err(|e| reads.engine_failed(&e))?;
            if let Some(admitted) = admitted {
                reads.verified(&shard, &admitted)?;
            }
            let rows = page.rows.into_iter();
            let rows = rows.map(|(key, row)| (key, row.into_row(view.log_time)));
            let page = merge_through(rows.collect(), page.resume, overlay, limit, reverse);
            Ok((page.map_err(|why| torn(&why))?, freshness))
        };
        // A scan streams past its call's deadline for as long as its client reads.
        let deadline = deadline.max(clock::now().plus(TIMEOUT_DEFAULT));
        self.in_pool(Lane::Scan, deadline, read).await
    }
}
