//! Range reads for scans: the overlay merged over an engine view of the same point in time.

use std::sync::Arc;

use bytes::Bytes;
use catena_proto::call::{Freshness, StaleBound};
use catena_proto::config::{KeyRange, key_after};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::Seq;
use catena_proto::limits::SHORT_SCAN_ROWS_MAX;
use catena_proto::time::Mono;
use catena_shares::Party;

use super::ReadPath;
use super::locks::LockWaits;
use super::point::{StaleLocks, at_least, holds, missing_base};
use crate::engine::{EngineError, PageStep, View};
use crate::replica::{
    KeyState, PageLimit, ReadPage, ReadView, Replica, merge_through, rows_to_read,
};
use crate::runtime::state::topology::Shard;
use crate::runtime::storage::read_pool::Lane;

/// Maximum attempts to take a consistent snapshot of the engine and the overlay. An attempt fails
/// only if two batches are applied while the engine's view is taken.
const SNAPSHOT_ATTEMPTS_MAX: usize = 16;

/// Deleted keys after which a page ends, so that a scan frees its thread every few milliseconds
/// and stops when its client has gone.
pub(super) const PAGE_TOMBSTONES_MAX: usize = 16 << 10;

/// The largest page that is read without waiting for the pending writes in its range, which mostly
/// lie beyond the page. If one does not, the page is read twice.
const OPTIMISTIC_ROWS_MAX: usize = 256;

/// The page that a scan tries first while long pages queue up. Only reading shows whether a range
/// has few rows.
const TRIAL_PAGE: PageLimit = PageLimit {
    rows: 64,
    bytes: 16 << 10,
};
/// The largest page while long pages queue up. A small request may wait for the encoding of one.
const CROWDED_PAGE: PageLimit = PageLimit {
    rows: SHORT_SCAN_ROWS_MAX as usize,
    bytes: 256 << 10,
};

/// The form of the pages that a scan wants.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageShape {
    pub(crate) limit: PageLimit,
    pub(crate) reverse: bool,
    /// True if the values may be left out.
    pub(crate) keys_only: bool,
}

impl PageShape {
    /// Returns the shape for a snapshot, which is read in ascending order only.
    pub(crate) const fn ascending(limit: PageLimit, keys_only: bool) -> Self {
        Self {
            limit,
            reverse: false,
            keys_only,
        }
    }

    /// Reads the engine's rows for a page that `overlay` completes.
    fn read(
        self,
        engine: &dyn View,
        range: &KeyRange,
        overlay: &[(Bytes, KeyState)],
    ) -> Result<PageStep, EngineError> {
        let limit = rows_to_read(self.limit, overlay);
        if !self.keys_only {
            return engine.page_step(range, limit, self.reverse, PAGE_TOMBSTONES_MAX);
        }
        let page = engine.key_step(range, limit, self.reverse, PAGE_TOMBSTONES_MAX)?;
        if self.lacks_base(&page, overlay) {
            return engine.page_step(range, limit, self.reverse, PAGE_TOMBSTONES_MAX);
        }
        Ok(page)
    }

    /// Returns true if `page` is without a value to which `overlay` appends.
    fn lacks_base(self, page: &PageStep, overlay: &[(Bytes, KeyState)]) -> bool {
        let is_appended = |(key, _): &(Bytes, _)| {
            let at = overlay.binary_search_by(|(other, _)| other.cmp(key));
            at.is_ok_and(|at| matches!(overlay[at].1, KeyState::Pieces(_)))
        };
        self.keys_only && page.rows.iter().any(is_appended)
    }
}

/// The committed state of a range at one point in time.
pub(crate) struct Snapshot {
    pub(crate) view: ReadView,
    pub(crate) overlay: Vec<(Bytes, KeyState)>,
    /// The first key in scan order that a transaction has locked. No linearizable page may cover it
    /// (T12).
    pub(super) locked: Option<Bytes>,
    /// The first key in scan order that an uncommitted record touches.
    pending: Option<Bytes>,
}

/// A view of the engine, and the snapshots that it completes.
type Snapshots<'a> = (Box<dyn View + 'a>, Vec<Snapshot>);

