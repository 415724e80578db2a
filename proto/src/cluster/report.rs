//! Messages on a node's subscription to the leader: status reports, which feed the control loop,
//! and config pushes.
//!
//! A report describes one incarnation at one point in time. The masters accept a replica as in sync
//! only for the reported epoch, membership period and disk (rule M2).

use std::time::Duration;

use crate::config::{ClusterConfig, ConfigPosition, KeyRange, Role};
use crate::ids::{
    ClusterId, DiskId, Epoch, Generation, Incarnation, MasterId, NodeId, Seq, SettingsVersion,
    ShardId,
};
use crate::level::ProtocolRange;
use crate::load::NodeLoad;
use crate::quota::QuotaUse;
use crate::replica_data::ReplicaData;
use crate::stats::RequestStats;

/// Name of the alarm of a node that refuses writes for lack of disk space.
pub const DISK_FULL: &str = "DISK_FULL";
/// Name of the alarm of a node whose free disk space is below the warning threshold.
pub const DISK_LOW: &str = "DISK_LOW";
/// Name of the alarm of a node whose backup of a shard is too old.
pub const BACKUP_STALE: &str = "BACKUP_STALE";
/// Name of the alarm of a node that has found an object or a part of the log missing from the
/// backup, so that some past times cannot be restored.
pub const BACKUP_GAP: &str = "BACKUP_GAP";
/// Name of the alarm of a standby that is too far behind its primary.
pub const STANDBY_LAG: &str = "STANDBY_LAG";
/// Name of the alarm of a node that refuses writes, because a standby has been promoted.
pub const CLUSTER_FENCED: &str = "CLUSTER_FENCED";
/// Name of the alarm of a process with a certificate that expires soon or has expired.
pub const CERT_EXPIRING: &str = "CERT_EXPIRING";
/// Name of the alarm of a process whose certificate files have become unusable.
pub const CERT_RELOAD_FAILED: &str = "CERT_RELOAD_FAILED";
/// Name of the alarm of a process whose deny file is unreadable or has an invalid line.
pub const DENY_FILE_INVALID: &str = "DENY_FILE_INVALID";
/// Name of the alarm that the leader raises for a master that does not respond to it.
pub const MASTER_UNREACHABLE: &str = "MASTER_UNREACHABLE";
/// Name of the alarm of a master that waits for other masters, or for nodes, to create the cluster.
pub const BOOTSTRAP_INCOMPLETE: &str = "BOOTSTRAP_INCOMPLETE";
/// The [`ReplicaReport::why`] of a replica whose state transfer or deletion is unfinished. Masters
/// before catena 0.6 compare this text, so it must not change.
pub const STATE_INCOMPLETE: &str = "its copy of the state is incomplete";
/// The [`ReplicaReport::why`] of a member that gave up the keys of a split without forking them
/// (P5). Masters before catena 0.6 compare this text, so it must not change.
pub const RANGE_CEDED: &str = "it lost its data during a split, and must rejoin the chain";

/// Returns the detail of a [`MASTER_UNREACHABLE`] alarm. The SDK identifies the master by comparing
/// this text, so it must not change.
#[must_use]
pub fn master_unreachable_detail(master: MasterId) -> String {
    format!("the leader does not reach master {master}")
}

/// Returns true if an alarm is about disk space. A node has at most one such alarm.
#[must_use]
pub fn is_disk_alarm(name: &str) -> bool {
    name == DISK_FULL || name == DISK_LOW
}

/// Returns true if an alarm is about certificates or the deny file, and so not about a node's data.
#[must_use]
pub fn is_security_alarm(name: &str) -> bool {
    matches!(name, CERT_EXPIRING | CERT_RELOAD_FAILED | DENY_FILE_INVALID)
}

/// The first frame of a subscription: the node's identity and config version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOpen {
    /// The node's cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The ID of the node's data directory.
    pub disk: DiskId,
    /// The ID of the current run of the node's process.
    pub incarnation: Incarnation,
    /// The gRPC address, `host:port`.
    pub addr: String,
    /// The HTTP address, `host:port`.
    pub http: String,
    /// The failure domain; empty if not set.
    pub zone: String,
    /// The config version that the node holds. Deltas start from here.
    pub position: ConfigPosition,
    /// The node's release and supported protocol levels.
    pub speaks: ProtocolRange,
}

/// The role of a replica in its chain, including replicas that are not members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaRole {
    /// The replica is a member of the chain, as its head, middle, tail or only member.
    Member(Role),
    /// The replica follows the chain in order to become a member.
    Learner,
    /// The replica was removed, or the chain lists another disk for its node.
    Outside,
}

impl ReplicaRole {
    /// Returns the name used in JSON, tables and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Member(role) => role.as_str(),
            Self::Learner => "learner",
            Self::Outside => "none",
        }
    }
}

