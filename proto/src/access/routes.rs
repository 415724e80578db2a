//! The identities that may call each gRPC method and HTTP path. With TLS on, a route that is not
//! listed here is refused.

use super::{Identity, Rights};

/// The callers that a route admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Anyone, also in plaintext. For health probes.
    Open,
    /// Any authenticated caller.
    Authenticated,
    /// A user or admin, directly or through a forwarding node, and a node with
    /// [`crate::listener_rows::listener_rights`]. The handler checks the keys.
    Data,
    /// As `Monitor`, and also nodes and masters, which detect duplicates and serve the console.
    Status,
    /// An admin, or a user with the role `monitor`.
    Monitor,
    /// An admin.
    Admin,
    /// An admin, in every authorization mode. Otherwise anyone could create a user before
    /// authorization is enforced, and keep it afterwards.
    AccessAdmin,
    /// A node. Plaintext is accepted until TLS is required.
    Node,
    /// A node, and never in plaintext.
    NodeOverTls,
    /// A master. Plaintext is accepted until TLS is required.
    Master,
    /// An admin, a node or a master. The handler checks that a process acts only for itself.
    AdminOrProcess,
}

impl Rule {
    /// Returns true if the rule admits an authenticated caller.
    #[must_use]
    pub const fn admits(self, identity: &Identity, rights: &Rights) -> bool {
        match self {
            Self::Open | Self::Authenticated => true,
            Self::Data => !identity.is_process() || rights.has_grants(),
            Self::Status => identity.is_process() || rights.is_monitor(),
            Self::Monitor => rights.is_monitor(),
            Self::Admin | Self::AccessAdmin => rights.is_admin(),
            Self::Node | Self::NodeOverTls => matches!(identity, Identity::Node(_)),
            Self::Master => matches!(identity, Identity::Master(_)),
            Self::AdminOrProcess => identity.is_process() || rights.is_admin(),
        }
    }

    /// Describes the callers that the rule admits, for refusals and the manual.
    #[must_use]
    pub const fn callers(self) -> &'static str {
        match self {
            Self::Open => "anyone",
            Self::Authenticated => "any authenticated caller",
            Self::Data => "a user or an admin",
            Self::Status => "the role `monitor`, an admin, a node or a master",
            Self::Monitor => "the role `monitor` or an admin",
            Self::Admin | Self::AccessAdmin => "an admin",
            Self::Node | Self::NodeOverTls => "a node",
            Self::Master => "a master",
            Self::AdminOrProcess => "an admin, a node or a master",
        }
    }
}

/// A gRPC method and its rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The HTTP/2 path of the method.
    pub path: &'static str,
    /// The callers that may use it.
    pub rule: Rule,
    /// True if the response is a stream, which a revocation ends. A unary call runs to its end, so
    /// that a write is never reported as refused after it has happened.
    pub is_stream: bool,
}

macro_rules! routes {
    ($($path:literal $rule:ident $($stream:ident)?;)*) => {
        /// All gRPC methods that nodes and masters serve.
        pub const GRPC_ROUTES: &[Route] = &[$(routes!(@route $path $rule $($stream)?),)*];

        /// Returns the route of a gRPC path.
        #[must_use]
        pub fn grpc_route(path: &str) -> Option<Route> {
            match path {
                $($path => Some(routes!(@route $path $rule $($stream)?)),)*
                _ => None,
            }
        }
    };
    (@route $path:literal $rule:ident) => {
        Route { path: $path, rule: Rule::$rule, is_stream: false }
    };
    (@route $path:literal $rule:ident stream) => {
        Route { path: $path, rule: Rule::$rule, is_stream: true }
    };
}

