//! The cluster configuration as nodes and clients see it: chains, nodes and settings.
//!
//! Only the epoch decides which chain configuration is newer; the config version only orders
//! deltas. Values are valid by construction or after [`ClusterConfig::check`]. Their wire encoding
//! is in `conversion`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::floor::Floors;
use crate::ids::{
    ClusterId, ConfigVersion, DiskId, Epoch, Generation, MasterId, NodeId, Seq, ShardId,
};
use crate::level::Level;
use crate::limits;
use crate::merge::{MergePlan, RETIRED_MAX, RetiredShard};
use crate::quota::Quotas;
use crate::shared_map::SharedMap;
use crate::split_policy::SplitPolicy;
use crate::standby::StandbyConfig;

pub use crate::range::{KeyRange, key_after};
pub use crate::settings::Settings;

mod delta;

pub use delta::{Delta, DeltaItem};

/// A member of a chain: a node with a specific disk, for one membership period (rule C4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// The ID of the node's data directory. The same node with another disk ID is not this member.
    pub disk: DiskId,
    /// The epoch in which the node joined the chain. It identifies the membership period, which
    /// lasts until the node leaves.
    pub joined_epoch: Epoch,
}

/// The phase of a chain, which determines whether it may serve in an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ChainPhase {
    /// The first epoch of a shard: members create empty replicas and serve nothing (rule C4).
    Creating,
    /// The chain serves requests.
    Serving,
}

/// One chain's configuration at one epoch.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChainConfig {
    /// The shard that the chain replicates.
    pub shard: ShardId,
    /// The version of this chain's configuration. It increases with each change to the chain.
    pub epoch: Epoch,
    /// The key range of the shard.
    pub range: KeyRange,
    /// The chain's phase in this epoch.
    pub phase: ChainPhase,
    /// The epoch of the latest recovery by an operator (rule M3), or zero if there was none. The
    /// data of that epoch's only member is authoritative, and all other earlier data is invalid.
    #[serde(default)]
    pub recovered: Epoch,
    /// V3: the position to which the head skips before it logs a request, so that the versions of
    /// writes that the recovery has lost are not assigned again. Zero if there is none.
    #[serde(default, skip_serializing_if = "Seq::is_zero")]
    pub version_target: Seq,
    /// The members, head first and tail last; never empty.
    pub members: Vec<Member>,
}

/// The role of a member, determined by its position in the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The first of several members. It accepts writes.
    Head,
    /// A member between the head and the tail.
    Middle,
    /// The last of several members. It sets the commit point.
    Tail,
    /// The only member: head and tail at once.
    Solo,
}

impl Role {
    /// Returns the name used in JSON, tables and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Head => "head",
            Self::Middle => "middle",
            Self::Tail => "tail",
            Self::Solo => "solo",
        }
    }
}

impl ChainConfig {
    /// Returns the member entry of `node`, if it has exactly this disk (rule C4).
    #[must_use]
    pub fn member(&self, node: NodeId, disk: DiskId) -> Option<&Member> {
        self.members
            .iter()
            .find(|m| m.node == node && m.disk == disk)
    }

    /// Returns the index of `node` in the chain; the head is 0.
    #[must_use]
    pub fn position(&self, node: NodeId) -> Option<usize> {
        self.members.iter().position(|m| m.node == node)
    }

    /// Returns the role of `node`, if it is a member.
    #[must_use]
    pub fn role(&self, node: NodeId) -> Option<Role> {
        let at = self.position(node)?;
        Some(match (at, self.members.len()) {
            (_, 1) => Role::Solo,
            (0, _) => Role::Head,
            (at, len) if at + 1 == len => Role::Tail,
            _ => Role::Middle,
        })
    }

    /// Returns the member before `node`.
    #[must_use]
    pub fn predecessor(&self, node: NodeId) -> Option<&Member> {
        self.members.get(self.position(node)?.checked_sub(1)?)
    }

    /// Returns the member after `node`.
    #[must_use]
    pub fn successor(&self, node: NodeId) -> Option<&Member> {
        self.members.get(self.position(node)? + 1)
    }

