//! Reservations, with which a slow transaction asks the writers of all nodes to leave its rows alone.
//!
//! A fast writer wins every race against a slow one, and never learns of it. The loser therefore
//! lists its rows in one internal row, which each listener polls while it writes. Nothing here may
//! affect a result: every batch keeps its conditions, and every wait has a limit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use catena_client::{Batch, BatchOutcome, Error, Expect, Seq, Value};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Store;
use crate::INTERNAL_PREFIX;
use crate::limits::RETRY_TIMEOUT;

/// The longest time for which a reservation holds, and for which a command waits for reservations.
pub(super) const RESERVATION_MAX: Duration = Duration::from_millis(1500);
/// Interval at which a listener that writes reads the reservation.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after its last write for which it does so. That includes the wait of a command.
const POLL_TIME: Duration = Duration::from_secs(2);
/// Time for the other listeners to see a new reservation, and to finish their batches.
const NOTICE_TIME: Duration = Duration::from_millis(75);
/// Time after which a transaction continues without a reservation, whose shard may be down.
const TAKE_TIMEOUT: Duration = Duration::from_millis(500);

const _: () = assert!(RESERVATION_MAX.as_millis() < POLL_TIME.as_millis());
const _: () = assert!(2 * RESERVATION_MAX.as_millis() <= RETRY_TIMEOUT.as_millis());

fn row() -> Bytes {
    format!("{INTERNAL_PREFIX}reservation").into()
}

/// Returns the FNV-1a hash of a row, which is the same on all nodes. A collision only causes a wait.
fn hash(row: &Bytes) -> [u8; 4] {
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    row.iter().fold(0x811c_9dc5, step).to_be_bytes()
}

/// Returns the value that reserves `rows`: their hashes in ascending order.
fn encode(rows: &[Bytes]) -> Bytes {
    let mut hashes = Vec::from_iter(rows.iter().map(hash));
    hashes.sort_unstable();
    hashes.into_flattened().into()
}

/// Returns false for a row that has expired, or that was written by hand and would never expire.
fn is_in_force(found: &Value) -> bool {
    found.ttl.is_some_and(|ttl| !ttl.is_zero())
}

/// A reservation that this listener has read.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    version: Seq,
    hashes: Bytes,
    /// The time from which it is ignored, because its holder may be dead.
    ends: Instant,
}

impl Seen {
    fn covers<'a>(&self, now: Instant, mut rows: impl Iterator<Item = &'a Bytes>) -> bool {
        let (hashes, _) = self.hashes.as_chunks::<4>();
        now < self.ends && rows.any(|row| hashes.binary_search(&hash(row)).is_ok())
    }
}

/// One listener's view of the cluster's only reservation.
#[derive(Debug)]
pub(super) struct Reservations {
    internal: Store,
    seen: watch::Sender<Option<Seen>>,
    /// The time of the last write. It is `None` unless the task of [`Self::poll`] exists.
    written: Mutex<Option<Instant>>,
    /// The time before which this listener takes no reservation.
    resumes: Mutex<Instant>,
}

impl Reservations {
    pub(super) fn new(internal: Store) -> Self {
        Self {
            internal,
            seen: watch::Sender::new(None),
            written: Mutex::default(),
            resumes: Mutex::new(Instant::now()),
        }
    }

    /// Returns the reservation for which a write of `rows` should wait.
    pub(super) fn covering<'a>(
        self: &Arc<Self>,
        rows: impl Iterator<Item = &'a Bytes>,
    ) -> Option<Seen> {
        let now = Instant::now();
        if self.written.lock().replace(now).is_none() {
            tokio::spawn(Arc::clone(self).poll());
        }
        let seen = self.seen.borrow().clone()?;
        seen.covers(now, rows).then_some(seen)
    }

    /// Waits until `seen` has ended, or at most until `latest`.
    pub(super) async fn wait(&self, seen: Seen, latest: Instant) {
        let mut current = self.seen.subscribe();
        let ended =
            current.wait_for(|new| new.as_ref().is_none_or(|new| new.version != seen.version));
        drop(timeout_at(latest.min(seen.ends), ended).await);
    }

    async fn poll(self: Arc<Self>) {
        let is_idle = |written: &mut Instant| written.elapsed() >= POLL_TIME;
        loop {
            let read = async { self.internal.client().await?.get(row()).await };
            let found = Box::pin(read).await.ok().flatten().filter(is_in_force);
            let known = self.seen.borrow().as_ref().map(|seen| seen.version);
            if known != found.as_ref().map(|found| found.version) {
                self.seen.send_replace(found.map(|found| Seen {
                    version: found.version,
                    hashes: found.value,
                    ends: Instant::now() + RESERVATION_MAX,
                }));
            }
            sleep(POLL_INTERVAL).await;
            if self.written.lock().take_if(is_idle).is_some() {
                return;
            }
        }
    }

    /// Reserves `rows`, and waits until the other writers have probably stopped. Returns `None` if
    /// another transaction has the reservation.
    pub(super) async fn take(self: &Arc<Self>, rows: &[Bytes]) -> Option<Reservation> {
        let taken = Instant::now();
        if taken < *self.resumes.lock() {
            return None;
        }
        let Ok(Ok(version)) = timeout(TAKE_TIMEOUT, self.write(rows)).await else {
            *self.resumes.lock() = Instant::now() + RESERVATION_MAX;
            return None;
        };
        let reservation = Reservation {
            version: version?,
            reservations: Arc::clone(self),
            taken,
        };
        sleep(NOTICE_TIME).await;
        Some(reservation)
    }

    async fn write(&self, rows: &[Bytes]) -> Result<Option<Seq>, Error> {
        let client = self.internal.client().await?;
        let expect = match client.get(row()).await? {
            Some(found) if is_in_force(&found) => return Ok(None),
            Some(found) => Expect::Version(found.version),
            None => Expect::Absent,
        };
        let batch = Batch::new().expect(row(), expect);
        let batch = batch.put_with_ttl(row(), encode(rows), RESERVATION_MAX);
        Ok(match client.batch(batch).await?.done {
            BatchOutcome::Written(written) => Some(written.version),
            _ => None,
        })
    }
}

/// A reservation that a transaction holds. Dropping it lets the other writers continue.
#[derive(Debug)]
pub(super) struct Reservation {
    reservations: Arc<Reservations>,
    version: Seq,
    taken: Instant,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // The other writers get as much time as they have lost.
        let held = self.taken.elapsed().min(RESERVATION_MAX);
        *self.reservations.resumes.lock() = Instant::now() + held;
        let internal = self.reservations.internal.clone();
        let batch = Batch::new().expect(row(), Expect::Version(self.version));
        // The TTL covers a failure, and the lack of a runtime while the process exits.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { internal.client().await?.batch(batch.delete(row())).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_covers_only_its_own_rows_and_only_until_it_ends() {
        let rows = Vec::from_iter((0..2000).map(|no| Bytes::from(format!("resp/0/k{no}"))));
        let ((own, others), now) = (rows.split_at(1000), Instant::now());
        let seen = Seen {
            version: Seq::ZERO,
            hashes: encode(own),
            ends: now + RESERVATION_MAX,
        };
        assert!(own.chunks(1).all(|row| seen.covers(now, row.iter())));
        assert!(!seen.covers(now, others.iter()));
        assert!(!seen.covers(seen.ends, own.iter()));
    }
}