/// The state of one replica in a [`Report`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The shard.
    pub shard: ShardId,
    /// The epoch in effect on the replica.
    pub epoch: Epoch,
    /// The epoch in which the replica joined the chain; zero if it is not a member.
    pub joined_epoch: Epoch,
    /// The replica's role.
    pub standing: ReplicaRole,
    /// True if the replica has been in sync at some time since it joined the chain, and has not
    /// lost its data since (rule S1).
    pub synced: bool,
    /// True if the replica is in sync in this epoch (rule S2).
    pub in_sync: bool,
    /// The position of the last record in the replica's log.
    pub last: Seq,
    /// The position up to which the replica's log is durable on disk.
    pub durable: Seq,
    /// The position up to which the replica knows the log to be committed.
    pub commit: Seq,
    /// The position up to which the log has been applied to the storage engine.
    pub applied: Seq,
    /// True if a safety alarm stopped the replica (rules C2, L2).
    pub fenced: bool,
    /// True if the replica could serve a linearizable read now.
    pub serving_reads: bool,
    /// True if the replica has no member to copy from, or is still receiving data that this source
    /// had at the handshake. Such a learner is not promoted (rule M4): a few records can be many
    /// bytes, and every write would wait for them.
    pub copying: bool,
    /// The condition that the replica is waiting for; empty if none.
    pub why: String,
    /// The keys whose rows the replica has, if they are not those of its config: because it has
    /// missed a split (rule P8), or because restored masters have lost one (rule P9).
    pub data_range: Option<KeyRange>,
    /// The bytes received to catch up since the node started.
    pub copied_bytes: Option<u64>,
    /// True if the replica's log has a seal (rule J2), or if it is taking over the rows of a merged
    /// shard and the engine has not flushed that yet (J5).
    pub is_merging: bool,
    /// True while the engine still moves the shard's expiry entries after a split or a merge. A
    /// merge that ends the shard would have to wait for that while requests are paused.
    pub is_handing_over: bool,
    /// The epoch in which the record at `last` was created; zero from a node before 0.6.
    #[doc(hidden)]
    pub last_epoch: Epoch,
    /// The completeness of the replica's data.
    #[doc(hidden)]
    pub data: ReplicaData,
    /// The epoch and position of the last record that detached rows have of their shard's log (rule
    /// P8). Later records only hand those rows over, or belong to the recovery of other keys.
    #[doc(hidden)]
    pub detached_at: Option<(Epoch, Seq)>,
}

/// The latencies of a peer, as measured by its neighbor in a chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerLatency {
    /// The round-trip time of a frame.
    pub link: Option<Duration>,
    /// The time that the peer needs to append and fsync a record.
    pub log: Option<Duration>,
}

/// A node's view of its link to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkReport {
    /// The peer.
    pub fellow: NodeId,
    /// True if a frame arrived within `link_silence_ms`.
    pub alive: bool,
    /// The time since the last frame, or `None` if none was ever received.
    pub silent: Option<Duration>,
    /// The peer's measured latencies.
    pub pace: PeerLatency,
}

impl LinkReport {
    /// Returns the silence after which a link is lost, given the setting `link_silence_ms`.
    #[must_use]
    pub const fn lost_after(link_silence: Duration) -> Duration {
        link_silence.saturating_mul(2)
    }

    /// Returns true if the link has been silent for so long that the peer has probably failed. A
    /// node reports at once when this changes.
    #[must_use]
    pub fn is_lost(&self, link_silence: Duration) -> bool {
        !self.alive && self.silent >= Some(Self::lost_after(link_silence))
    }
}

/// The links that a peer has lost, as it reported them to the node that forwards them. The peer
/// itself may not reach any master.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ForwardedLinks {
    /// The peer.
    pub peer: NodeId,
    /// The nodes from which that peer receives no frames.
    pub lost: Vec<NodeId>,
}

impl ForwardedLinks {
    /// Returns the report that `peer` has lost its links from the nodes in `lost`.
    #[must_use]
    pub const fn new(peer: NodeId, lost: Vec<NodeId>) -> Self {
        Self { peer, lost }
    }
}

/// A node's own measurements of its disk and its load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeHealth {
    /// The median duration of the last five fsyncs.
    pub disk_latency: Duration,
    /// The duration so far of the disk call in progress, if it is long.
    pub disk_stall: Duration,
    /// The duration of a long disk call that has just ended.
    pub last_stall: Duration,
    /// True if the node's tasks have recently waited long for the CPU.
    pub is_overloaded: bool,
    /// True if its links carry enough data for their round-trip time to include queuing.
    pub has_bulk_traffic: bool,
    /// True if a CPU quota below one core has recently stopped the process.
    pub is_throttled: bool,
}

