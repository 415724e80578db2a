//! The settings that this node acts by, and what its folder remembers of them (`crate::control::crash_loop`).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use catena_proto::config::Settings;
use catena_proto::report::SettingsReport;
use catena_proto::time::Mono;
use parking_lot::Mutex;

use crate::control::crash_loop::CrashLoopGuard;
use crate::runtime::base::clock;
use crate::runtime::state::lifecycle::Lifecycle;
use crate::runtime::state::settings::CurrentSettings;
use crate::runtime::storage::Storage;
use crate::runtime::storage::data_dir::replace;
use crate::runtime::storage::reserve::Reserve;

const FILE: &str = "settings.json";
/// How often it is looked whether a probation is over.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The settings in force on this node.
#[derive(Debug)]
pub(crate) struct SettingsStore {
    dir: PathBuf,
    reserve: Arc<Reserve>,
    /// One change at a time; a disk that hangs holds up no report.
    gate: Mutex<()>,
    guard: Mutex<CrashLoopGuard>,
    current: Arc<CurrentSettings>,
}

impl SettingsStore {
    /// A process starts on its folder; `configured` is what its config says.
    pub(crate) fn start(dir: &Path, reserve: Arc<Reserve>, configured: &Settings) -> Self {
        let mut guard = read(dir);
        guard.start(clock::now(), &boot_id(), configured);
        let report = guard.report(clock::now());
        if let Some((version, why)) = report.refused {
            tracing::error!(%version, why, "this node does without settings that it was told to take");
        }
        // A disk without room keeps no node from starting; only a crash now would not be counted.
        if let Err(why) = reserve.lend_to_file(|| write(dir, &guard)) {
            tracing::warn!(%why, "{FILE} cannot be written");
        }
        Self {
            dir: dir.to_owned(),
            reserve,
            gate: Mutex::new(()),
            current: Arc::new(CurrentSettings::new(in_force_of(&guard))),
            guard: Mutex::new(guard),
        }
    }

    /// The settings that the node acts by.
    pub(crate) const fn current(&self) -> &Arc<CurrentSettings> {
        &self.current
    }

    /// The node is told to act by these; what it does is durable before it is in force. Blocks on the disk.
    ///
    /// # Errors
    /// It cannot be kept on disk: the node acts as before.
    pub(crate) fn adopt(&self, configured: &Settings) -> std::io::Result<()> {
        self.change(|guard| guard.adopt(clock::now(), configured))
    }

    /// The process was asked to stop: this is no crash. Blocks on the disk.
    pub(crate) fn stop(&self) {
        let stopped = self.change(|guard| {
            guard.stop();
            true
        });
        if let Err(why) = stopped {
            tracing::warn!(%why, "{FILE} cannot be written: the next start takes this end for a crash");
        }
    }

    /// How long this process has acted by its settings.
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

/// Ends probations, until the node stops.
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
            // One that fails is tried again: until then the settings stay on probation.
            if let Ok(Err(why)) = tokio::task::spawn_blocking(mark_good).await {
                tracing::warn!(%why, "{FILE} cannot be written");
            }
        }
        lifecycle.sleep(clock::until_next(CHECK_EVERY)).await;
    }
}

fn in_force_of(guard: &CrashLoopGuard) -> Arc<Settings> {
    Arc::new(guard.in_force().cloned().unwrap_or_default())
}

/// What the folder remembers; nothing if it is new or damaged: then the settings that the node is told are good.
fn read(dir: &Path) -> CrashLoopGuard {
    let Ok(text) = std::fs::read(dir.join(FILE)) else {
        return CrashLoopGuard::default();
    };
    serde_json::from_slice(&text).unwrap_or_else(|why| {
        tracing::warn!(%why, "{FILE} is damaged: the node begins anew with the settings that it is told");
        CrashLoopGuard::default()
    })
}

fn write(dir: &Path, guard: &CrashLoopGuard) -> std::io::Result<()> {
    let text = serde_json::to_vec_pretty(guard).map_err(std::io::Error::other)?;
    replace(dir, FILE, &text)
}

/// The name of this run of the machine.
fn boot_id() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.map(|id| id.trim().to_owned()).unwrap_or_default()
}
