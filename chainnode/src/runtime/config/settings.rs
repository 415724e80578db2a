//! Persistence of the node's settings in `settings.json`, with the fallback to the last good
//! settings in a crash loop. `crate::control::crash_loop` makes the decisions.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use catena_daemon::atomic_file::replace;
use catena_proto::config::Settings;
use catena_proto::report::SettingsReport;
use catena_proto::time::Mono;
use parking_lot::Mutex;

use crate::control::crash_loop::CrashLoopGuard;
use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::settings::CurrentSettings;
use crate::runtime::storage::Storage;
use crate::space::disk::runtime::reserve::Reserve;

const FILE: &str = "settings.json";
/// Interval between checks whether new settings have completed their soak time.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The durable settings state of a node.
#[derive(Debug)]
pub(crate) struct SettingsStore {
    dir: PathBuf,
    reserve: Arc<Reserve>,
    /// Serializes changes. It is separate from `guard`, so that a hung disk does not block reports.
    gate: Mutex<()>,
    guard: Mutex<CrashLoopGuard>,
    current: Arc<CurrentSettings>,
}

impl SettingsStore {
    /// Loads the state from `dir` and records this start. `configured` are the settings in the
    /// node's config.
    pub(crate) fn start(dir: &Path, reserve: Arc<Reserve>, configured: &Settings) -> Self {
        let mut guard = read(dir);
        let boot_id = catena_platform::machine::boot_id().unwrap_or_default();
        guard.start(clock::now(), &boot_id, configured);
        let report = guard.report(clock::now());
        if let Some((version, why)) = report.refused {
            tracing::error!(%version, why, "not using the configured settings");
        }
        // A full disk must not prevent the start. At worst, the next crash is not counted.
        if let Err(why) = reserve.lend_to_file(|| write(dir, &guard)) {
            tracing::warn!(%why, "cannot write {FILE}");
        }
        Self {
            dir: dir.to_owned(),
            reserve,
            gate: Mutex::new(()),
            current: Arc::new(CurrentSettings::new(in_force_of(&guard))),
            guard: Mutex::new(guard),
        }
    }

    /// Returns the cell with the settings in force.
    pub(crate) const fn current(&self) -> &Arc<CurrentSettings> {
        &self.current
    }

    /// Adopts new settings, and persists the decision before it takes effect. Blocks on the disk.
    ///
    /// # Errors
    /// The file cannot be written; the previous settings stay in force.
    pub(crate) fn adopt(&self, configured: &Settings) -> std::io::Result<()> {
        self.change(|guard| guard.adopt(clock::now(), configured))
    }

    /// Records a clean exit, so that the next start does not count a crash. Blocks on the disk.
    pub(crate) fn stop(&self) {
        let stopped = self.change(|guard| {
            guard.stop();
            true
        });
        if let Err(why) = stopped {
            tracing::warn!(%why, "cannot write {FILE}; the next start will count this exit as a crash");
        }
    }

    /// Returns the time for which this process has used its current settings.
    #[cfg(feature = "testing")]
    pub(crate) fn age(&self, now: Mono) -> Duration {
        self.guard.lock().age(now)
    }

    pub(crate) fn report(&self, now: Mono) -> SettingsReport {
        self.guard.lock().report(now)
    }

    fn change(&self, change: impl FnOnce(&mut CrashLoopGuard) -> bool) -> std::io::Result<()> {
        let _one_at_a_time = self.gate.lock();
        let mut next = self.guard.lock().clone();
        if change(&mut next) {
            self.reserve.lend_to_file(|| write(&self.dir, &next))?;
            self.current.set(in_force_of(&next));
            *self.guard.lock() = next;
        }
        Ok(())
    }
}

/// Runs until the node stops, and marks the settings in force as last known good once they have
/// completed their soak time.
pub(crate) async fn watch(
    settings: Arc<SettingsStore>,
    lifecycle: Arc<Lifecycle>,
    storage: Arc<Storage>,
) {
    while !lifecycle.is_stopping() {
        #[cfg(feature = "testing")]
        super::failpoints::crash_if_due(&settings);
        if settings.guard.lock().is_soaked(clock::now()) {
            let (settings, storage) = (Arc::clone(&settings), Arc::clone(&storage));
            let mark_good = move || {
                // Keeps the data directory locked during the write.
                let _storage = storage;
                settings.change(|guard| {
                    guard.mark_good();
                    true
                })
            };
            // After a failure the settings stay unconfirmed, and the next check retries.
            if let Ok(Err(why)) = tokio::task::spawn_blocking(mark_good).await {
                tracing::warn!(%why, "cannot write {FILE}");
            }
        }
        lifecycle.sleep(clock::until_next(CHECK_EVERY)).await;
    }
}

fn in_force_of(guard: &CrashLoopGuard) -> Arc<Settings> {
    Arc::new(guard.in_force().cloned().unwrap_or_default())
}

/// Reads the stored state. A missing or corrupt file gives the default, which trusts the configured
/// settings.
fn read(dir: &Path) -> CrashLoopGuard {
    let Ok(text) = std::fs::read(dir.join(FILE)) else {
        return CrashLoopGuard::default();
    };
    serde_json::from_slice(&text).unwrap_or_else(|why| {
        tracing::warn!(%why, "{FILE} is corrupt; starting over with the configured settings");
        CrashLoopGuard::default()
    })
}

fn write(dir: &Path, guard: &CrashLoopGuard) -> std::io::Result<()> {
    let text = serde_json::to_vec_pretty(guard).map_err(std::io::Error::other)?;
    replace(dir, FILE, &text)
}
