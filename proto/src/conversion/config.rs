//! Conversion of chains, nodes, settings, cluster configurations and deltas (`config.proto`).

use super::{ParseError, bounded, counted, each, id_bytes};
use crate::config::{
    Candidate, ChainConfig, ChainPhase, ClusterConfig, ConfigPosition, Delta, DeltaItem, KeyRange,
    Learner, MasterInfo, Member, NodeInfo, Settings,
};
use crate::floor::Floors;
use crate::ids::{
    ClusterId, ConfigVersion, DiskId, Epoch, Generation, MasterId, NodeId, Seq, SettingsVersion,
    ShardId,
};
use crate::level::{Level, ProtocolRange};
use crate::limits::{self, CHAIN_MEMBERS_MAX, SHARDS_MAX};
use crate::merge::{MergePlan, RETIRED_MAX, RetiredShard};
use crate::shared_map::SharedMap;
use crate::wire;

impl From<&Member> for wire::Member {
    fn from(member: &Member) -> Self {
        Self {
            node_id: member.node.get(),
            disk_id: id_bytes(member.disk.to_bytes()),
            joined_epoch: member.joined_epoch.get(),
        }
    }
}

impl TryFrom<wire::Member> for Member {
    type Error = ParseError;

    fn try_from(from: wire::Member) -> Result<Self, ParseError> {
        Ok(Self {
            node: NodeId::new(from.node_id),
            disk: DiskId::from_slice(&from.disk_id)?,
            joined_epoch: Epoch::new(from.joined_epoch),
        })
    }
}

impl From<&ChainConfig> for wire::ChainConfig {
    fn from(chain: &ChainConfig) -> Self {
        Self {
            shard_id: chain.shard.get(),
            epoch: chain.epoch.get(),
            start_key: chain.range.start.clone(),
            end_key: chain.range.end.clone(),
            phase: match chain.phase {
                ChainPhase::Creating => wire::ChainPhase::Creating,
                ChainPhase::Serving => wire::ChainPhase::Serving,
            }
            .into(),
            members: chain.members.iter().map(wire::Member::from).collect(),
            recovered_epoch: chain.recovered.get(),
            version_target: chain.version_target.get(),
        }
    }
}

impl TryFrom<wire::ChainConfig> for ChainConfig {
    type Error = ParseError;

    fn try_from(from: wire::ChainConfig) -> Result<Self, ParseError> {
        let chain = Self {
            shard: ShardId::new(from.shard_id),
            epoch: Epoch::new(from.epoch),
            range: KeyRange {
                start: bounded("start_key", from.start_key, limits::KEY_BYTES_MAX)?,
                end: from
                    .end_key
                    .map(|end| bounded("end_key", end, limits::KEY_BYTES_MAX))
                    .transpose()?,
            },
            phase: match wire::ChainPhase::try_from(from.phase) {
                Ok(wire::ChainPhase::Creating) => ChainPhase::Creating,
                Ok(wire::ChainPhase::Serving) => ChainPhase::Serving,
                Ok(wire::ChainPhase::Unspecified) | Err(_) => {
                    return Err(ParseError::Missing("phase"));
                }
            },
            recovered: Epoch::new(from.recovered_epoch),
            version_target: Seq::new(from.version_target),
            members: each(counted("members", from.members, limits::CHAIN_MEMBERS_MAX)?)?,
        };
        chain.check()?;
        Ok(chain)
    }
}

impl From<&NodeInfo> for wire::NodeInfo {
    fn from(info: &NodeInfo) -> Self {
        Self {
            node_id: info.node.get(),
            disk_id: id_bytes(info.disk.to_bytes()),
            addr: info.addr.clone(),
            http: info.http.clone(),
            zone: info.zone.clone(),
        }
    }
}

impl TryFrom<wire::NodeInfo> for NodeInfo {
    type Error = ParseError;

    fn try_from(from: wire::NodeInfo) -> Result<Self, ParseError> {
        Ok(Self {
            node: NodeId::new(from.node_id),
            disk: DiskId::from_slice(&from.disk_id)?,
            addr: address("addr", from.addr)?,
            http: if from.http.is_empty() {
                from.http
            } else {
                address("http", from.http)?
            },
            zone: bounded("zone", from.zone, limits::ZONE_BYTES_MAX)?,
        })
    }
}

