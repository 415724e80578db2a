//! The part of the control plane's state that a restore needs: shards, settings, the split policy
//! and users.

use std::sync::Arc;

use catena_proto::access::AccessTable;
use catena_proto::config::{ClusterConfig, NodeInfo};
use catena_proto::conversion::ParseError;
use catena_proto::ids::ShardId;

use crate::names::ConfigName;
use crate::objects::{Config, FORMAT, FORMAT_MERGES};
use crate::store::{BackupError, ClusterStore};

/// A cluster's config and access table.
#[derive(Clone, Debug)]
pub struct Metadata {
    /// The cluster config.
    pub config: Arc<ClusterConfig>,
    /// The users and roles; empty in a cluster without TLS.
    pub access: Arc<AccessTable>,
}

impl Metadata {
    /// Reads a config object. Also returns the name of its predecessor.
    pub(crate) async fn read(
        store: &ClusterStore,
        name: ConfigName,
    ) -> Result<(Self, Option<ConfigName>), BackupError> {
        let path = name.path();
        let stored: Config = store.get(&path).await?;
        let previous = ConfigName::parse(&stored.previous);
        let metadata = Self::of_object(stored).map_err(|why| store.corrupt(&path, why))?;
        Ok((metadata, previous))
    }

    pub(crate) fn of_object(stored: Config) -> Result<Self, ParseError> {
        Ok(Self {
            config: Arc::new(stored.cluster.unwrap_or_default().try_into()?),
            access: Arc::new(stored.access.unwrap_or_default().try_into()?),
        })
    }

    pub(crate) fn to_object(&self, previous: Option<ConfigName>) -> Config {
        Config {
            previous: previous.map(|name| name.to_string()).unwrap_or_default(),
            cluster: Some((&*self.config).into()),
            access: Some((&*self.access).into()),
        }
    }

    /// Returns the oldest format that can hold the config object.
    pub(crate) fn format(&self) -> u8 {
        if self.config.retired.is_empty() {
            FORMAT
        } else {
            FORMAT_MERGES
        }
    }

    /// Returns the newer config and the newer access table of the two.
    #[must_use]
    pub fn newest(&self, other: &Self) -> Self {
        let config = if self.config.position >= other.config.position {
            &self.config
        } else {
            &other.config
        };
        let access = if self.access.version >= other.access.version {
            &self.access
        } else {
            &other.access
        };
        Self {
            config: Arc::clone(config),
            access: Arc::clone(access),
        }
    }

    /// Returns true if the two differ in nothing that a backup uses. Failovers change only chain
    /// members, and so write no object.
    #[must_use]
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.config, &other.config);
        let shards = |config: &ClusterConfig| -> Vec<_> {
            let chains = config.chains.values();
            chains
                .map(|chain| (chain.shard, chain.range.clone()))
                .collect()
        };
        self.access.version == other.access.version
            && ours.settings == theirs.settings
            && ours.split_policy == theirs.split_policy
            && ours.quotas == theirs.quotas
            && ours.standby == theirs.standby
            && ours.forced_thaw == theirs.forced_thaw
            && disks(ours).eq(disks(theirs))
            && shards(ours) == shards(theirs)
            && newest_shard(ours) == newest_shard(theirs)
    }

    /// Returns true if one of `nodes` is registered with the same data directory. A cluster that was
    /// created again under its old id has none in common with its predecessor.
    pub fn shares_a_disk_with<'a>(&self, mut nodes: impl Iterator<Item = &'a NodeInfo>) -> bool {
        nodes.any(|theirs| {
            let ours = self.config.nodes.get(&theirs.node);
            ours.is_some_and(|ours| ours.disk == theirs.disk)
        })
    }
}

fn newest_shard(config: &ClusterConfig) -> Option<ShardId> {
    let ids = config.chains.keys().chain(config.retired.keys());
    ids.max().copied()
}

/// Returns a test for the shards that a merge or a forced thaw has ended, also long ago. IDs are
/// given out in order, and a config keeps the highest.
pub(crate) fn has_ended(config: &ClusterConfig) -> impl Fn(ShardId) -> bool + Send + Sync {
    let newest = newest_shard(config);
    move |shard| Some(shard) <= newest && !config.chains.contains_key(&shard)
}

/// Returns a test for the shards that have ended so long ago that the config no longer lists them.
/// Replicas drop their dependencies on those.
pub fn is_forgotten(config: &ClusterConfig) -> impl Fn(ShardId) -> bool + Send + Sync {
    let has_ended = has_ended(config);
    move |shard| has_ended(shard) && !config.retired.contains_key(&shard)
}

fn disks(config: &ClusterConfig) -> impl Iterator<Item = catena_proto::ids::DiskId> {
    config.nodes.values().map(|node| node.disk)
}
