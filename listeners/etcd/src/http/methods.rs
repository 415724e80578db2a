//! The methods of the API, their paths, and what to use in place of the others.

use crate::auth::AuthMethod;

/// A method that the listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
    Compact,
    Watch,
    LeaseGrant,
    LeaseRevoke,
    LeaseKeepAlive,
    LeaseTimeToLive,
    LeaseLeases,
    MemberList,
    Alarm,
    Status,
    Defragment,
    Hash,
    HashKv,
    Authenticate,
    Auth(AuthMethod),
    Lock,
    Unlock,
    Campaign,
    Proclaim,
    Leader,
    Observe,
    Resign,
}

/// A method with its names.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) method: Method,
    /// The service, with its package.
    pub(super) service: &'static str,
    pub(super) name: &'static str,
    /// The path in the JSON gateway, below the version.
    json: &'static str,
}

macro_rules! routes {
    ($($service:literal $method:ident $json:literal,)* @users $($auth:ident $path:literal,)*) => {
        &[$(Route {
            method: routes!(@method $method),
            service: $service,
            name: stringify!($method),
            json: $json,
        },)* $(Route {
            method: Method::Auth(AuthMethod::$auth),
            service: "etcdserverpb.Auth",
            name: stringify!($auth),
            json: $path,
        },)*]
    };
    (@method HashKV) => { Method::HashKv };
    (@method $method:ident) => { Method::$method };
}

pub(super) const ROUTES: &[Route] = routes![
    "etcdserverpb.KV" Range "kv/range",
    "etcdserverpb.KV" Txn "kv/txn",
    "etcdserverpb.KV" Put "kv/put",
    "etcdserverpb.KV" DeleteRange "kv/deleterange",
    "etcdserverpb.KV" Compact "kv/compaction",
    "etcdserverpb.Watch" Watch "watch",
    "etcdserverpb.Lease" LeaseGrant "lease/grant",
    "etcdserverpb.Lease" LeaseRevoke "lease/revoke",
    "etcdserverpb.Lease" LeaseKeepAlive "lease/keepalive",
    "etcdserverpb.Lease" LeaseTimeToLive "lease/timetolive",
    "etcdserverpb.Lease" LeaseLeases "lease/leases",
    "etcdserverpb.Cluster" MemberList "cluster/member/list",
    "etcdserverpb.Maintenance" Alarm "maintenance/alarm",
    "etcdserverpb.Maintenance" Status "maintenance/status",
    "etcdserverpb.Maintenance" Defragment "maintenance/defragment",
    "etcdserverpb.Maintenance" Hash "maintenance/hash",
    "etcdserverpb.Maintenance" HashKV "maintenance/hashkv",
    "etcdserverpb.Auth" Authenticate "auth/authenticate",
    "v3lockpb.Lock" Lock "lock/lock",
    "v3lockpb.Lock" Unlock "lock/unlock",
    "v3electionpb.Election" Campaign "election/campaign",
    "v3electionpb.Election" Proclaim "election/proclaim",
    "v3electionpb.Election" Leader "election/leader",
    "v3electionpb.Election" Observe "election/observe",
    "v3electionpb.Election" Resign "election/resign",
    @users
    AuthEnable "auth/enable",
    AuthDisable "auth/disable",
    AuthStatus "auth/status",
    UserAdd "auth/user/add",
    UserGet "auth/user/get",
    UserList "auth/user/list",
    UserDelete "auth/user/delete",
    UserChangePassword "auth/user/changepw",
    UserGrantRole "auth/user/grant",
    UserRevokeRole "auth/user/revoke",
    RoleAdd "auth/role/add",
    RoleGet "auth/role/get",
    RoleList "auth/role/list",
    RoleDelete "auth/role/delete",
    RoleGrantPermission "auth/role/grant",
    RoleRevokePermission "auth/role/revoke",
];

/// Parts of lowercase paths, each with the advice for a method that has it. The first match counts.
const ADVICE: &[(&str, &str)] = &[
    (
        "catena.v1.",
        "this is the port for etcd clients: use the node's `listen` address",
    ),
    (
        "snapshot",
        "use `catena backup` or `catena export` in place of a snapshot",
    ),
    (
        "member",
        "use `catena add-host` and `catena node` to change the members",
    ),
    (
        "downgrade",
        "`catena version` and docs/operations/upgrades.md describe upgrades",
    ),
    ("leader", "use `catena chain` to change the head of a chain"),
    ("rangestream", "use `Range`, or `catena scan`"),
];

impl Method {
    pub(super) const fn is_stream(self) -> bool {
        matches!(self, Self::Watch | Self::LeaseKeepAlive | Self::Observe)
    }

    /// Returns true if a request can hold values or many keys.
    pub(super) const fn may_be_large(self) -> bool {
        matches!(
            self,
            Self::Range
                | Self::Put
                | Self::DeleteRange
                | Self::Txn
                | Self::Campaign
                | Self::Proclaim
        )
    }
}

pub(super) fn grpc_route(path: &str) -> Option<&'static Route> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    ROUTES
        .iter()
        .find(|route| route.name == name && route.service == service)
}

pub(super) fn json_route(path: &str) -> Option<&'static Route> {
    let (version, path) = path.strip_prefix('/')?.split_once('/')?;
    // Three of the lease methods also have an older path below `kv`.
    let old = path
        .strip_prefix("kv/")
        .filter(|path| path.starts_with("lease/"));
    let route = ROUTES
        .iter()
        .find(|route| route.json == old.unwrap_or(path))?;
    matches!(version, "v3" | "v3beta" | "v3alpha").then_some(route)
}

/// Returns the error message for a path that the listener does not serve.
pub(super) fn advice(path: &str) -> String {
    let lowercase = path.to_ascii_lowercase();
    let advice = ADVICE.iter().find(|(part, _)| lowercase.contains(part));
    let advice = match advice {
        _ if path.starts_with("/v2") => "use etcd's v3 API",
        Some((_, advice)) => advice,
        None => "see `catena --help` and docs/guide/etcd.md",
    };
    let path = &path[..path.floor_char_boundary(128)];
    format!("{path} is not supported: {advice}")
}