/// Checks that `addr` has the form `host:port`. The host is not resolved.
pub(super) fn address(field: &'static str, addr: String) -> Result<String, ParseError> {
    let addr = bounded(field, addr, limits::ADDR_BYTES_MAX)?;
    let well_formed = addr.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && host.bytes().all(|byte| byte.is_ascii_graphic())
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if !well_formed {
        return Err(ParseError::Invalid {
            field,
            why: format!("`{}` is not `host:port`", addr.escape_debug()),
        });
    }
    Ok(addr)
}

impl From<&MasterInfo> for wire::MasterInfo {
    fn from(info: &MasterInfo) -> Self {
        Self {
            master_id: info.master.get(),
            addr: info.addr.clone(),
            http: info.http.clone(),
        }
    }
}

impl TryFrom<wire::MasterInfo> for MasterInfo {
    type Error = ParseError;

    fn try_from(from: wire::MasterInfo) -> Result<Self, ParseError> {
        Ok(Self {
            master: MasterId::new(from.master_id),
            addr: address("addr", from.addr)?,
            http: if from.http.is_empty() {
                from.http
            } else {
                address("http", from.http)?
            },
        })
    }
}

fn masters(from: Vec<wire::MasterInfo>) -> Result<Vec<MasterInfo>, ParseError> {
    each(counted("masters", from, limits::MASTERS_MAX)?)
}

impl From<&Learner> for wire::Learner {
    fn from(learner: &Learner) -> Self {
        Self {
            shard_id: learner.shard.get(),
            node_id: learner.node.get(),
            disk_id: id_bytes(learner.disk.to_bytes()),
        }
    }
}

impl TryFrom<wire::Learner> for Learner {
    type Error = ParseError;

    fn try_from(from: wire::Learner) -> Result<Self, ParseError> {
        Ok(Self {
            shard: ShardId::new(from.shard_id),
            node: NodeId::new(from.node_id),
            disk: DiskId::from_slice(&from.disk_id)?,
        })
    }
}

impl From<&Settings> for wire::Settings {
    fn from(settings: &Settings) -> Self {
        let [testing_slow_ms, testing_slow_after_ms, testing_crash_ms] = faults(settings);
        Self {
            version: settings.version.get(),
            lease_ms: settings.lease_ms,
            lease_round_ms: settings.lease_round_ms,
            link_silence_ms: settings.link_silence_ms,
            log_retained_bytes: settings.log_retained_bytes,
            append_whole_bytes: Some(settings.append_whole_bytes),
            repair_bytes_per_s: settings.repair_bytes_per_s,
            is_default_repair_limited: settings.is_default_repair_limited,
            history_retained_ms: settings.history_retained_ms,
            testing_slow_ms,
            testing_slow_after_ms,
            testing_crash_ms,
        }
    }
}

#[cfg(feature = "testing")]
const fn faults(settings: &Settings) -> [u64; 3] {
    let faults = settings.harm;
    [faults.slow_ms, faults.slow_after_ms, faults.crash_ms]
}

/// Returns zeros, because only test builds have fault injection settings.
#[cfg(not(feature = "testing"))]
const fn faults(_: &Settings) -> [u64; 3] {
    [0; 3]
}

impl TryFrom<wire::Settings> for Settings {
    type Error = ParseError;

    fn try_from(from: wire::Settings) -> Result<Self, ParseError> {
        let settings = Self {
            version: SettingsVersion::new(from.version),
            lease_ms: from.lease_ms,
            lease_round_ms: from.lease_round_ms,
            link_silence_ms: from.link_silence_ms,
            log_retained_bytes: from.log_retained_bytes,
            append_whole_bytes: from
                .append_whole_bytes
                .unwrap_or(limits::APPEND_WHOLE_BYTES_DEFAULT),
            repair_bytes_per_s: match from.repair_bytes_per_s {
                // Written by a release without this setting.
                0 => limits::REPAIR_BYTES_PER_S_DEFAULT,
                rate => rate,
            },
            is_default_repair_limited: from.is_default_repair_limited,
            history_retained_ms: from.history_retained_ms,
            #[cfg(feature = "testing")]
            harm: crate::settings::InjectedFaults {
                slow_ms: from.testing_slow_ms,
                slow_after_ms: from.testing_slow_after_ms,
                crash_ms: from.testing_crash_ms,
            },
        };
        settings.check()?;
        Ok(settings)
    }
}