    /// Returns the member that an operator chose as authoritative, if this epoch was created by a
    /// recovery (rule M3).
    #[must_use]
    pub fn recovered_member(&self) -> Option<&Member> {
        self.members
            .first()
            .filter(|_| self.recovered == self.epoch)
    }

    /// Returns true if `other` has been merged (rule J3), or is the child of a split that restored
    /// masters have lost (P9). Any other shard has a higher epoch than all configs of other shards
    /// that include its first key.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        self.shard != other.shard
            && self.epoch > other.epoch
            && self.range.contains(&other.range.start)
    }

    /// Returns the first member, which accepts writes.
    #[must_use]
    pub fn head(&self) -> Option<&Member> {
        self.members.first()
    }

    /// Returns the last member, which sets the commit point.
    #[must_use]
    pub fn tail(&self) -> Option<&Member> {
        self.members.last()
    }

    /// Validates the configuration. Every parsed configuration is checked here.
    ///
    /// # Errors
    /// [`ConfigError::Chain`], naming the invalid part.
    pub fn check(&self) -> Result<(), ConfigError> {
        let bad = |why: String| {
            Err(ConfigError::Chain {
                shard: self.shard,
                why,
            })
        };
        if self.epoch == Epoch::ZERO {
            return bad("its epoch is 0; epochs start at 1".into());
        }
        if self.members.is_empty() || self.members.len() > limits::CHAIN_MEMBERS_MAX {
            return bad(format!(
                "it has {} members; 1 to {} are allowed",
                self.members.len(),
                limits::CHAIN_MEMBERS_MAX
            ));
        }
        for (at, member) in self.members.iter().enumerate() {
            if self.members[..at].iter().any(|m| m.node == member.node) {
                return bad(format!("node {} is listed twice", member.node));
            }
            if member.joined_epoch == Epoch::ZERO || member.joined_epoch > self.epoch {
                return bad(format!(
                    "node {} joined in epoch {}, outside 1..={}",
                    member.node, member.joined_epoch, self.epoch
                ));
            }
        }
        if self.recovered > self.epoch {
            return bad(format!(
                "its recovery epoch {} is later than its epoch",
                self.recovered
            ));
        }
        if self.recovered == self.epoch && self.members.len() != 1 {
            return bad("a recovered chain must have exactly one member (M3)".into());
        }
        if self.version_target.get() > limits::VERSION_FLOOR_MAX {
            let max = limits::VERSION_FLOOR_MAX;
            return bad(format!("its version target exceeds {max}"));
        }
        if self.range.is_empty() {
            return bad("its key range is empty".into());
        }
        let ends = [Some(&self.range.start), self.range.end.as_ref()];
        if ends
            .into_iter()
            .flatten()
            .any(|k| k.len() > limits::KEY_BYTES_MAX)
        {
            return bad(format!(
                "a bound of its range exceeds {} bytes",
                limits::KEY_BYTES_MAX
            ));
        }
        Ok(())
    }
}

/// The identity and addresses of a registered node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// The node.
    pub node: NodeId,
    /// The disk that the node registered with.
    pub disk: DiskId,
    /// The gRPC address, `host:port`.
    pub addr: String,
    /// The HTTP address, `host:port`; empty if unknown.
    pub http: String,
    /// The failure domain; empty if not set.
    pub zone: String,
}

/// A node that replicates a shard from outside the chain in order to become a member (rule M4).
/// Adding or removing a learner does not change the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Learner {
    /// The shard that the node replicates.
    pub shard: ShardId,
    /// The node.
    pub node: NodeId,
    /// The node's disk.
    pub disk: DiskId,
}

/// A version of the cluster configuration, ordered by generation and then by version.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ConfigPosition {
    /// The generation, which increases when the masters are restored from a backup.
    pub generation: Generation,
    /// The config version, which increases with every change.
    pub version: ConfigVersion,
}

