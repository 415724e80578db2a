//! The data that the control plane publishes and the data plane reads. The planes share nothing
//! else.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// The API keys and rate limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Config {
    /// The ID of the cluster that the config was read from.
    pub(crate) cluster: String,
    /// The tenant of each API key, by the key's [`sha256`].
    pub(crate) keys: BTreeMap<String, String>,
    /// The rate limit of each tenant, which all its keys share.
    pub(crate) limits: BTreeMap<String, Limit>,
}

/// A rate limit: a burst of `requests`, which refills evenly over `per_seconds`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Limit {
    pub(crate) requests: NonZeroU32,
    pub(crate) per_seconds: NonZeroU32,
}

/// A config and its age.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Known {
    pub(crate) config: Arc<Config>,
    /// The last time that Catena confirmed the config. It is wall time, to outlast a reboot.
    pub(crate) confirmed_at: SystemTime,
}

impl Known {
    /// Returns the time since Catena last confirmed the config.
    pub(crate) fn age(&self) -> Duration {
        self.confirmed_at.elapsed().unwrap_or_default()
    }
}

/// The latest state of the control plane.
#[derive(Clone, Debug)]
pub(crate) struct Snapshot {
    /// The last known config, or the reason why there is none.
    pub(crate) known: Result<Known, String>,
    pub(crate) health: Health,
}

/// The health of the control plane, as the status path shows it.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Health {
    /// True while the watch is running.
    pub(crate) following: bool,
    /// The reason why the watch is not running.
    pub(crate) catena_error: Option<String>,
    /// The reason why the last attempt to save the config failed.
    pub(crate) save_error: Option<String>,
    /// The number of times that this process has read all rows.
    pub(crate) full_reads: u64,
    /// Descriptions of the first few malformed rows.
    pub(crate) malformed: Vec<String>,
}

/// Returns the SHA-256 of `bytes` in lowercase hex, as `sha256sum` prints it.
pub(crate) fn sha256(bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let digits = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
    digits.collect()
}