impl From<&ProtocolRange> for wire::Speaks {
    fn from(range: &ProtocolRange) -> Self {
        Self {
            oldest_level: range.oldest.get(),
            newest_level: range.newest.get(),
            program: range.program.clone(),
        }
    }
}

/// Parses the protocol range of the other end of a connection. An absent range means catena 0.1.
///
/// # Errors
/// The range is empty, or the release name is too long.
pub fn protocol_range(from: Option<wire::Speaks>) -> Result<ProtocolRange, ParseError> {
    let Some(from) = from else {
        return Ok(ProtocolRange::first_release(String::new()));
    };
    let range = ProtocolRange {
        program: bounded("program", from.program, limits::ZONE_BYTES_MAX)?,
        oldest: Level::new(from.oldest_level),
        newest: Level::new(from.newest_level),
    };
    if range.oldest > range.newest {
        return Err(ParseError::Invalid {
            field: "speaks",
            why: format!(
                "empty range from level {} to {}",
                range.oldest, range.newest
            ),
        });
    }
    Ok(range)
}

impl From<&Candidate> for wire::Candidate {
    fn from(candidate: &Candidate) -> Self {
        Self {
            settings: Some((&candidate.settings).into()),
            node_ids: candidate.nodes.iter().map(|n| n.get()).collect(),
        }
    }
}

/// Parses a candidate. A message without settings means that the rollout has ended.
fn candidate(from: wire::Candidate) -> Result<Option<Candidate>, ParseError> {
    let Some(settings) = from.settings else {
        return Ok(None);
    };
    let nodes = counted("node_ids", from.node_ids, limits::NODES_MAX)?;
    Ok(Some(Candidate {
        settings: settings.try_into()?,
        nodes: nodes.into_iter().map(NodeId::new).collect(),
    }))
}

impl From<ConfigPosition> for wire::ConfigPosition {
    fn from(position: ConfigPosition) -> Self {
        Self {
            generation: position.generation.get(),
            version: position.version.get(),
        }
    }
}

impl From<wire::ConfigPosition> for ConfigPosition {
    fn from(from: wire::ConfigPosition) -> Self {
        Self {
            generation: Generation::new(from.generation),
            version: ConfigVersion::new(from.version),
        }
    }
}

impl From<&ClusterConfig> for wire::ClusterConfig {
    fn from(config: &ClusterConfig) -> Self {
        Self {
            cluster_id: id_bytes(config.cluster.to_bytes()),
            position: Some(config.position.into()),
            nodes: config.nodes.values().map(wire::NodeInfo::from).collect(),
            chains: config
                .chains
                .values()
                .map(wire::ChainConfig::from)
                .collect(),
            learners: config.learners.iter().map(wire::Learner::from).collect(),
            settings: Some((&config.settings).into()),
            masters: config.masters.iter().map(wire::MasterInfo::from).collect(),
            candidate: config.candidate.as_ref().map(wire::Candidate::from),
            level: config.level.get(),
            parents: config.parents.iter().map(shard_parent).collect(),
            split_policy: config.split_policy.as_ref().map(Into::into),
            forced_thaw_epoch: config.forced_thaw.get(),
            merges: config
                .merges
                .iter()
                .map(|(right, plan)| encode_merge(*right, Some(plan)))
                .collect(),
            retired: config
                .retired
                .iter()
                .map(|(shard, retired)| encode_retired(*shard, Some(retired)))
                .collect(),
            floors: (!config.floors.is_unset()).then(|| wire::Floors::from(&config.floors)),
            lost_members: encode_all_lost_members(&config.lost_members),
            quotas: (!config.quotas.is_unset()).then(|| (&config.quotas).into()),
            standby: (!config.standby.is_unset()).then(|| config.standby.into()),
        }
    }
}

pub(super) const fn shard_parent((child, parent): (&ShardId, &ShardId)) -> wire::ShardParent {
    wire::ShardParent {
        child_shard_id: child.get(),
        parent_shard_id: parent.get(),
    }
}