/// The part of the cluster state that nodes and clients need. A snapshot object contains one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterConfig {
    /// The cluster's ID. A configuration of another cluster is rejected.
    pub cluster: ClusterId,
    /// The version of this configuration.
    pub position: ConfigPosition,
    /// The registered nodes, by ID.
    pub nodes: SharedMap<NodeId, NodeInfo>,
    /// The config of each chain, by shard ID.
    pub chains: SharedMap<ShardId, ChainConfig>,
    /// The learners of all shards, sorted for [`ClusterConfig::learners_of`].
    pub learners: Vec<Learner>,
    /// The last known good settings, used by every node that `candidate` does not list.
    pub settings: Settings,
    /// The voting masters, sorted by ID. Nodes look for the leader among them.
    #[serde(default)]
    pub masters: Vec<MasterInfo>,
    /// Settings that are being rolled out.
    #[serde(default)]
    pub candidate: Option<Candidate>,
    /// The protocol level that every process in the cluster supports. It never decreases.
    #[serde(default)]
    pub level: Level,
    /// For each shard that a split created, the shard that it was split off from.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub parents: SharedMap<ShardId, ShardId>,
    /// The rules for splitting shards; `None` below level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split_policy: Option<SplitPolicy>,
    /// The lowest chain epoch of the latest thaw that an operator forced; zero if there was none,
    /// and below level 4. Such a thaw can lose writes and splits that only absent nodes have.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub forced_thaw: Epoch,
    /// The pending merges, by the shard that each would end.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub merges: SharedMap<ShardId, MergePlan>,
    /// The shards that the latest merges have ended. They keep their entries in `parents`.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub retired: SharedMap<ShardId, RetiredShard>,
    /// The number of copies that a write needs in each chain.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Floors::is_unset")]
    pub floors: Floors,
    /// For each short chain, the nodes that it has lost since it last had its desired length,
    /// oldest first. No list is empty.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub lost_members: SharedMap<ShardId, Vec<NodeId>>,
    /// The limits of prefixes and users.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Quotas::is_unset")]
    pub quotas: Quotas,
    /// The cluster's part in a pair of primary and standby.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "StandbyConfig::is_unset")]
    pub standby: StandbyConfig,
}

fn is_zero(epoch: &Epoch) -> bool {
    *epoch == Epoch::ZERO
}

/// The result of comparing a valid, newly received configuration with the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acceptance {
    /// The offered configuration is newer. Persist it, then use it.
    Newer,
    /// The offered configuration is identical to the current one.
    Same,
}

/// Decides whether `offered` may replace `held` (rules C1 and C2).
///
/// # Errors
/// [`ConfigError::StaleEpoch`] for an older epoch, and [`ConfigError::Conflict`] for the same epoch
/// with different content.
pub fn accept_chain(
    held: Option<&ChainConfig>,
    offered: &ChainConfig,
) -> Result<Acceptance, ConfigError> {
    offered.check()?;
    let Some(held) = held else {
        return Ok(Acceptance::Newer);
    };
    match offered.epoch.cmp(&held.epoch) {
        std::cmp::Ordering::Greater => Ok(Acceptance::Newer),
        std::cmp::Ordering::Equal if offered == held => Ok(Acceptance::Same),
        std::cmp::Ordering::Equal => Err(ConfigError::Conflict {
            shard: held.shard,
            epoch: held.epoch,
        }),
        std::cmp::Ordering::Less => Err(ConfigError::StaleEpoch {
            shard: held.shard,
            offered: offered.epoch,
            held: held.epoch,
        }),
    }
}

impl ClusterConfig {
    /// Returns a configuration without nodes or chains.
    #[must_use]
    pub fn empty(cluster: ClusterId) -> Self {
        Self {
            cluster,
            position: ConfigPosition::default(),
            nodes: SharedMap::new(),
            chains: SharedMap::new(),
            learners: Vec::new(),
            settings: Settings::default(),
            masters: Vec::new(),
            candidate: None,
            level: Level::default(),
            parents: SharedMap::new(),
            split_policy: None,
            forced_thaw: Epoch::ZERO,
            merges: SharedMap::new(),
            retired: SharedMap::new(),
            floors: Floors::default(),
            lost_members: SharedMap::new(),
            quotas: Quotas::default(),
            standby: StandbyConfig::default(),
        }
    }

    /// Returns the settings that `node` must use.
    #[must_use]
    pub fn settings_of(&self, node: NodeId) -> &Settings {
        let named = self.candidate.as_ref().filter(|c| c.nodes.contains(&node));
        named.map_or(&self.settings, |candidate| &candidate.settings)
    }

