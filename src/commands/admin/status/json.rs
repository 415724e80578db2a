//! The JSON form of the cluster status. Field names and values are a stable interface.
//!
//! The SDK types that these are built from document the fields.

use catena_client::admin::{
    ChainSummary, ClusterStatus, DiskState, MasterSummary, MemberSummary, NodeSummary, StopSummary,
};
use catena_proto::wire;
use serde::Serialize;

use crate::cli::output::JsonBytes;
use crate::commands::admin::scaling::ScalingLine;
use crate::commands::admin::timestamp::rfc3339;

/// The output of `catena status`.
#[derive(Debug, Serialize)]
pub(crate) struct StatusLine<'a> {
    cluster_id: String,
    config_version: u64,
    level: u32,
    control_plane: &'static str,
    /// The obstacles to the bootstrap of a new cluster; absent once it has chains.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waiting_for: Vec<&'a str>,
    masters: Vec<MasterLine<'a>>,
    nodes: Vec<NodeLine<'a>>,
    chains: Vec<ChainLine<'a>>,
    alarms: Vec<AlarmLine<'a>>,
    paused_controllers: &'a [String],
    /// Automatic splitting and its findings; absent if no leader reports them.
    #[serde(skip_serializing_if = "Option::is_none")]
    scaling: Option<ScalingLine<'a>>,
    backup: BackupLine<'a>,
    floor: FloorLine<'a>,
}

/// The number of copies that a write needs.
#[derive(Debug, Serialize)]
struct FloorLine<'a> {
    min_copies: u32,
    is_set: bool,
    warnings: &'a [String],
}

/// Whether a process may stop now, also printed by `catena may-stop`.
#[derive(Debug, Serialize)]
pub(crate) struct StopLine<'a> {
    verdict: &'static str,
    why: &'a str,
    /// The time until the process's permit expires; null if it has none.
    permit_left_ms: Option<u128>,
}

impl<'a> From<&'a StopSummary> for StopLine<'a> {
    fn from(stop: &'a StopSummary) -> Self {
        Self {
            verdict: stop.verdict.as_str(),
            why: &stop.reason,
            permit_left_ms: stop.permit_left.map(|left| left.as_millis()),
        }
    }
}

/// The state of the continuous backup.
#[derive(Debug, Serialize)]
struct BackupLine<'a> {
    state: &'static str,
    /// The latest time to which every shard can be restored; null if none is known, like `age_ms`.
    restorable_until: Option<String>,
    age_ms: Option<u128>,
    why: &'a str,
}

/// The JSON status of one master, also printed by `catena master list`.
#[derive(Debug, Serialize)]
pub(crate) struct MasterLine<'a> {
    id: u64,
    addr: &'a str,
    /// The Raft role, or `down`.
    role: &'a str,
    term: Option<u64>,
    applied: Option<u64>,
    /// Null without a leader.
    may_stop: Option<StopLine<'a>>,
    why: &'a str,
}

/// The JSON status of one node, also printed by `catena node list` and `show`.
#[derive(Debug, Serialize)]
pub(crate) struct NodeLine<'a> {
    id: u64,
    addr: &'a str,
    incarnation: Option<u64>,
    state: &'a str,
    zone: &'a str,
    /// The version of the node's binary.
    program: Option<&'a str>,
    /// The newest config version that the masters' leader has pushed to the node; 0 if unknown.
    sent_version: u64,
    acked_version: Option<u64>,
    effective_version: Option<u64>,
    config_source: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk: Option<&'static str>,
    /// The masters' trust in the node; null if it is unknown.
    health: Option<&'a str>,
    /// Null without a leader.
    may_stop: Option<StopLine<'a>>,
    why: &'a str,
}

/// The JSON status of one chain, also printed by `catena chain list` and `show`.
#[derive(Debug, Serialize)]
pub(crate) struct ChainLine<'a> {
    shard: u64,
    start: JsonBytes,
    end: Option<JsonBytes>,
    /// The size and the request rates; null while they are unknown.
    bytes: Option<u64>,
    writes_per_s: Option<u64>,
    reads_per_s: Option<u64>,
    epoch: u64,
    state: &'static str,
    /// The members that are in sync and running.
    copies: u32,
    /// The desired number of members; null without a leader.
    replicas: Option<u32>,
    min_copies: u32,
    below_floor: bool,
    members: Vec<MemberLine>,
    learners: Vec<LearnerLine>,
    why: &'a str,
}

#[derive(Debug, Serialize)]
struct MemberLine {
    node: u64,
    role: &'static str,
    in_sync: bool,
    last_seq: Option<u64>,
    commit_seq: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    catching_up: Option<CatchingUpLine>,
}

#[derive(Debug, Serialize)]
struct LearnerLine {
    node: u64,
    progress: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    catching_up: Option<CatchingUpLine>,
}