impl TryFrom<wire::ClusterConfig> for ClusterConfig {
    type Error = ParseError;

    fn try_from(from: wire::ClusterConfig) -> Result<Self, ParseError> {
        let mut nodes = SharedMap::new();
        for info in counted("nodes", from.nodes, limits::NODES_MAX)? {
            let info = NodeInfo::try_from(info)?;
            if let Some(duplicate) = nodes.insert(info.node, info) {
                return Err(duplicate_error("nodes", format!("node {}", duplicate.node)));
            }
        }
        let mut chains = SharedMap::new();
        for chain in counted("chains", from.chains, limits::SHARDS_MAX)? {
            let chain = ChainConfig::try_from(chain)?;
            if let Some(duplicate) = chains.insert(chain.shard, chain) {
                return Err(duplicate_error(
                    "chains",
                    format!("shard {}", duplicate.shard),
                ));
            }
        }
        let learners_max = limits::SHARDS_MAX * limits::CHAIN_MEMBERS_MAX;
        let mut learners: Vec<Learner> = each(counted("learners", from.learners, learners_max)?)?;
        learners.sort();
        let (mut merges, mut retired) = (SharedMap::new(), SharedMap::new());
        for entry in counted("merges", from.merges, limits::SHARDS_MAX)? {
            let (right, plan) = parse_merge(entry)?;
            merges.insert(right, plan.ok_or(ParseError::Missing("merged"))?);
        }
        for entry in counted("retired", from.retired, RETIRED_MAX)? {
            let (shard, found) = parse_retired(entry)?;
            retired.insert(shard, found.ok_or(ParseError::Missing("into_shard_id"))?);
        }
        let config = Self {
            cluster: ClusterId::from_slice(&from.cluster_id)?,
            position: from.position.ok_or(ParseError::Missing("position"))?.into(),
            nodes,
            chains,
            learners,
            settings: from
                .settings
                .ok_or(ParseError::Missing("settings"))?
                .try_into()?,
            masters: masters(from.masters)?,
            candidate: from.candidate.map_or(Ok(None), candidate)?,
            level: Level::new(from.level),
            parents: counted("parents", from.parents, limits::SHARDS_MAX + RETIRED_MAX)?
                .iter()
                .map(|pair| (pair.child_shard_id, pair.parent_shard_id))
                .map(|(child, parent)| (ShardId::new(child), ShardId::new(parent)))
                .collect(),
            split_policy: from.split_policy.map(Into::into),
            forced_thaw: Epoch::new(from.forced_thaw_epoch),
            merges,
            retired,
            floors: from
                .floors
                .map_or(Ok(Floors::default()), Floors::try_from)?,
            lost_members: parse_all_lost_members(from.lost_members)?,
            quotas: from.quotas.unwrap_or_default().try_into()?,
            standby: from.standby.unwrap_or_default().try_into()?,
        };
        config.check()?;
        Ok(config)
    }
}

fn duplicate_error(field: &'static str, what: String) -> ParseError {
    ParseError::Invalid {
        field,
        why: format!("{what} is listed twice"),
    }
}