impl NodeHealth {
    /// Returns the longest recent wait for the disk.
    #[must_use]
    pub fn disk_wait(&self) -> Duration {
        self.disk_latency.max(self.disk_stall).max(self.last_stall)
    }

    /// Returns the part whose change a node reports at once: overload, and the first half seconds
    /// of a stall.
    #[must_use]
    pub fn urgent_part(&self) -> Self {
        const STEP: Duration = Duration::from_millis(500);
        let steps = (1..=3).rev().map(|count| STEP * count);
        Self {
            disk_stall: { steps }
                .find(|step| self.disk_stall >= *step)
                .unwrap_or_default(),
            is_overloaded: self.is_overloaded,
            is_throttled: self.is_throttled,
            ..Self::default()
        }
    }
}

/// The settings that a node uses, and any problems with them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SettingsReport {
    /// The settings version in effect on the node.
    pub version: SettingsVersion,
    /// The number of recent crashes since the node adopted this version.
    pub crashes: u32,
    /// A settings version that the node was assigned but rejected, and the reason.
    pub refused: Option<(SettingsVersion, String)>,
}

/// A node's periodic status report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The report's sequence number within the incarnation, from 1.
    pub no: u64,
    /// The newest config that the node has accepted and persisted.
    pub acked: ConfigPosition,
    /// The newest config that is in effect on all of the node's replicas.
    pub effective: ConfigPosition,
    /// The source of the config: `disk`, `snapshot`, `push` or `peer`.
    pub config_source: String,
    /// The node's replicas, sorted by shard.
    pub replicas: Vec<ReplicaReport>,
    /// The links to the node's peers.
    pub links: Vec<LinkReport>,
    /// True if the disk is full and the node rejects writes.
    pub read_only: bool,
    /// The time since this incarnation started.
    pub uptime: Duration,
    /// Active alarms, as name and detail.
    pub alarms: Vec<(String, String)>,
    /// Request statistics since the process started.
    pub figures: RequestStats,
    /// The settings in use.
    pub settings: SettingsReport,
    /// True if the node is shutting down and asks to be removed from its chains first.
    pub leaving: bool,
    /// The disk space, and the size and request rates of the replicas.
    pub load: NodeLoad,
    /// The node's own measurements.
    pub health: Option<NodeHealth>,
    /// The lost links that peers have reported to this node.
    pub forwarded: Vec<ForwardedLinks>,
    /// The nodes that may have history which this node has yet to copy.
    #[doc(hidden)]
    pub history_sources: Vec<NodeId>,
    /// The use of quotas, for display and alarms only.
    #[doc(hidden)]
    pub quota_use: QuotaUse,
    /// The listener for etcd clients, while it serves or loads.
    pub etcd_listener: Option<EtcdListener>,
}

/// A node's listener for etcd clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdListener {
    /// The namespace that it serves.
    pub namespace: String,
    /// True while it loads its index, and serves nothing.
    pub is_loading: bool,
}

/// The state of a listener for etcd clients, as its node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdState {
    /// It loads its index for the first time since the node's start.
    Starting,
    /// It loads its index again.
    Reloading,
    /// It serves.
    Serving,
    /// It refuses calls, or its loads keep failing.
    Unavailable,
}

/// A delta item that a node rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ItemRefused {
    /// The item's index in the delta.
    pub index: usize,
    /// The reason for the rejection, as text for operators.
    pub reason: String,
}

/// The acknowledgment of a pushed delta. Items that are not listed were accepted and persisted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushOutcome {
    /// The delta's target version.
    pub to: ConfigPosition,
    /// The items of the delta that the node rejected.
    pub refused: Vec<ItemRefused>,
}

/// A message from a node to the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeFrame {
    /// The first frame, which identifies the node.
    Open(NodeOpen),
    /// A status report.
    Report(Box<Report>),
    /// The acknowledgment of a push.
    Outcome(PushOutcome),
    /// The node's config, in response to [`MasterFrame::Tell`].
    Held(Box<ClusterConfig>),
}

/// Permission to delete a removed replica (rule M5). It is valid in one epoch only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// The shard.
    pub shard: ShardId,
    /// The chain epoch in which the permission is valid. The node is not a member in it, and all
    /// members were in sync.
    pub epoch: Epoch,
}

/// A message from the leader to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MasterFrame {
    /// A config change.
    Push(crate::config::Delta),
    /// The delta history does not reach back far enough. The node must read the snapshot store or
    /// fetch the config.
    ReadSnapshot(ConfigPosition),
    /// A heartbeat, sent when there is nothing to push.
    Alive,
    /// A heartbeat with permission to delete these replicas.
    Delete(Vec<Deletion>),
    /// A query for the node's config, from masters that were restored from a backup and will resume
    /// in a generation above this one.
    Tell(Generation),
}
