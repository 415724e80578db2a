//! The health summary of a cluster, as `catena status` shows it.
//!
//! The summary is a pure function of a [`ClusterView`](super::ClusterView). It prefers the leader's
//! view, and falls back to each node's own report while the masters have no leader.
//!
//! Serialized, it is the output of `catena status --output json`, whose names and values are a
//! stable interface. The web console draws the same document.

mod chain;
mod standby;
mod summarize;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use catena_input::json::{JsonBytes, rfc3339};
use catena_proto::ids::ClusterId;
use catena_proto::wire;
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

pub use self::standby::StandbySummary;

/// The health of a whole cluster.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The cluster's ID.
    #[serde(rename = "cluster_id", serialize_with = "cluster_id")]
    pub cluster: ClusterId,
    /// The version of the newest config that any process holds.
    pub config_version: u64,
    /// The protocol level that every process supports. It rises at the end of an upgrade.
    pub level: u32,
    /// The health of the masters as a group.
    pub control_plane: ControlPlaneState,
    /// The obstacles to the bootstrap of a new cluster. Empty once it has chains.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waiting_for: Vec<String>,
    /// The masters, ordered by ID.
    pub masters: Vec<MasterSummary>,
    /// The nodes, ordered by ID.
    pub nodes: Vec<NodeSummary>,
    /// The chains, ordered by shard ID.
    pub chains: Vec<ChainSummary>,
    /// The active alarms of the leader and of the nodes.
    pub alarms: Vec<Alarm>,
    /// The names of the controllers that an operator has paused.
    pub paused_controllers: Vec<String>,
    /// The policy of automatic splitting, and the shards that are too large or hot. `None` without
    /// a leader. It is not serialized.
    #[serde(skip)]
    pub scaling: Option<wire::ScalingStatus>,
    /// The state of the continuous backup.
    pub backup: BackupSummary,
    /// The number of copies that a write needs.
    pub floor: FloorSummary,
    /// The lag of a standby, or the mode of a cluster after a switch; `None` in any other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<StandbySummary>,
}

/// The cluster's floor: the number of members that must have a write on disk before it is
/// acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct FloorSummary {
    /// The floor of every chain that has none of its own.
    pub min_copies: u32,
    /// False if the cluster has never had a floor, as after an upgrade from catena 0.5.
    pub is_set: bool,
    /// One sentence each if the floor is missing or lowered, and if chains are below theirs.
    pub warnings: Vec<String>,
}

/// The leader's verdict on whether a process may stop now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct StopSummary {
    /// The verdict.
    pub verdict: StopVerdict,
    /// The reason for a verdict other than yes.
    #[serde(rename = "why")]
    pub reason: String,
    /// The time until the process's permit to stop expires; `None` if it has none.
    #[serde(rename = "permit_left_ms", serialize_with = "millis")]
    pub permit_left: Option<Duration>,
}

impl From<&wire::StopResponse> for StopSummary {
    fn from(response: &wire::StopResponse) -> Self {
        let left_ms = Some(response.permit_left_ms).filter(|ms| *ms > 0);
        Self {
            verdict: match response.verdict() {
                wire::StopVerdict::Yes => StopVerdict::Yes,
                wire::StopVerdict::Never => StopVerdict::Never,
                wire::StopVerdict::No | wire::StopVerdict::Unspecified => StopVerdict::No,
            },
            reason: response.why.clone(),
            permit_left: left_ms.map(Duration::from_millis),
        }
    }
}

/// The state of the continuous backup of all shards, according to the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The worst state of any shard.
    pub state: BackupState,
    /// The latest Unix time in milliseconds to which every shard can be restored; `None` unless the
    /// state is current or stale.
    #[serde(rename = "restorable_until", serialize_with = "time")]
    pub restorable_until_ms: Option<u64>,
    /// The time that has passed since then.
    #[serde(rename = "age_ms", serialize_with = "millis")]
    pub age: Option<Duration>,
    /// The reason for the state, or a problem that may cause a worse one. Empty if there is none.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The health of one master.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct MasterSummary {
    /// The master's ID.
    pub id: u64,
    /// The master's gRPC address.
    pub addr: String,
    /// The Raft role (`leader`, `follower`, `candidate` or `learner`); `None` if it is down.
    #[serde(serialize_with = "or_down")]
    pub role: Option<String>,
    /// The Raft term; `None` if the master is down.
    pub term: Option<u64>,
    /// The index of the last applied Raft entry; `None` if the master is down.
    pub applied: Option<u64>,
    /// The reason why the master takes no part in the quorum. Empty if it is healthy.
    #[serde(rename = "why")]
    pub reason: String,
    /// Whether the master may stop now; `None` without a leader.
    #[serde(rename = "may_stop")]
    pub stop: Option<StopSummary>,
}