impl From<&DeltaItem> for wire::DeltaItem {
    fn from(item: &DeltaItem) -> Self {
        use wire::delta_item::Item;
        Self {
            item: Some(match item {
                DeltaItem::Chain(chain) => Item::Chain(chain.into()),
                DeltaItem::Node(info) => Item::Node(info.into()),
                DeltaItem::NodeForgotten(node) => Item::NodeForgotten(node.get()),
                DeltaItem::Learners(shard, learners) => Item::Learners(wire::LearnerSet {
                    shard_id: shard.get(),
                    learners: learners.iter().map(wire::Learner::from).collect(),
                }),
                DeltaItem::Settings(settings) => Item::Settings(settings.into()),
                DeltaItem::Masters(masters) => Item::Masters(wire::MasterSet {
                    masters: masters.iter().map(wire::MasterInfo::from).collect(),
                }),
                DeltaItem::Candidate(candidate) => Item::Candidate(
                    candidate
                        .as_ref()
                        .map(wire::Candidate::from)
                        .unwrap_or_default(),
                ),
                DeltaItem::Level(level) => Item::Level(level.get()),
                DeltaItem::Parent { child, parent } => Item::Parent(shard_parent((child, parent))),
                DeltaItem::SplitPolicy(policy) => Item::SplitPolicy(policy.into()),
                DeltaItem::ForcedThaw(epoch) => Item::ForcedThawEpoch(epoch.get()),
                DeltaItem::Floors(floors) => Item::Floors(floors.into()),
                DeltaItem::Quotas(quotas) => Item::Quotas(quotas.into()),
                DeltaItem::Standby(standby) => Item::Standby((*standby).into()),
                DeltaItem::LostMembers(shard, nodes) => {
                    Item::LostMembers(encode_lost_members(*shard, nodes))
                }
                DeltaItem::Merge(right, plan) => Item::Merge(encode_merge(*right, plan.as_ref())),
                DeltaItem::Retired(shard, retired) => {
                    Item::Retired(encode_retired(*shard, retired.as_ref()))
                }
            }),
        }
    }
}

impl TryFrom<wire::DeltaItem> for DeltaItem {
    type Error = ParseError;

    fn try_from(from: wire::DeltaItem) -> Result<Self, ParseError> {
        use wire::delta_item::Item;
        Ok(match from.item.ok_or(ParseError::Missing("item"))? {
            Item::Chain(chain) => Self::Chain(chain.try_into()?),
            Item::Node(info) => Self::Node(info.try_into()?),
            Item::NodeForgotten(node) => Self::NodeForgotten(NodeId::new(node)),
            Item::Learners(set) => {
                let shard = ShardId::new(set.shard_id);
                let learners: Vec<Learner> =
                    each(counted("learners", set.learners, limits::NODES_MAX)?)?;
                if let Some(stray) = learners.iter().find(|l| l.shard != shard) {
                    return Err(ParseError::Invalid {
                        field: "learners",
                        why: format!(
                            "a learner of shard {} is listed under shard {shard}",
                            stray.shard
                        ),
                    });
                }
                Self::Learners(shard, learners)
            }
            Item::Settings(settings) => Self::Settings(settings.try_into()?),
            Item::Masters(set) => Self::Masters(masters(set.masters)?),
            Item::Candidate(from) => Self::Candidate(candidate(from)?),
            Item::Level(level) => Self::Level(Level::new(level)),
            Item::SplitPolicy(policy) => Self::SplitPolicy(policy.into()),
            Item::ForcedThawEpoch(epoch) => Self::ForcedThaw(Epoch::new(epoch)),
            Item::Floors(floors) => Self::Floors(floors.try_into()?),
            Item::Quotas(quotas) => Self::Quotas(quotas.try_into()?),
            Item::Standby(standby) => Self::Standby(standby.try_into()?),
            Item::LostMembers(from) => {
                let (shard, nodes) = parse_lost_members(from)?;
                Self::LostMembers(shard, nodes)
            }
            Item::Merge(from) => {
                let (right, plan) = parse_merge(from)?;
                Self::Merge(right, plan)
            }
            Item::Retired(from) => {
                let (shard, retired) = parse_retired(from)?;
                Self::Retired(shard, retired)
            }
            Item::Parent(split) => Self::Parent {
                child: ShardId::new(split.child_shard_id),
                parent: ShardId::new(split.parent_shard_id),
            },
        })
    }
}

impl From<&Delta> for wire::Delta {
    fn from(delta: &Delta) -> Self {
        Self {
            cluster_id: id_bytes(delta.cluster.to_bytes()),
            base: Some(delta.base.into()),
            to: Some(delta.to.into()),
            items: delta.items.iter().map(wire::DeltaItem::from).collect(),
        }
    }
}

/// A delta whose items were parsed independently, so that an invalid item does not block the
/// others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedDelta {
    /// The delta with its valid items.
    pub delta: Delta,
    /// The invalid items: the index of each in the original delta, and its error.
    pub refused: Vec<(usize, ParseError)>,
}

impl TryFrom<wire::Delta> for ParsedDelta {
    type Error = ParseError;

