//! The `Load` service: who causes this node's load, and closing their connections.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use catena_proto::access::Identity;
use catena_proto::range::{KeyRange, covers};
use catena_proto::wire::disconnect_request::Target;
use catena_proto::wire::{self, load_server::LoadServer};
use catena_security::Caller;
use catena_shares::load::{Api, Client, Key, Load, Rate, SlowRequest};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use crate::runtime::base::identity::NodeIdentity;
use crate::runtime::server::unary::kv::invalid;
use crate::runtime::state::misrouted::check_cluster_id;

const LIMIT_MAX: u32 = 100;
/// The age up to which a slow request is reported.
const SLOW_AGE_MAX: Duration = Duration::from_secs(60);

/// The `Load` service.
pub(crate) struct LoadService {
    identity: NodeIdentity,
    /// Locked while a report is made, so that any number of callers take one thread.
    load: Arc<Mutex<Arc<Load>>>,
}

impl LoadService {
    pub(crate) fn server(identity: NodeIdentity, load: Arc<Load>) -> LoadServer<Self> {
        let load = Arc::new(Mutex::new(load));
        LoadServer::new(Self { identity, load })
    }

    fn check(&self, cluster_id: &Bytes) -> Result<(), Status> {
        check_cluster_id(self.identity.cluster, cluster_id).map_err(|why| why.to_status())
    }
}

#[tonic::async_trait]
impl wire::load_server::Load for LoadService {
    async fn top(
        &self,
        request: Request<wire::TopRequest>,
    ) -> Result<Response<wire::TopResponse>, Status> {
        let (caller, request) = (Caller::of(&request), request.into_inner());
        self.check(&request.cluster_id)?;
        let load = Arc::clone(&self.load).lock_owned().await;
        let readable = match caller.identity() {
            // A node may act for any user. Its console checks the grants of each viewer.
            Some(Identity::Node(_)) => vec![KeyRange::all()],
            _ => caller.readable(&KeyRange::all()),
        };
        let limit = request.limit.min(LIMIT_MAX) as usize;
        let top = tokio::task::spawn_blocking(move || top(&load, limit, &readable)).await;
        Ok(Response::new(wire::TopResponse {
            node_id: self.identity.node.get(),
            ..top.map_err(|_| Status::unavailable("the node is stopping"))?
        }))
    }

    async fn disconnect(
        &self,
        request: Request<wire::DisconnectRequest>,
    ) -> Result<Response<wire::DisconnectResponse>, Status> {
        let own = catena_transport::remote_of(request.extensions()).map(|own| own.connection);
        let (caller, request) = (Caller::of(&request), request.into_inner());
        self.check(&request.cluster_id)?;
        let closed = match &request.target {
            Some(Target::Connection(number)) if Some(*number) == own => 0,
            Some(Target::Connection(number)) => catena_transport::disconnect(*number).into(),
            Some(Target::User(user)) => {
                catena_transport::disconnect_user(&user.parse().map_err(invalid)?, own) as u64
            }
            None => return Err(invalid("`target` is missing: name a connection or a user")),
        };
        let by = caller.identity().map(Identity::to_string);
        tracing::info!(by, which = ?request.target, closed, "disconnected clients");
        Ok(Response::new(wire::DisconnectResponse { closed }))
    }
}

fn top(load: &Load, limit: usize, readable: &[KeyRange]) -> wire::TopResponse {
    let may_show = |key: &Key| covers(readable, key.row(), key.is_partial);
    let report = load.report(limit, may_show);
    let entry = |key, client, rate: &Rate| wire::TopEntry {
        key,
        client,
        requests_per_s: rate.requests,
        bytes_per_s: rate.bytes,
    };
    let of_key = |(key, rate): &(Key, Rate)| entry(Some(wire_key(key)), None, rate);
    let of_client = |(client, rate): &(Client, Rate)| entry(None, Some(wire_client(client)), rate);
    let mut slow = Api::ALL.map(|api| load.slow_requests(api)).concat();
    slow.retain(|request| request.ended.elapsed().unwrap_or_default() <= SLOW_AGE_MAX);
    slow.sort_by_key(|request| Reverse(request.stages.total()));
    slow.truncate(limit);
    let mut has_hidden_keys = report.has_hidden_keys;
    for request in &mut slow {
        has_hidden_keys |= request.keys.extract_if(.., |key| !may_show(key)).count() > 0;
    }
    wire::TopResponse {
        node_id: 0,
        requests_per_s: report.total.requests,
        bytes_per_s: report.total.bytes,
        keys: report.keys.iter().map(of_key).collect(),
        prefixes: report.prefixes.iter().map(of_key).collect(),
        users: report.users.iter().map(of_client).collect(),
        connections: report.connections.iter().map(of_client).collect(),
        slowest: slow.iter().map(wire_request).collect(),
        has_hidden_keys,
    }
}

fn wire_key(key: &Key) -> wire::TopKey {
    wire::TopKey {
        api: key.api.name().into(),
        row: Bytes::copy_from_slice(key.row()),
        name_offset: key.name_offset.into(),
        partial: key.is_partial,
    }
}

fn wire_client(client: &Client) -> wire::TopClient {
    wire::TopClient {
        api: client.api.name().into(),
        connection: client.remote.connection,
        address: client.remote.address.to_string(),
        user: client.user.as_str().into(),
        name: client.name.as_str().into(),
    }
}

fn wire_request(request: &SlowRequest) -> wire::SlowRequest {
    let stage = |(name, us): (&str, u32)| wire::RequestStage {
        name: name.into(),
        duration_us: us.into(),
    };
    let ended = request.ended.duration_since(UNIX_EPOCH);
    wire::SlowRequest {
        client: Some(wire_client(&request.client)),
        operation: request.operation.into(),
        keys: request.keys.iter().map(wire_key).collect(),
        ended_ms: ended.map_or(0, |since| since.as_millis() as u64),
        stages: request.stages.spent_us().map(stage).collect(),
    }
}