/// The health of one node, and the state of config propagation to it.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct NodeSummary {
    /// The node's ID.
    pub id: u64,
    /// The node's gRPC address.
    pub addr: String,
    /// The node's incarnation, which identifies one run of its process.
    pub incarnation: Option<u64>,
    /// The node's state according to the leader, such as `up`, `suspect` or `draining`. Without a
    /// leader, it is `up` if the node responded, else `down`.
    pub state: String,
    /// The node's failure domain. Empty if it has none.
    pub zone: String,
    /// The version of the node's binary; `None` if the node is down.
    #[serde(rename = "program")]
    pub version: Option<String>,
    /// The newest config version that the leader has sent to the node; `None` if unknown.
    #[serde(serialize_with = "or_zero")]
    pub sent_version: Option<u64>,
    /// The newest config version that the node has accepted and persisted.
    pub acked_version: Option<u64>,
    /// The config version in effect on the node; `None` while one of its replicas has not entered
    /// the epoch that this config assigns.
    pub effective_version: Option<u64>,
    /// The source of the node's config, such as `disk`.
    pub config_source: Option<String>,
    /// The disk space alarm; `None` if the node has enough space or is down.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskState>,
    /// The reason for the state, or another problem of the node. Empty if there is none.
    #[serde(rename = "why")]
    pub reason: String,
    /// The version of the cluster settings that the node uses.
    #[serde(skip)]
    pub settings_version: Option<u64>,
    /// The time since the leader last received a report from the node.
    #[serde(skip)]
    pub report_age: Option<Duration>,
    /// The last config item that the node refused, with the reason. Empty if there is none.
    #[serde(skip)]
    pub refusal: String,
    /// The masters' trust in the node: `healthy`, `slow`, `stalled`, `evicted` or `probation`. `None`
    /// without a leader, and for a silent node without a penalty.
    pub health: Option<String>,
    /// Whether the node may stop now; `None` without a leader.
    #[serde(rename = "may_stop")]
    pub stop: Option<StopSummary>,
}

/// The health of one shard's chain.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ChainSummary {
    /// The shard's ID.
    pub shard: u64,
    /// The first key of the shard's range.
    #[serde(serialize_with = "key")]
    pub start: Bytes,
    /// The exclusive end of the range; `None` for the last shard.
    #[serde(serialize_with = "end_key")]
    pub end: Option<Bytes>,
    /// The size on the largest member, the head's writes and the reads of all members. `None` if
    /// the head is down, and for up to two seconds after a split or a change of head.
    #[serde(flatten, serialize_with = "usage")]
    pub usage: Option<wire::ShardUsage>,
    /// The newest epoch of this chain that any node or master knows.
    pub epoch: u64,
    /// The chain's health.
    pub state: ChainState,
    /// The members, head first.
    pub members: Vec<MemberSummary>,
    /// The learners, which are catching up in order to join.
    pub learners: Vec<LearnerSummary>,
    /// The most severe reason for the state. Usually empty for a healthy chain.
    #[serde(rename = "why")]
    pub reason: String,
    /// The number of members that are in sync and running.
    pub copies: u32,
    /// The desired number of members; `None` without a leader.
    #[serde(rename = "replicas")]
    pub replicas_wanted: Option<u32>,
    /// The chain's floor: the number of members that must have a write on disk.
    pub min_copies: u32,
    /// True if the chain is below its floor, and so refuses writes.
    #[serde(rename = "below_floor")]
    pub is_below_floor: bool,
}

/// One member of a chain.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct MemberSummary {
    /// The node's ID.
    pub node: u64,
    /// The member's position in the chain.
    pub role: MemberRole,
    /// The replica's own status; `None` if the node is down or has no replica of the shard.
    #[serde(flatten, serialize_with = "replica")]
    pub replica: Option<wire::ReplicaStatus>,
}

impl MemberSummary {
    /// Returns true if the replica responded and is in sync.
    #[must_use]
    pub fn is_in_sync(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.in_sync)
    }

    /// Returns the epoch that the replica is in, if it responded.
    #[must_use]
    pub fn epoch(&self) -> Option<u64> {
        Some(self.replica.as_ref()?.chain.as_ref()?.epoch)
    }
}

/// One learner of a chain.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct LearnerSummary {
    /// The node's ID.
    pub node: u64,
    /// The fraction of the shard that the learner has, from 0 to 1; `None` if unknown.
    pub progress: Option<f64>,
    /// The transfer rate and remaining time, while the learner is behind.
    #[serde(
        skip_serializing_if = "Option::is_none",
        serialize_with = "catching_up"
    )]
    pub catching_up: Option<wire::CatchingUp>,
}

/// A condition that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Alarm {
    /// The stable name, such as `DISK_FULL`.
    pub name: String,
    /// The Unix time in milliseconds at which the alarm was raised, if the process reports it.
    #[serde(rename = "since", serialize_with = "time")]
    pub since_ms: Option<u64>,
    /// A human-readable description.
    pub detail: String,
}