/// The grounds on which a page may be read.
#[derive(Clone, Copy)]
enum Admission {
    /// The view that admitted a linearizable read.
    Lease(ReadView),
    /// The view that admitted a linearizable read without a wait for pending records. Its page must
    /// not cover one.
    Optimistic(ReadView),
    /// The bound in positions of this shard, and the position that the client has named.
    Stale(StaleBound, Seq),
}

/// The result of one attempt to read a page.
enum PageAttempt {
    Read(ReadPage, Freshness),
    /// An optimistic page covers a pending record, and must be read again.
    Pending,
    /// A key is locked in this range, which the page would cover.
    Locked(KeyRange),
}

/// Returns the first key of `range` that the replica's config in force excludes (rule P2).
fn first_outside(replica: &Replica, range: &KeyRange) -> Option<Bytes> {
    if !range.is_empty() && !holds(replica, &range.start) {
        return Some(range.start.clone());
    }
    let end = replica.chain()?.range.end.as_ref();
    end.filter(|end| range.contains(end)).cloned()
}

/// Returns the freshness of a linearizable page that was read at the commit point of `view`.
pub(super) const fn current_at(view: &ReadView) -> Freshness {
    Freshness {
        applied: view.commit,
        lag_ms: 0,
    }
}

impl ReadPath {
    fn check_inside(&self, shard: &Shard, outside: Option<Bytes>) -> Result<(), Refusal> {
        outside.map_or(Ok(()), |key| Err(self.refusals.wrong_shard(shard.id, &key)))
    }

