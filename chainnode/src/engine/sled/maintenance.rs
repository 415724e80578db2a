//! The thread that builds the mirror, and discards it when it has failed, holds mostly garbage or
//! takes space that the node needs.
#![allow(
    clippy::disallowed_methods,
    reason = "runtime: owns a thread and the mirror's directory"
)]

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fs, io};

use parking_lot::{Mutex, RwLock};

use super::super::DiskUsage;
use super::super::lsm::LsmStore;
use super::super::store::Store;
use super::mirror::Mirror;

/// Interval between checks of a complete or missing mirror.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// Pause between two steps of a build, in which commits get the lock.
const STEP_PAUSE: Duration = Duration::from_millis(1);
/// Pause before the mirror is built again after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Upper limit of the disk space that the mirror leaves free, which is otherwise a quarter of the
/// disk. It exceeds the default threshold of the node's low-space warning, so the mirror is
/// discarded before the node runs short.
const FREE_BYTES_MAX: u64 = 3 << 30;
/// A build starts only with free space for this multiple of the durable store's live data.
const ROOM_PER_LIVE_BYTE: u64 = 5;

/// The durable store and its mirror.
pub(super) struct Mirrored {
    pub(super) durable: LsmStore,
    /// The mirror, if there is one. A writer holds this lock until both stores have its change.
    pub(super) mirror: RwLock<Option<Mirror>>,
    /// The latest measurement of the mirror. It has its own lock, which is never held during I/O.
    usage: Mutex<DiskUsage>,
    dir: PathBuf,
    cache_bytes: u64,
}

impl Mirrored {
    /// Wraps `durable`, and removes any mirror that a crash left in `dir`. The directory lock of
    /// `durable` also protects `dir`.
    pub(super) fn new(durable: LsmStore, dir: PathBuf, cache_bytes: u64) -> Self {
        // A mirror is only ever created in a new directory, so leftovers are never read.
        drop(fs::remove_dir_all(&dir));
        Self {
            durable,
            mirror: RwLock::new(None),
            usage: Mutex::default(),
            dir,
            cache_bytes,
        }
    }

    pub(super) fn mirror_usage(&self) -> DiskUsage {
        *self.usage.lock()
    }

    /// Removes the mirror if there is one that meets the condition, and returns whether it did.
    pub(super) fn discard_if(&self, condition: impl FnOnce(&Mirror) -> bool) -> bool {
        let discarded = self.mirror.write().take_if(|mirror| condition(mirror));
        if discarded.is_some() {
            *self.usage.lock() = DiskUsage::default();
        }
        discarded.is_some()
    }

    /// Returns the free space beyond what the node needs, or `None` if it has less than that.
    fn spare_bytes(&self) -> Option<u64> {
        let stats = rustix::fs::statvfs(self.dir.parent()?).ok()?;
        if stats.f_blocks == 0 {
            // The file system does not report its size.
            return Some(u64::MAX);
        }
        let kept_free = (stats.f_blocks * stats.f_frsize / 4).min(FREE_BYTES_MAX);
        let needed = kept_free + self.durable.disk_usage().headroom_bytes;
        (stats.f_bavail * stats.f_frsize).checked_sub(needed)
    }

    /// Does one step of work, and returns the pause before the next one.
    fn step(&self) -> Duration {
        let spare_bytes = self.spare_bytes();
        let mirror = self.mirror.read();
        let usage = mirror.as_ref().map(Mirror::measure).unwrap_or_default();
        *self.usage.lock() = usage;
        let state = mirror
            .as_ref()
            .map(|mirror| (mirror.has_failed(), mirror.is_complete()));
        drop(mirror);
        let Some((has_failed, is_complete)) = state else {
            let needed = ROOM_PER_LIVE_BYTE * self.durable.disk_usage().live_bytes;
            return if spare_bytes > Some(needed) {
                self.create()
            } else {
                CHECK_EVERY
            };
        };
        if spare_bytes.is_none() {
            tracing::info!(
                "disk space is short; the sled mirror is removed until space is free again"
            );
        }
        if has_failed || spare_bytes.is_none() || usage.disk_bytes > usage.live_bytes {
            self.discard_if(|_| true);
            return if has_failed { RETRY_AFTER } else { CHECK_EVERY };
        }
        if is_complete {
            return CHECK_EVERY;
        }
        if let Some(mirror) = &mut *self.mirror.write() {
            mirror.build_step(&self.durable.snapshot());
        }
        STEP_PAUSE
    }

    fn create(&self) -> Duration {
        let Some(mirror) = Mirror::create(&self.dir, self.cache_bytes) else {
            return RETRY_AFTER;
        };
        *self.mirror.write() = Some(mirror);
        Duration::ZERO
    }

    fn maintain(&self, stop: &Receiver<()>) {
        while stop.recv_timeout(self.step()) == Err(RecvTimeoutError::Timeout) {}
        self.discard_if(|_| true);
    }
}

/// The running thread. Dropping it stops the thread and removes the mirror.
pub(super) struct MaintenanceThread {
    stop: SyncSender<()>,
    thread: Option<JoinHandle<()>>,
}

impl MaintenanceThread {
    pub(super) fn start(stores: Arc<Mirrored>) -> io::Result<Self> {
        let (stop, stopped) = mpsc::sync_channel(1);
        let maintain = move || stores.maintain(&stopped);
        let thread = Some(catena_daemon::essential::spawn_thread(
            "catena-mirror",
            maintain,
        )?);
        Ok(Self { stop, thread })
    }
}

impl Drop for MaintenanceThread {
    fn drop(&mut self) {
        // Both fail only if the thread has panicked, which it has reported.
        let _ = self.stop.try_send(());
        drop(self.thread.take().map(JoinHandle::join));
    }
}