    /// Returns the learners of one shard.
    #[must_use]
    pub fn learners_of(&self, shard: ShardId) -> &[Learner] {
        let begin = self.learners.partition_point(|l| l.shard < shard);
        let rest = &self.learners[begin..];
        &rest[..rest.partition_point(|l| l.shard == shard)]
    }

    /// Returns the nodes that a short chain has lost; none if it has its desired length.
    #[doc(hidden)]
    #[must_use]
    pub fn lost_members_of(&self, shard: ShardId) -> &[NodeId] {
        self.lost_members.get(&shard).map_or(&[], Vec::as_slice)
    }

    /// Returns the chain whose range contains `key`.
    #[must_use]
    pub fn chain_of(&self, key: &[u8]) -> Option<&ChainConfig> {
        self.chains.values().find(|c| c.range.contains(key))
    }

    /// Returns the shards that `shard` descends from by splits, its parent first.
    pub fn ancestors(&self, shard: ShardId) -> impl Iterator<Item = ShardId> {
        // A parent has a lower ID than its child, so the walk ends.
        let parent = |child: &ShardId| self.parents.get(child).copied().filter(|p| p < child);
        std::iter::successors(parent(&shard), parent)
    }

    /// Validates the configuration: sizes, chains, key ranges and settings.
    ///
    /// # Errors
    /// Names the invalid part.
    pub fn check(&self) -> Result<(), ConfigError> {
        if self.nodes.len() > limits::NODES_MAX || self.chains.len() > limits::SHARDS_MAX {
            return Err(ConfigError::Inconsistent(format!(
                "{} nodes and {} chains exceed the limits of {} and {}",
                self.nodes.len(),
                self.chains.len(),
                limits::NODES_MAX,
                limits::SHARDS_MAX
            )));
        }
        if self.retired.len() > RETIRED_MAX {
            return Err(ConfigError::Inconsistent(format!(
                "{} retired shards exceed the limit of {RETIRED_MAX}",
                self.retired.len()
            )));
        }
        for (shard, chain) in &self.chains {
            chain.check()?;
            if *shard != chain.shard {
                return Err(ConfigError::Inconsistent(format!(
                    "the chain of shard {} is stored under shard {shard}",
                    chain.shard
                )));
            }
        }
        let mut ranges: Vec<&ChainConfig> = self.chains.values().collect();
        ranges.sort_by(|a, b| a.range.start.cmp(&b.range.start));
        for pair in ranges.windows(2) {
            let open_or_past = pair[0]
                .range
                .end
                .as_ref()
                .is_none_or(|end| end > &pair[1].range.start);
            if open_or_past {
                return Err(ConfigError::Inconsistent(format!(
                    "the ranges of shards {} and {} overlap",
                    pair[0].shard, pair[1].shard
                )));
            }
        }
        self.floors.check()?;
        self.quotas.check()?;
        self.settings.check()?;
        let candidate = self.candidate.as_ref();
        candidate.map_or(Ok(()), |candidate| candidate.settings.check())
    }

    /// Checks that `theirs` is this cluster.
    ///
    /// # Errors
    /// [`ConfigError::ForeignCluster`].
    pub fn check_cluster(&self, theirs: ClusterId) -> Result<(), ConfigError> {
        if theirs == self.cluster {
            Ok(())
        } else {
            Err(ConfigError::ForeignCluster {
                ours: self.cluster,
                theirs,
            })
        }
    }
}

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

/// Settings that are being rolled out. Every node receives them, but only the listed nodes use
/// them. All others, including new nodes, use the last known good settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The new settings.
    pub settings: Settings,
    /// The nodes that use the new settings. Empty at first, so that a node can reject the settings
    /// before they take effect anywhere.
    pub nodes: BTreeSet<NodeId>,
}

/// The identity and addresses of a master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterInfo {
    /// The master.
    pub master: MasterId,
    /// The gRPC address, `host:port`.
    pub addr: String,
    /// The HTTP address, `host:port`; empty if unknown.
    pub http: String,
}