    /// Admits a linearizable read of a range. Also returns the newest record that is pending in it.
    fn admit_range(
        &self,
        shard: &Shard,
        range: &KeyRange,
    ) -> Result<(ReadView, Option<Seq>), Refusal> {
        let (view, outside, wait) = {
            let replica = shard.replica.read();
            let outside = first_outside(&replica, range);
            (replica.read_view(), outside, replica.range_wait(range))
        };
        self.check_inside(shard, outside)?;
        self.admit(shard, &view)?;
        Ok((view, wait))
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
            let (view, wait) = self.admit_range(shard, range)?;
            let Some(seq) = wait else { return Ok(view) };
            if self.wait_for_commit(shard, view, seq, deadline).await? {
                return Ok(view);
            }
        }
    }

    /// Takes a snapshot of each range, with one view of the engine. Blocks. Returns `None` if the
    /// state changes too fast.
    ///
    /// The engine's view is taken outside the replica's lock: it may wait for a write to the disk,
    /// and the driver would wait with it. So the position is read first, and the overlay must
    /// still reach back to it afterwards.
    pub(crate) fn snapshot(
        &self,
        ranges: &[(&Shard, &KeyRange)],
        reverse: bool,
    ) -> Result<Option<Snapshots<'_>>, Refusal> {
        'attempts: for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            let mut views = Vec::with_capacity(ranges.len());
            for (shard, range) in ranges {
                views.push(self.view_before(shard, range)?);
            }
            let engine = self.storage.engine.view();
            let engine = engine.map_err(|e| self.on_engine_error(&e))?;
            let mut snapshots = Vec::with_capacity(ranges.len());
            for ((shard, range), before) in ranges.iter().zip(&views) {
                let Some(snapshot) = self.overlay_since(shard, before, range, reverse)? else {
                    continue 'attempts;
                };
                snapshots.push(snapshot);
            }
            return Ok(Some((engine, snapshots)));
        }
        Ok(None)
    }

    /// Returns the replica's view before that of the engine is taken.
    fn view_before(&self, shard: &Shard, range: &KeyRange) -> Result<ReadView, Refusal> {
        let (before, outside) = {
            let replica = shard.replica.read();
            (replica.read_view(), first_outside(&replica, range))
        };
        // The range changes only with the epoch, which `overlay_since` checks again.
        self.check_inside(shard, outside).map(|()| before)
    }

    /// Returns the snapshot that completes an engine view taken after `before`, or `None` if the
    /// overlay no longer reaches back to that.
    fn overlay_since(
        &self,
        shard: &Shard,
        before: &ReadView,
        range: &KeyRange,
        reverse: bool,
    ) -> Result<Option<Snapshot>, Refusal> {
        let snapshot = {
            let replica = shard.replica.read();
            replica.overlay_covers(before.applied).then(|| Snapshot {
                view: replica.read_view(),
                overlay: replica.overlay_range(range),
                locked: replica.page_obstacle(range, reverse).cloned(),
                pending: replica.first_pending(range, reverse),
            })
        };
        self.check_still_synced(shard, before).map(|()| snapshot)
    }

    /// Reads the engine's rows for a page, and the snapshot that completes them. Blocks.
    fn rows_and_snapshot(
        &self,
        shard: &Shard,
        range: &KeyRange,
        shape: PageShape,
    ) -> Result<(PageStep, Snapshot), Refusal> {
        let PageShape { limit, reverse, .. } = shape;
        let failed = |error| self.on_engine_error(&error);
        // The range of a short scan is often open-ended. With the rows read first, only the few keys
        // of the overlay among them are copied.
        if limit.rows as u64 <= SHORT_SCAN_ROWS_MAX {
            let before = self.view_before(shard, range)?;
            let engine = self.storage.engine.view().map_err(failed)?;
            let page = shape.read(&*engine, range, &[]).map_err(failed)?;
            let (rows, resume) = (Vec::new(), page.resume.clone());
            let covered = ReadPage { rows, resume }.covered(range.clone(), reverse);
            // Keys that the overlay deletes would leave the page short.
            if let Some(snapshot) = self.overlay_since(shard, &before, &covered, reverse)?
                && !shape.lacks_base(&page, &snapshot.overlay)
                && (page.resume.is_none()
                    || rows_to_read(limit, &snapshot.overlay).rows == limit.rows)
            {
                return Ok((page, snapshot));
            }
        }
        let taken = self.snapshot(&[(shard, range)], reverse)?;
        let Some((engine, snapshot)) = taken.and_then(|(engine, mut of)| Some((engine, of.pop()?)))
        else {
            let message =
                "cannot take a snapshot because the state changes too fast; try another member";
            return Err(Refusal::new(Reason::NotReady, message));
        };
        let page = shape.read(&*engine, range, &snapshot.overlay);
        Ok((page.map_err(failed)?, snapshot))
    }

    /// Reads the first page of `rest`, which is the unread part of a snapshot. Returns the page and
    /// the part after it. Blocks.
    pub(super) fn snapshot_page(
        &self,
        engine: &dyn View,
        Snapshot { view, overlay, .. }: &mut Snapshot,
        rest: &KeyRange,
        shape: PageShape,
    ) -> Result<(ReadPage, Option<KeyRange>), Refusal> {
        let page = shape.read(engine, rest, overlay);
        let page = page.map_err(|e| self.on_engine_error(&e))?;
        let covered = page.resume.as_ref().map_or(overlay.len(), |last| {
            overlay.partition_point(|(key, _)| key <= last)
        });
        let covered = overlay[..covered].to_vec();
        let rows = page.rows.into_iter();
        let rows = rows.map(|(key, row)| (key, row.into_row(view.log_time)));
        let page = merge_through(rows.collect(), page.resume, covered, shape.limit, false);
        let page = page.map_err(|why| missing_base(&why))?;
        let rest = page.resume.as_ref().map(|last| {
            overlay.drain(..overlay.partition_point(|(key, _)| key <= last));
            let (start, end) = (key_after(last), rest.end.clone());
            KeyRange { start, end }
        });
        Ok((page, rest))
    }

    /// Reads a page of a scan in the read pool.
    ///
    /// Like a read of one key, it waits for the records that are pending in its range, and not for
    /// later ones. A short page waits only if it covers such a record. A stale one does not wait
    /// for them, and returns its age. `deadline` ends that wait, and `late` those for the pool and
    /// for locks.
    pub(crate) async fn page(
        self: &Arc<Self>,
        party: Party,
        shard: &Arc<Shard>,
        range: &KeyRange,
        shape: PageShape,
        stale: Option<StaleBound>,
        (deadline, late): (Mono, Mono),
    ) -> Result<(ReadPage, Freshness), Refusal> {
        self.metrics.reads.inc();
        shard.mark_read();
        shard.meter.on_read(&range.start);
        let mut waits = LockWaits::default();
        let is_short = shape.limit.rows <= OPTIMISTIC_ROWS_MAX;
        let mut is_optimistic = is_short;
        let is_crowded = !is_short && self.storage.read_pool.is_backed_up(Lane::Scan);
        let mut is_trial = is_crowded;
        loop {
            let admission = match stale {
                Some(asked) => {
                    let here = self.wait_for_seen(shard, range, asked, deadline).await?;
                    Admission::Stale(here, asked.seen)
                }
                None if std::mem::take(&mut is_optimistic) => {
                    match self.admit_range(shard, range)? {
                        (view, None) => Admission::Lease(view),
                        (view, Some(_)) => Admission::Optimistic(view),
                    }
                }
                None => Admission::Lease(self.wait_for_pending(shard, range, deadline).await?),
            };
            let (lane, limit) = if is_short {
                (Lane::ShortScan, shape.limit)
            } else if is_trial {
                (Lane::ShortScan, TRIAL_PAGE)
            } else if is_crowded && shape.limit.rows > CROWDED_PAGE.rows {
                (Lane::Scan, CROWDED_PAGE)
            } else {
                (Lane::Scan, shape.limit)
            };
            let shape = PageShape { limit, ..shape };
            let (of, keys) = (Arc::clone(shard), range.clone());
            let read = move |reads: &Self| reads.read_page(&of, &keys, shape, admission);
            let demand = (party, shape.limit.rows);
            match self.in_pool(lane, demand, late, read).await? {
                PageAttempt::Read(page, _) if is_trial && page.resume.is_some() => is_trial = false,
                PageAttempt::Read(page, freshness) => return Ok((page, freshness)),
                PageAttempt::Pending => {}
                PageAttempt::Locked(covered) => {
                    self.outwait_locks(shard, &covered, &mut waits, late)
                        .await?
                }
            }
        }
    }

    /// Makes one attempt to read a page. Blocks.
    fn read_page(
        &self,
        shard: &Shard,
        range: &KeyRange,
        shape: PageShape,
        admission: Admission,
    ) -> Result<PageAttempt, Refusal> {
        let mut is_still_locked = false;
        if let Admission::Stale(bound, _) = admission {
            is_still_locked = shard
                .replica
                .read()
                .locked_key(range, bound.seen, false)
                .is_some();
        }
        let PageShape { limit, reverse, .. } = shape;
        let (page, snapshot) = self.rows_and_snapshot(shard, range, shape)?;
        let Snapshot {
            view,
            overlay,
            locked,
            pending,
        } = snapshot;
        let freshness = match admission {
            Admission::Stale(bound, seen) => {
                let locks = StaleLocks {
                    up_to_seen: is_still_locked,
                    up_to_commit: locked.is_some(),
                };
                at_least(self.admit_stale(shard, &view, bound, locks)?, seen)
            }
            Admission::Lease(_) | Admission::Optimistic(_) => current_at(&view),
        };
        let rows = page.rows.into_iter();
        let rows = rows.map(|(key, row)| (key, row.into_row(view.log_time)));
        let page = merge_through(rows.collect(), page.resume, overlay, limit, reverse);
        let page = page.map_err(|why| missing_base(&why))?;
        if let Admission::Lease(admitted) | Admission::Optimistic(admitted) = admission {
            self.verify(shard, &admitted)?;
            let pending = pending.filter(|_| matches!(admission, Admission::Optimistic(_)));
            let covered = || page.covered(range.clone(), reverse);
            if pending.is_some_and(|key| covered().contains(&key)) {
                return Ok(PageAttempt::Pending);
            } else if locked.is_some_and(|key| covered().contains(&key)) {
                return Ok(PageAttempt::Locked(covered()));
            }
        }
        Ok(PageAttempt::Read(page, freshness))
    }
}
