//! The timing of the log thread's writes, from which elections distinguish a slow disk from a hung
//! one.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use catena_daemon::clock;
use catena_proto::time::Mono;
use parking_lot::Mutex;

/// The write in progress and the last fsync.
#[derive(Clone, Debug, Default)]
pub(crate) struct Writes {
    /// The start of the work in progress; `None` while the log thread is idle.
    pub(crate) began_at: Option<Mono>,
    /// The start and end of the last write with an fsync.
    pub(crate) last: Option<Range<Mono>>,
    /// The time that a test adds to each fsync.
    injected_delay: Duration,
}

/// The shared record of [`Writes`].
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteTimer(Arc<Mutex<Writes>>);

impl WriteTimer {
    pub(super) fn get(&self) -> Writes {
        self.0.lock().clone()
    }

    /// Runs `work` on the disk and records its timing. `syncs` is true if it includes an fsync.
    pub(super) fn time<T>(&self, syncs: bool, work: impl FnOnce() -> T) -> T {
        /// The interval at which a delayed write notices that the delay has changed.
        const DELAY_STEP: Duration = Duration::from_millis(5);
        let began_at = clock::now();
        self.0.lock().began_at = Some(began_at);
        while syncs && clock::now().since(began_at) < self.get().injected_delay {
            std::thread::sleep(DELAY_STEP);
        }
        let done = work();
        let mut writes = self.0.lock();
        writes.began_at = None;
        if syncs {
            writes.last = Some(began_at..clock::now());
        }
        done
    }

    #[cfg(feature = "testing")]
    pub(super) fn inject_delay(&self, delay: Duration) {
        self.0.lock().injected_delay = delay;
    }
}
