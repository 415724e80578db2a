//! The settings in force. `config::settings` persists them before it publishes them here.

use std::sync::Arc;

use catena_proto::config::Settings;
use catena_proto::standby::ClusterMode;
use parking_lot::Mutex;

use crate::replica::ReplicaSettings;

/// A cell with the settings that the node currently uses.
#[derive(Debug)]
pub(crate) struct CurrentSettings(Mutex<Arc<Settings>>);

impl CurrentSettings {
    pub(crate) const fn new(settings: Arc<Settings>) -> Self {
        Self(Mutex::new(settings))
    }

    pub(crate) fn get(&self) -> Arc<Settings> {
        Arc::clone(&self.0.lock())
    }

    pub(crate) fn set(&self, settings: Arc<Settings>) {
        *self.0.lock() = settings;
    }

    /// Returns the settings that replicas use.
    pub(crate) fn for_replica(&self, mode: ClusterMode) -> ReplicaSettings {
        let settings = self.get();
        ReplicaSettings {
            lease_ms: u32::try_from(settings.lease_ms).unwrap_or(u32::MAX),
            round_ms: u32::try_from(settings.lease_round_ms).unwrap_or(u32::MAX),
            whole_bytes: usize::try_from(settings.append_whole_bytes).unwrap_or(usize::MAX),
            mode,
        }
    }
}
