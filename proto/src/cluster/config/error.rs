//! Errors from validating or applying a configuration.

use crate::ids::{ClusterId, ConfigVersion, Epoch, ShardId};

/// The reason why a configuration, a delta or a delta item was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The configuration belongs to another cluster.
    #[error(
        "the config belongs to cluster {theirs}, but this is cluster {ours}: point the \
         process at its own cluster"
    )]
    ForeignCluster {
        /// The cluster of this process.
        ours: ClusterId,
        /// The cluster of the configuration.
        theirs: ClusterId,
    },
    /// The delta does not start at the current version, so an update was missed.
    #[error(
        "the delta starts at version {base}, but this process is at {ours}: request the delta \
         since {ours}"
    )]
    WrongBase {
        /// The version that the delta applies to.
        base: ConfigVersion,
        /// The current version.
        ours: ConfigVersion,
    },
    /// A chain configuration is invalid.
    #[error("invalid config for shard {shard}: {why}")]
    Chain {
        /// The shard.
        shard: ShardId,
        /// A description of the problem.
        why: String,
    },
    /// A chain's epoch is older than the current one (rule C1).
    #[error(
        "stale config for shard {shard}: epoch {offered} is older than the current epoch {held}"
    )]
    StaleEpoch {
        /// The shard.
        shard: ShardId,
        /// The epoch of the rejected configuration.
        offered: Epoch,
        /// The current epoch.
        held: Epoch,
    },
    /// Two configurations have the same epoch and different content. This raises an alarm (rule
    /// C2).
    #[error(
        "two different configs of shard {shard} claim epoch {epoch} (rule C2): the replica stops; see `catena status`"
    )]
    Conflict {
        /// The shard.
        shard: ShardId,
        /// The epoch that both configurations have.
        epoch: Epoch,
    },
    /// A setting is out of bounds.
    #[error("setting {name} = {value} is outside {min}..={max}: {why}")]
    Setting {
        /// The name of the setting.
        name: &'static str,
        /// The rejected value.
        value: u64,
        /// The minimum value.
        min: u64,
        /// The maximum value.
        max: u64,
        /// The reason for the bounds.
        why: &'static str,
    },
    /// No setting has this name.
    #[error("unknown setting `{0}`; valid settings: {names}", names = crate::settings::names())]
    NoSetting(String),
    /// The configuration is inconsistent: for example, ranges overlap or a limit is exceeded.
    #[error("invalid cluster config: {0}")]
    Inconsistent(String),
}