    /// Rejects the whole delta only if its cluster, base or target is invalid, or it has too many
    /// items.
    fn try_from(from: wire::Delta) -> Result<Self, ParseError> {
        let items_max = limits::DELTA_ITEMS_MAX;
        let mut delta = Delta {
            cluster: ClusterId::from_slice(&from.cluster_id)?,
            base: from.base.ok_or(ParseError::Missing("base"))?.into(),
            to: from.to.ok_or(ParseError::Missing("to"))?.into(),
            items: Vec::new(),
        };
        let mut refused = Vec::new();
        for (index, item) in counted("items", from.items, items_max)?
            .into_iter()
            .enumerate()
        {
            match DeltaItem::try_from(item) {
                Ok(item) => delta.items.push(item),
                Err(error) => refused.push((index, error)),
            }
        }
        Ok(Self { delta, refused })
    }
}

pub(super) fn encode_lost_members(shard: ShardId, nodes: &[NodeId]) -> wire::LostMembers {
    wire::LostMembers {
        shard_id: shard.get(),
        node_ids: nodes.iter().map(|node| node.get()).collect(),
    }
}

pub(super) fn parse_lost_members(
    from: wire::LostMembers,
) -> Result<(ShardId, Vec<NodeId>), ParseError> {
    let nodes = counted("node_ids", from.node_ids, CHAIN_MEMBERS_MAX)?;
    let nodes = nodes.into_iter().map(NodeId::new).collect();
    Ok((ShardId::new(from.shard_id), nodes))
}

pub(super) fn encode_all_lost_members(
    lost: &SharedMap<ShardId, Vec<NodeId>>,
) -> Vec<wire::LostMembers> {
    let entries = lost.iter();
    entries
        .map(|(shard, nodes)| encode_lost_members(*shard, nodes))
        .collect()
}

pub(super) fn parse_all_lost_members(
    from: Vec<wire::LostMembers>,
) -> Result<SharedMap<ShardId, Vec<NodeId>>, ParseError> {
    let entries = counted("lost_members", from, SHARDS_MAX)?.into_iter();
    let entries = entries.filter(|entry| !entry.node_ids.is_empty());
    entries.map(parse_lost_members).collect()
}

pub(super) fn encode_merge(right: ShardId, plan: Option<&MergePlan>) -> wire::PendingMerge {
    wire::PendingMerge {
        right_shard_id: right.get(),
        right_epoch: plan.map_or(0, |plan| plan.right_epoch.get()),
        start_key: plan.map(|plan| plan.start.clone()).unwrap_or_default(),
        merged: plan.map(|plan| (&plan.merged).into()),
    }
}

pub(super) fn parse_merge(
    from: wire::PendingMerge,
) -> Result<(ShardId, Option<MergePlan>), ParseError> {
    let right = ShardId::new(from.right_shard_id);
    let Some(merged) = from.merged else {
        return Ok((right, None));
    };
    let plan = MergePlan {
        right_epoch: Epoch::new(from.right_epoch),
        start: from.start_key,
        merged: merged.try_into()?,
    };
    plan.check()?;
    Ok((right, Some(plan)))
}

pub(super) fn encode_retired(shard: ShardId, retired: Option<&RetiredShard>) -> wire::RetiredShard {
    wire::RetiredShard {
        shard_id: shard.get(),
        start_key: retired
            .map(|retired| retired.start.clone())
            .unwrap_or_default(),
        into_shard_id: retired.map(|retired| retired.into.get()),
        recovered_epoch: retired.map_or(0, |retired| retired.recovered.get()),
        config_version: retired.map_or(0, |retired| retired.version.get()),
    }
}

pub(super) fn parse_retired(
    from: wire::RetiredShard,
) -> Result<(ShardId, Option<RetiredShard>), ParseError> {
    if from.start_key.len() > limits::KEY_BYTES_MAX {
        return Err(ParseError::Invalid {
            field: "start_key",
            why: format!("it exceeds {} bytes", limits::KEY_BYTES_MAX),
        });
    }
    let retired = from.into_shard_id.map(|into| RetiredShard {
        start: from.start_key,
        into: ShardId::new(into),
        recovered: Epoch::new(from.recovered_epoch),
        version: ConfigVersion::new(from.config_version),
    });
    Ok((ShardId::new(from.shard_id), retired))
}
