//! Range reads for scans: the overlay merged over an engine view of the same point in time.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::{Freshness, StaleBound};
use catena_proto::config::{KeyRange, key_after};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::Seq;
use catena_proto::time::Mono;

use super::ReadPath;
use super::point::{at_least, holds, missing_base};
use crate::engine::View;
use crate::replica::{
    KeyState, PageLimit, ReadPage, ReadView, Replica, merge_through, rows_to_read,
};
use crate::runtime::base::clock;
use crate::runtime::base::limits::TIMEOUT_DEFAULT;
use crate::runtime::state::topology::Shard;
use crate::runtime::storage::read_pool::Lane;

/// Maximum attempts to take a consistent snapshot of the engine and the overlay. An attempt fails
/// only if two batches are applied while the engine's view is taken.
const SNAPSHOT_ATTEMPTS_MAX: usize = 16;

/// Deleted keys after which a page ends, so that a scan frees its thread every few milliseconds
/// and stops when its client has gone.
const PAGE_TOMBSTONES_MAX: usize = 16 << 10;

/// The committed state of a range at one point in time.
struct Snapshot<'a> {
    view: ReadView,
    overlay: Vec<(Bytes, KeyState)>,
    engine: Box<dyn View + 'a>,
}

/// Returns the first key of `range` that the replica's config in force excludes (rule P2).
fn first_outside(replica: &Replica, range: &KeyRange) -> Option<Bytes> {
    if !range.is_empty() && !holds(replica, &range.start) {
        return Some(range.start.clone());
    }
    let end = replica.chain()?.range.end.as_ref();
    end.filter(|end| range.contains(end)).cloned()
}

impl ReadPath {
    fn check_inside(&self, shard: &Shard, outside: Option<Bytes>) -> Result<(), Refusal> {
        outside.map_or(Ok(()), |key| Err(self.refusals.wrong_shard(shard.id, &key)))
    }

    /// Waits until the records that are pending in a range now are committed, and for nothing
    /// newer. Returns the view that admitted the read.
    pub(crate) async fn wait_for_pending(
        &self,
        shard: &Shard,
        range: &KeyRange,
        deadline: Mono,
    ) -> Result<ReadView, Refusal> {
        loop {
            let (view, outside, wait) = {
                let replica = shard.replica.read();
                let outside = first_outside(&replica, range);
                (replica.read_view(), outside, replica.range_wait(range))
            };
            self.check_inside(shard, outside)?;
            self.admit(shard, &view)?;
            let Some(seq) = wait else { return Ok(view) };
            if self.wait_for_commit(shard, view, seq, deadline).await? {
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
            let (before, outside) = {
                let replica = shard.replica.read();
                (replica.read_view(), first_outside(&replica, range))
            };
            // The range changes only with the epoch, which is checked again below.
            self.check_inside(shard, outside)?;
            let engine = self
                .storage
                .engine
                .view()
                .map_err(|e| self.on_engine_error(&e))?;
            let (view, overlay) = {
                let replica = shard.replica.read();
                let covers = replica.overlay_covers(before.applied);
                (
                    replica.read_view(),
                    covers.then(|| replica.overlay_range(range)),
                )
            };
            self.check_still_synced(shard, &before)?;
            if let Some(overlay) = overlay {
                return Ok(Snapshot {
                    view,
                    overlay,
                    engine,
                });
            }
        }
        let why = "cannot take a snapshot because the state changes too fast; try another member";
        Err(Refusal::new(Reason::NotReady, why))
    }

    /// Passes all pages of a snapshot of `range` to `emit`, until that returns false. Blocks, and
    /// holds an engine view throughout. `admitted` is from [`Self::wait_for_pending`].
    pub(crate) fn scan_snapshot(
        &self,
        shard: &Shard,
        admitted: &ReadView,
        range: &KeyRange,
        limit: PageLimit,
        mut emit: impl FnMut(ReadPage) -> bool,
    ) -> Result<(), Refusal> {
        shard.mark_read();
        shard.meter.on_read(&range.start);
        let Snapshot {
            view,
            mut overlay,
            engine,
        } = self.snapshot(shard, range)?;
        // R2: all later reads come from this snapshot, and the lease is still valid after it was
        // taken.
        self.verify(shard, admitted)?;
        let mut rest = range.clone();
        loop {
            let page = engine.page_step(
                &rest,
                rows_to_read(limit, &overlay),
                false,
                PAGE_TOMBSTONES_MAX,
            );
            let page = page.map_err(|e| self.on_engine_error(&e))?;
            let covered = page.resume.as_ref().map_or(overlay.len(), |last| {
                overlay.partition_point(|(key, _)| key <= last)
            });
            let covered = overlay[..covered].to_vec();
            let rows = page.rows.into_iter();
            let rows = rows.map(|(key, row)| (key, row.into_row(view.log_time)));
            let page = merge_through(rows.collect(), page.resume, covered, limit, false);
            let page = page.map_err(|why| missing_base(&why))?;
            let resume = page.resume.clone();
            if !emit(page) {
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
        mut stale: Option<StaleBound>,
        deadline: Mono,
    ) -> Result<(ReadPage, Freshness), Refusal> {
        self.metrics.reads.inc();
        shard.mark_read();
        shard.meter.on_read(&range.start);
        let (mut admitted, seen) = (None, stale.map_or(Seq::ZERO, |bound| bound.seen));
        match stale {
            Some(bound) => stale = Some(self.wait_for_seen(shard, bound, deadline).await?),
            None => admitted = Some(self.wait_for_pending(shard, range, deadline).await?),
        }
        let (shard, range) = (Arc::clone(shard), range.clone());
        let read = move |reads: &Self| {
            let Snapshot {
                view,
                overlay,
                engine,
            } = reads.snapshot(&shard, &range)?;
            let freshness = match stale {
                Some(bound) => at_least(reads.admit_stale(&shard, &view, bound)?, seen),
                None => Freshness::default(),
            };
            let to_read = rows_to_read(limit, &overlay);
            let page = engine.page_step(&range, to_read, reverse, PAGE_TOMBSTONES_MAX);
            drop(engine);
            let page = page.map_err(|e| reads.on_engine_error(&e))?;
            if let Some(admitted) = admitted {
                reads.verify(&shard, &admitted)?;
            }
            let rows = page.rows.into_iter();
            let rows = rows.map(|(key, row)| (key, row.into_row(view.log_time)));
            let page = merge_through(rows.collect(), page.resume, overlay, limit, reverse);
            Ok((page.map_err(|why| missing_base(&why))?, freshness))
        };
        // A scan streams past its call's deadline for as long as its client reads.
        let deadline = deadline.max(clock::now().plus(TIMEOUT_DEFAULT));
        self.in_pool(Lane::Scan, deadline, read).await
    }
}