routes! {
    "/catena.v1.KvStream/Pipe" Data stream;
    "/catena.v1.Kv/Get" Data;
    "/catena.v1.Kv/Put" Data;
    "/catena.v1.Kv/Delete" Data;
    "/catena.v1.Kv/CompareAndSwap" Data;
    "/catena.v1.Kv/Increment" Data;
    "/catena.v1.Kv/Append" Data;
    "/catena.v1.Kv/Batch" Data;
    "/catena.v1.Kv/GetMany" Data;
    "/catena.v1.Kv/DeleteRange" Data;
    "/catena.v1.Kv/Scan" Data stream;
    "/catena.v1.Kv/Watch" Data stream;
    "/catena.v1.Kv/OpenSession" Data;
    "/catena.v1.Kv/CloseSession" Data;
    "/catena.v1.Kv/Routes" Authenticated;
    "/catena.v1.Discovery/ListNodes" Authenticated;
    "/catena.v1.Auth/WhoAmI" Authenticated;
    "/catena.v1.Auth/SecurityStatus" Monitor;
    "/catena.v1.Admin/NodeStatus" Status;
    "/catena.v1.Admin/MasterStatus" Status;
    "/catena.v1.Admin/MeasureReplicas" Monitor;
    "/catena.v1.Admin/Why" Status;
    "/catena.v1.Admin/Events" Status stream;
    "/catena.v1.Admin/ListSettings" Monitor;
    "/catena.v1.Admin/RolloutStatus" Status;
    "/catena.v1.Admin/ChangeChain" Admin;
    "/catena.v1.Admin/ChangeNode" Admin;
    "/catena.v1.Admin/SwitchController" Admin;
    "/catena.v1.Admin/ChangeSettings" Admin;
    "/catena.v1.Admin/ChangeMasters" Admin;
    "/catena.v1.Admin/ThawMasters" Admin;
    "/catena.v1.Admin/Backup" Admin stream;
    "/catena.v1.Admin/ChangeRollout" Admin;
    "/catena.v1.Load/Top" Status;
    "/catena.v1.Load/Disconnect" Admin;
    "/catena.v1.Copies/SetMinCopies" Admin;
    "/catena.v1.Copies/SetReplicas" Admin;
    "/catena.v1.Quotas/ChangeQuota" AdminOrProcess;
    "/catena.v1.Quotas/ListQuotas" Status;
    "/catena.v1.Stops/CheckStop" Status;
    "/catena.v1.Stops/TakeStopPermit" AdminOrProcess;
    "/catena.v1.Stops/ReleaseStopPermit" AdminOrProcess;
    "/catena.v1.Scaling/GetScaling" Status;
    "/catena.v1.Scaling/ChangeScaling" Admin;
    "/catena.v1.Maintenance/Compact" Admin stream;
    "/catena.v1.Maintenance/SampleShard" Admin;
    "/catena.v1.Recovery/ListPrepares" Admin;
    "/catena.v1.Recovery/FindCommits" Admin;
    "/catena.v1.Recovery/DeliverCommits" Admin;
    "/catena.v1.Shards/SplitShard" Admin;
    "/catena.v1.Shards/MergeShards" Admin;
    "/catena.v1.Shards/ListKeepTogether" Monitor;
    "/catena.v1.Shards/ChangeKeepTogether" Admin;
    "/catena.v1.Turns/Take" Data;
    "/catena.v1.Restore/RaiseVersions" Admin;
    "/catena.v1.Restore/LoadRows" Admin;
    "/catena.v1.Restore/MirrorRows" Admin;
    "/catena.v1.Standby/SetStandby" Admin;
    "/catena.v1.Audit/RecordOperation" Data;
    "/catena.v1.AuditLog/AppendOperation" Node;
    "/catena.v1.Access/AccessVersions" Monitor;
    "/catena.v1.Access/GetAccess" AccessAdmin;
    "/catena.v1.Access/ChangeAccess" AccessAdmin;
    "/catena.v1.Accounts/ChangeAccount" AccessAdmin;
    "/catena.v1.Accounts/RelayAccountChange" NodeOverTls;
    "/catena.v1.AccessSync/Exchange" NodeOverTls stream;
    "/catena.v1.Chain/Link" Node;
    "/catena.v1.Chain/Compare" Node;
    "/catena.v1.Chain/FetchRow" Node;
    "/catena.v1.History/List" Node;
    "/catena.v1.History/Read" Node;
    "/catena.v1.Recency/IdleTimes" Node;
    "/catena.v1.Sentinels/Probe" Node;
    "/catena.v1.Shares/ReportLightClient" Node;
    "/catena.v1.Shares/ReportSharedRequests" Node;
    "/catena.v1.Usage/Exchange" Node;
    "/catena.v1.Snapshots/Hold" Node stream;
    "/catena.v1.Control/Subscribe" Node stream;
    "/catena.v1.Control/FetchConfig" Node;
    "/catena.v1.Relay/Tunnel" Master stream;
    "/catena.v1.Relay/Probe" Master;
    "/catena.v1.Raft/Append" Master;
    "/catena.v1.Raft/AppendStream" Master stream;
    "/catena.v1.Raft/Vote" Master;
    "/catena.v1.Raft/PreVote" Master;
    "/catena.v1.Raft/Ping" Master;
    "/catena.v1.Raft/FetchLog" Master stream;
    "/catena.v1.Raft/InstallSnapshot" Master;
    "/catena.v1.Raft/Introduce" Master;
    "/catena.v1.Raft/TakeOver" Master;
    "/grpc.health.v1.Health/Check" Open;
    "/grpc.health.v1.Health/Watch" Open stream;
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo" Authenticated stream;
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo" Authenticated stream;
}

/// Returns the rule of a path on the HTTP port.
#[must_use]
pub fn http_rule(path: &str) -> Option<Rule> {
    match path {
        "/livez" | "/readyz" => Some(Rule::Open),
        "/metrics" | "/may-stop" => Some(Rule::Monitor),
        "/may-stop/permit" => Some(Rule::Admin),
        _ if is_console_path(path) => Some(Rule::Monitor),
        _ if path.starts_with("/debug/") => Some(Rule::Admin),
        _ => None,
    }
}

/// Returns true if a path on the HTTP port belongs to the web console.
#[must_use]
pub fn is_console_path(path: &str) -> bool {
    path == "/" || path.starts_with("/console/")
}