/// The progress of a replica that is behind.
#[derive(Debug, Serialize)]
struct CatchingUpLine {
    /// Bytes copied so far.
    bytes: u64,
    /// Total bytes to copy; null if unknown.
    all_bytes: Option<u64>,
    bytes_per_s: u64,
    /// The estimated remaining time in milliseconds; null if unknown.
    left_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct AlarmLine<'a> {
    name: &'a str,
    since: Option<String>,
    detail: &'a str,
}

impl<'a> From<&'a ClusterStatus> for StatusLine<'a> {
    fn from(status: &'a ClusterStatus) -> Self {
        let alarms = status.alarms.iter().map(|alarm| AlarmLine {
            name: &alarm.name,
            since: alarm.since_ms.and_then(rfc3339),
            detail: &alarm.detail,
        });
        Self {
            cluster_id: status.cluster.to_string(),
            config_version: status.config_version,
            level: status.level,
            control_plane: status.control_plane.as_str(),
            waiting_for: super::bootstrap::waiting_for(status),
            masters: status.masters.iter().map(Into::into).collect(),
            nodes: status.nodes.iter().map(Into::into).collect(),
            chains: status.chains.iter().map(Into::into).collect(),
            alarms: alarms.collect(),
            paused_controllers: &status.paused_controllers,
            scaling: status.scaling.as_ref().map(Into::into),
            backup: BackupLine {
                state: status.backup.state.as_str(),
                restorable_until: status.backup.restorable_until_ms.and_then(rfc3339),
                age_ms: status.backup.age.map(|age| age.as_millis()),
                why: &status.backup.reason,
            },
            floor: FloorLine {
                min_copies: status.floor.min_copies,
                is_set: status.floor.is_set,
                warnings: &status.floor.warnings,
            },
        }
    }
}

impl<'a> From<&'a MasterSummary> for MasterLine<'a> {
    fn from(master: &'a MasterSummary) -> Self {
        Self {
            id: master.id,
            addr: &master.addr,
            role: master.role.as_deref().unwrap_or("down"),
            term: master.term,
            applied: master.applied,
            may_stop: master.stop.as_ref().map(Into::into),
            why: &master.reason,
        }
    }
}

impl<'a> From<&'a NodeSummary> for NodeLine<'a> {
    fn from(node: &'a NodeSummary) -> Self {
        Self {
            id: node.id,
            addr: &node.addr,
            incarnation: node.incarnation,
            state: &node.state,
            zone: &node.zone,
            program: node.version.as_deref(),
            sent_version: node.sent_version.unwrap_or(0),
            acked_version: node.acked_version,
            effective_version: node.effective_version,
            config_source: node.config_source.as_deref(),
            disk: node.disk.map(DiskState::as_str),
            health: node.health.as_deref(),
            may_stop: node.stop.as_ref().map(Into::into),
            why: &node.reason,
        }
    }
}

impl<'a> From<&'a ChainSummary> for ChainLine<'a> {
    fn from(chain: &'a ChainSummary) -> Self {
        let learners = chain.learners.iter().map(|learner| LearnerLine {
            node: learner.node,
            progress: learner.progress,
            catching_up: learner.catching_up.map(Into::into),
        });
        let usage = chain.usage();
        Self {
            shard: chain.shard,
            start: JsonBytes::from(&chain.start[..]),
            end: chain.end.as_deref().map(JsonBytes::from),
            bytes: usage.map(|usage| usage.bytes),
            writes_per_s: usage.map(|usage| usage.writes_per_s),
            reads_per_s: usage.map(|usage| usage.reads_per_s),
            epoch: chain.epoch,
            state: chain.state.as_str(),
            copies: chain.copies,
            replicas: chain.replicas_wanted,
            min_copies: chain.min_copies,
            below_floor: chain.is_below_floor,
            members: chain.members.iter().map(Into::into).collect(),
            learners: learners.collect(),
            why: &chain.reason,
        }
    }
}

impl From<&MemberSummary> for MemberLine {
    fn from(member: &MemberSummary) -> Self {
        let replica = member.replica.as_ref();
        Self {
            node: member.node,
            role: member.role.as_str(),
            in_sync: member.is_in_sync(),
            last_seq: replica.map(|replica| replica.last_seq),
            commit_seq: replica.map(|replica| replica.commit_seq),
            catching_up: replica
                .and_then(|replica| replica.catching_up)
                .map(Into::into),
        }
    }
}

impl From<wire::CatchingUp> for CatchingUpLine {
    fn from(progress: wire::CatchingUp) -> Self {
        Self {
            bytes: progress.bytes,
            all_bytes: progress.all_bytes,
            bytes_per_s: progress.bytes_per_s,
            left_ms: progress.left_ms,
        }
    }
}
