//! The part of a cluster in a pair of primary and standby. See `docs/internals/standby.md`.

use serde::{Deserialize, Serialize};

use crate::config::ConfigPosition;
use crate::errors::{Detail, Reason, Refusal};
use crate::ids::{ClusterId, Seq};

/// The prefix of the rows in which a standby's follower keeps its own state.
pub const STANDBY_PREFIX: &str = "resp/internal/standby/";
/// The row with the follower's progress.
pub const PROGRESS_KEY: &str = "resp/internal/standby/progress";

/// The requests of clients that a cluster serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterMode {
    /// All.
    #[default]
    Open,
    /// None: the cluster follows the backup of a primary.
    Standby,
    /// Only reads, so that a standby can take over.
    ReadOnly,
}

/// The mode of a cluster, and the facts about its last switch. Times are Unix milliseconds, or 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyConfig {
    /// The config version of the last change. Restored masters recognize the newest one by it.
    pub changed_at: ConfigPosition,
    /// The mode that an admin has set. A fence makes the nodes of an open cluster read-only too.
    pub mode: ClusterMode,
    /// The time at which the cluster entered the mode.
    pub since_ms: u64,
    /// The cluster that this one follows, or followed until its promotion.
    pub primary: Option<ClusterId>,
    /// The time of the primary's state with which the cluster was promoted.
    pub cut_ms: u64,
    /// In a read-only cluster, a time by which its last write was acknowledged, once that is known.
    pub last_write_ms: u64,
    /// The time of the newest fence that an admin has lifted.
    pub lifted_fence_ms: u64,
    /// In a standby, the number that a follower's requests to the masters must have.
    #[serde(default)]
    pub follower: u64,
    /// The log position at which the cluster was promoted. Earlier ones are its primary's.
    #[serde(default)]
    pub promoted_seq: Seq,
}

impl StandbyConfig {
    /// Returns true if no admin has changed it. It is then neither stored nor sent.
    #[must_use]
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the mode of a node that has seen the fence of the time `fence_ms`, or none with 0.
    #[must_use]
    pub const fn mode_with_fence(&self, fence_ms: u64) -> ClusterMode {
        match self.mode {
            ClusterMode::Open if fence_ms > self.lifted_fence_ms => ClusterMode::ReadOnly,
            mode => mode,
        }
    }
}

/// Returns the refusal of any request of a standby's client.
#[must_use]
pub fn refusal_of_standby() -> Refusal {
    not_primary("this cluster is a standby, and serves no client until it is promoted")
}

/// Returns the refusal of a write to a cluster that is [`ClusterMode::ReadOnly`].
#[must_use]
pub fn refusal_of_former_primary() -> Refusal {
    not_primary("this cluster has been stopped for its standby, and accepts no write")
}

fn not_primary(message: &str) -> Refusal {
    Refusal::new(Reason::ReadOnly, message).with_detail(Detail::NotPrimary)
}
