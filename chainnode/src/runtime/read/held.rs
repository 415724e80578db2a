//! Snapshots that last for a whole scan: one engine view for ranges in any number of local shards.
//!
//! A view borrows the engine, so a thread holds it. The thread ends when its handle is dropped.

use std::sync::Arc;

use catena_proto::call::Freshness;
use catena_proto::config::KeyRange;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::time::Mono;
use catena_shares::Share;
use tokio::sync::{mpsc, oneshot};

use super::ReadPath;
use super::locks::LockWaits;
use super::range::{PageShape, current_at};
use crate::replica::{ReadPage, ReadView};
use crate::runtime::state::topology::Shard;

/// A range within a local shard.
pub(crate) type LocalRange = (Arc<Shard>, KeyRange);

/// A snapshot of some ranges, each at a commit point at which it had no exclusive lock (T12).
pub(crate) struct HeldSnapshot {
    /// The ranges, each with its replica's view at the snapshot.
    ranges: Vec<(LocalRange, ReadView)>,
    /// Starts the reading, which would be wasted on a snapshot that fails its validation.
    start: Option<oneshot::Sender<()>>,
    pages: mpsc::Receiver<Result<(ReadPage, Freshness), Refusal>>,
}

impl HeldSnapshot {
    /// Returns the next page. The ranges follow each other, and the last page of each has no
    /// `resume`.
    pub(crate) async fn next_page(&mut self) -> Result<(ReadPage, Freshness), Refusal> {
        if let Some(start) = self.start.take() {
            // If the thread is gone, so is its channel.
            let _ = start.send(());
        }
        self.pages.recv().await.unwrap_or_else(|| {
            Err(Refusal::new(
                Reason::NotReady,
                "the snapshot has ended; scan again",
            ))
        })
    }
}

impl ReadPath {
    /// Takes a snapshot of one range, and waits for a time at which it has no lock.
    pub(crate) async fn hold(
        self: &Arc<Self>,
        range: LocalRange,
        shape: PageShape,
        permit: &Arc<Share>,
        deadline: Mono,
    ) -> Result<HeldSnapshot, Refusal> {
        let mut waits = LockWaits::default();
        loop {
            let held = self.try_hold(vec![range.clone()], shape, permit, deadline);
            if let Some(held) = held.await? {
                return Ok(held);
            }
            self.outwait_locks(&range.0, &range.1, &mut waits, deadline)
                .await?;
        }
    }

    /// Waits for the writes and locks that `ranges` have now, and takes a snapshot. Returns `None`
    /// if newer ones are in the way. `permit` is kept for as long as the engine's view.
    pub(crate) async fn try_hold(
        self: &Arc<Self>,
        ranges: Vec<LocalRange>,
        shape: PageShape,
        permit: &Arc<Share>,
        deadline: Mono,
    ) -> Result<Option<HeldSnapshot>, Refusal> {
        let mut admitted = Vec::with_capacity(ranges.len());
        for (shard, range) in &ranges {
            shard.mark_read();
            shard.meter.on_read(&range.start);
            let view = self.wait_for_pending(shard, range, deadline).await?;
            self.wait_for_range(shard, view, range, view.commit, deadline)
                .await?;
            admitted.push(view);
        }
        let (taken, views) = oneshot::channel();
        let (start, started) = oneshot::channel();
        let (sender, pages) = mpsc::channel(1);
        let (reads, permit, held) = (Arc::clone(self), Arc::clone(permit), ranges.clone());
        // A send fails only if the scan has ended.
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let of = held.iter().map(|(shard, range)| (&**shard, range));
            let (engine, snapshots) = match reads.snapshot(&of.collect::<Vec<_>>(), false) {
                Ok(Some(found)) if found.1.iter().all(|part| part.locked.is_none()) => found,
                other => return drop(taken.send(other.map(|_| None))),
            };
            let views: Vec<_> = snapshots.iter().map(|part| part.view).collect();
            if taken.send(Ok(Some(views))).is_err() || started.blocking_recv().is_err() {
                return;
            }
            for ((_, range), mut snapshot) in held.into_iter().zip(snapshots) {
                let mut rest = Some(range);
                while let Some(range) = rest {
                    let page = reads.snapshot_page(&*engine, &mut snapshot, &range, shape);
                    let (page, next) = match page {
                        Ok(read) => read,
                        Err(refusal) => return drop(sender.blocking_send(Err(refusal))),
                    };
                    let freshness = current_at(&snapshot.view);
                    if sender.blocking_send(Ok((page, freshness))).is_err() {
                        return;
                    }
                    rest = next;
                }
            }
        });
        let stopping = |_| Refusal::new(Reason::NotReady, "the node is stopping");
        let Some(views) = views.await.map_err(stopping)?? else {
            return Ok(None);
        };
        // R2: all later reads come from this snapshot, and the lease is still valid after it was
        // taken.
        for ((shard, _), admitted) in ranges.iter().zip(&admitted) {
            self.verify(shard, admitted)?;
        }
        Ok(Some(HeldSnapshot {
            ranges: ranges.into_iter().zip(views).collect(),
            start: Some(start),
            pages,
        }))
    }

    /// Returns true if no range of `held` has changed or been locked since the snapshot.
    pub(crate) fn is_current(&self, held: &HeldSnapshot) -> Result<bool, Refusal> {
        for ((shard, range), view) in &held.ranges {
            let is_unchanged = shard.replica.read().is_unchanged(range, view.commit);
            self.verify(shard, view)?;
            if !is_unchanged {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