/// Defines an enum whose variants have stable names, with `as_str` and `Display`.
macro_rules! named_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)*
        }

        impl $name {
            /// Returns the stable lowercase name that `catena status --output json` prints.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}

named_enum! {
    /// The health of the masters as a group. Reads and writes do not depend on it.
    ControlPlaneState {
        /// There is a leader, and it reaches every master.
        Healthy = "healthy",
        /// There is a leader, but a master is down or partitioned from it.
        Degraded = "degraded",
        /// No leader with a majority responded, so no failover or other change is possible.
        Unreachable = "unreachable",
    }
}

named_enum! {
    /// The health of a chain.
    ChainState {
        /// Every member is in sync and serves requests.
        Healthy = "healthy",
        /// The chain has too few members, or one is out of sync, serves no reads or has a full
        /// disk.
        Degraded = "degraded",
        /// The chain is being created, or a member has not entered the newest epoch.
        Reconfiguring = "reconfiguring",
        /// Writes cannot commit: a member is down or fenced, or no member has the data.
        Blocked = "blocked",
    }
}

named_enum! {
    /// The position of a member in its chain.
    MemberRole {
        /// The only member, which is both head and tail.
        Solo = "solo",
        /// The first member, which orders writes.
        Head = "head",
        /// A member between head and tail.
        Middle = "middle",
        /// The last member.
        Tail = "tail",
    }
}

named_enum! {
    /// The severity of a node's disk space alarm.
    DiskState {
        /// Free space is below the warning threshold.
        Low = "low",
        /// The node refuses writes for lack of space.
        Full = "full",
    }
}

named_enum! {
    /// The state of a cluster's continuous backup.
    BackupState {
        /// No node has a `backup_store`.
        Off = "none",
        /// Every shard can be restored to a recent time.
        Current = "current",
        /// A shard's backup is older than `backup_max_age`.
        Stale = "stale",
        /// A shard has nothing to restore from, or its tail has no `backup_store`.
        Incomplete = "incomplete",
        /// No node reports on some shard, because its tail is down.
        Unknown = "unknown",
    }
}

named_enum! {
    /// Whether a process may stop now.
    StopVerdict {
        /// The process may stop.
        Yes = "yes",
        /// The process must not stop now.
        No = "no",
        /// The cluster is too small for a yes, so waiting is useless.
        Never = "never",
    }
}

fn cluster_id<S: Serializer>(id: &ClusterId, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(id)
}

fn key<S: Serializer>(key: &Bytes, to: S) -> Result<S::Ok, S::Error> {
    JsonBytes::from(&key[..]).serialize(to)
}

fn end_key<S: Serializer>(key: &Option<Bytes>, to: S) -> Result<S::Ok, S::Error> {
    key.as_deref().map(JsonBytes::from).serialize(to)
}

fn time<S: Serializer>(unix_ms: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    unix_ms.and_then(rfc3339).serialize(to)
}

fn millis<S: Serializer>(span: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
    span.map(|span| span.as_millis()).serialize(to)
}

fn or_zero<S: Serializer>(number: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_u64(number.unwrap_or(0))
}

fn or_down<S: Serializer>(role: &Option<String>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(role.as_deref().unwrap_or("down"))
}

/// Writes the size and the request rates of a shard, which are null while they are unknown.
fn usage<S: Serializer>(usage: &Option<wire::ShardUsage>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_map([
        ("bytes", usage.map(|usage| usage.bytes)),
        ("writes_per_s", usage.map(|usage| usage.writes_per_s)),
        ("reads_per_s", usage.map(|usage| usage.reads_per_s)),
    ])
}

/// Writes the positions of a member, which are null if it does not respond.
fn replica<S: Serializer>(replica: &Option<wire::ReplicaStatus>, to: S) -> Result<S::Ok, S::Error> {
    let (replica, mut map) = (replica.as_ref(), to.serialize_map(None)?);
    map.serialize_entry("in_sync", &replica.is_some_and(|replica| replica.in_sync))?;
    map.serialize_entry("last_seq", &replica.map(|replica| replica.last_seq))?;
    map.serialize_entry("commit_seq", &replica.map(|replica| replica.commit_seq))?;
    if let Some(progress) = replica.and_then(|replica| replica.catching_up) {
        map.serialize_entry("catching_up", &CatchingUp(progress))?;
    }
    map.end()
}

fn catching_up<S: Serializer>(
    progress: &Option<wire::CatchingUp>,
    to: S,
) -> Result<S::Ok, S::Error> {
    progress.map(CatchingUp).serialize(to)
}

/// The progress of a replica that is behind.
struct CatchingUp(wire::CatchingUp);

impl Serialize for CatchingUp {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map([
            ("bytes", Some(self.0.bytes)),
            ("all_bytes", self.0.all_bytes),
            ("bytes_per_s", Some(self.0.bytes_per_s)),
            ("left_ms", self.0.left_ms),
        ])
    }
}
