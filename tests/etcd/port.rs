//! A gRPC client of one port for etcd clients. It repeats no call, so that tests see every error.

use std::any::type_name;
use std::fmt::Debug;
use std::net::SocketAddr;

use catena_etcd::wire::auth_client::AuthClient;
use catena_etcd::wire::cluster_client::ClusterClient;
use catena_etcd::wire::election_client::ElectionClient;
use catena_etcd::wire::kv_client::KvClient;
use catena_etcd::wire::lease_client::LeaseClient;
use catena_etcd::wire::lock_client::LockClient;
use catena_etcd::wire::maintenance_client::MaintenanceClient;
use catena_etcd::wire::request_op::Request;
use catena_etcd::wire::watch_client::WatchClient;
use catena_etcd::wire::watch_request::RequestUnion;
use catena_etcd::wire::{
    Event, WatchCreateRequest, WatchRequest, WatchResponse, {self},
};
use catena_testkit::{eventually, eventually_some, soon};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::BoxFuture;
use tonic::{Code, Status, Streaming};

use crate::etcd::requests::{get, get_at, put, txn, watch};
use crate::harness::Cluster;
use crate::security::client::{Authenticated, Credentials};

pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// The code and the text of an error.
pub(crate) type Failure = (Code, String);

fn failure(status: Status) -> Failure {
    (status.code(), status.message().to_owned())
}

/// The request of a unary call.
pub(crate) trait Unary: Clone {
    type Response: Debug + PartialEq;

    fn send(self, channel: Authenticated) -> BoxFuture<'static, Result<Self::Response, Status>>;
}

macro_rules! unary {
    ($($client:ident $method:ident $request:ident $response:ident,)*) => {$(
        impl Unary for wire::$request {
            type Response = wire::$response;

            fn send(
                self,
                channel: Authenticated,
            ) -> BoxFuture<'static, Result<Self::Response, Status>> {
                let mut client = $client::new(channel).max_decoding_message_size(usize::MAX);
                Box::pin(async move { Ok(client.$method(self).await?.into_inner()) })
            }
        }
    )*};
}

unary! {
    KvClient range RangeRequest RangeResponse,
    KvClient put PutRequest PutResponse,
    KvClient delete_range DeleteRangeRequest DeleteRangeResponse,
    KvClient txn TxnRequest TxnResponse,
    KvClient compact CompactionRequest CompactionResponse,
    LeaseClient lease_grant LeaseGrantRequest LeaseGrantResponse,
    LeaseClient lease_revoke LeaseRevokeRequest LeaseRevokeResponse,
    LeaseClient lease_time_to_live LeaseTimeToLiveRequest LeaseTimeToLiveResponse,
    LeaseClient lease_leases LeaseLeasesRequest LeaseLeasesResponse,
    ClusterClient member_list MemberListRequest MemberListResponse,
    MaintenanceClient status StatusRequest StatusResponse,
    MaintenanceClient alarm AlarmRequest AlarmResponse,
    MaintenanceClient defragment DefragmentRequest DefragmentResponse,
    AuthClient authenticate AuthenticateRequest AuthenticateResponse,
    MaintenanceClient hash HashRequest HashResponse,
    MaintenanceClient hash_kv HashKvRequest HashKvResponse,
    AuthClient auth_enable AuthEnableRequest AuthChangeResponse,
    AuthClient auth_disable AuthDisableRequest AuthChangeResponse,
    AuthClient auth_status AuthStatusRequest AuthStatusResponse,
    AuthClient user_add AuthUserAddRequest AuthChangeResponse,
    AuthClient user_get AuthUserGetRequest AuthRolesResponse,
    AuthClient user_list AuthUserListRequest AuthUserListResponse,
    AuthClient user_delete AuthUserDeleteRequest AuthChangeResponse,
    AuthClient user_change_password AuthUserChangePasswordRequest AuthChangeResponse,
    AuthClient user_grant_role AuthUserGrantRoleRequest AuthChangeResponse,
    AuthClient user_revoke_role AuthUserRevokeRoleRequest AuthChangeResponse,
    AuthClient role_add AuthRoleAddRequest AuthChangeResponse,
    AuthClient role_get AuthRoleGetRequest AuthRoleGetResponse,
    AuthClient role_list AuthRoleListRequest AuthRolesResponse,
    AuthClient role_delete AuthRoleDeleteRequest AuthChangeResponse,
    AuthClient role_grant_permission AuthRoleGrantPermissionRequest AuthChangeResponse,
    AuthClient role_revoke_permission AuthRoleRevokePermissionRequest AuthChangeResponse,
    LockClient lock LockRequest LockResponse,
    LockClient unlock UnlockRequest UnlockResponse,
    ElectionClient campaign CampaignRequest CampaignResponse,
    ElectionClient proclaim ProclaimRequest ProclaimResponse,
    ElectionClient leader LeaderRequest LeaderResponse,
    ElectionClient resign ResignRequest ResignResponse,
}

/// One connection, which clones share. It is opened again when needed.
#[derive(Clone)]
pub(crate) struct Port(pub(crate) Authenticated);

pub(crate) fn address(cluster: &Cluster, node: u64) -> SocketAddr {
    cluster.node(node).etcd.expect("a port for etcd clients")
}

pub(crate) fn revision(header: Option<wire::ResponseHeader>) -> i64 {
    header.expect("a header").revision
}

/// Returns a value of this length that differs from those of nearby numbers.
pub(crate) fn value_of(number: usize, bytes: usize) -> Vec<u8> {
    vec![(number % 251) as u8; bytes]
}

impl Port {
    pub(crate) fn at(addr: SocketAddr, credentials: &Credentials) -> Self {
        Self(credentials.channel(&addr.to_string()))
    }

    /// Returns a plaintext connection to a node, once its listener serves.
    pub(crate) async fn of(cluster: &Cluster, node: u64) -> Self {
        let port = Self::at(address(cluster, node), &Credentials::default());
        port.once_served(get("any")).await;
        port
    }

    pub(crate) async fn call<R: Unary>(&self, request: R) -> Result<R::Response, Failure> {
        let response = soon("a call ends", request.send(self.0.clone())).await;
        response.map_err(failure)
    }

    pub(crate) async fn ok<R: Unary>(&self, request: R) -> R::Response {
        let response = self.call(request).await;
        response.unwrap_or_else(|error| panic!("{}: {error:?}", type_name::<R>()))
    }

    /// Asserts that a call fails with `code` and a text that contains `part`.
    pub(crate) async fn refuses<R: Unary>(&self, request: R, code: Code, part: &str) {
        let error = self.call(request).await.err();
        let is_expected = |error: &Failure| error.0 == code && error.1.contains(part);
        assert!(
            error.as_ref().is_some_and(is_expected),
            "{}: expected {code:?} with {part:?}, got {error:?}",
            type_name::<R>()
        );
    }

    /// Repeats a call until it succeeds.
    pub(crate) async fn once_served<R: Unary>(&self, request: R) -> R::Response {
        let attempt = async || {
            let response = self.call(request.clone()).await;
            response.inspect_err(|error| eprintln!("{error:?}")).ok()
        };
        eventually_some("the listener serves", attempt).await
    }

    /// Repeats a call until it fails with a text that contains `part`, and returns the code.
    pub(crate) async fn once_refused<R: Unary>(&self, request: R, part: &str) -> Code {
        let attempt = async || {
            let (code, text) = self.call(request.clone()).await.err()?;
            eprintln!("{code:?}: {text}");
            text.contains(part).then_some(code)
        };
        eventually_some(&format!("a call fails with {part:?}"), attempt).await
    }

    /// Puts a key, and returns the revision.
    pub(crate) async fn put(&self, key: &str, value: &str) -> i64 {
        revision(self.ok(put(key, value.to_owned())).await.header)
    }

    /// Puts `count` keys with a prefix, each with itself as its value.
    pub(crate) async fn fill(&self, prefix: &str, count: usize, lease: i64) {
        let one = |number: &usize| {
            let key = format!("{prefix}{number:05}");
            let request = put(&key, key.clone());
            Request::RequestPut(wire::PutRequest { lease, ..request })
        };
        let nested = |numbers: &[usize]| Request::RequestTxn(txn(numbers.iter().map(one)));
        for numbers in Vec::from_iter(0..count).chunks(1000) {
            self.ok(txn(numbers.chunks(50).map(nested))).await;
        }
    }

    /// Puts `count` keys with a prefix, each with the [`value_of`] its number.
    pub(crate) async fn fill_sized(&self, prefix: &str, count: usize, bytes: usize, lease: i64) {
        let one = |number: &usize| {
            let request = put(&format!("{prefix}{number:05}"), value_of(*number, bytes));
            Request::RequestPut(wire::PutRequest { lease, ..request })
        };
        for numbers in Vec::from_iter(0..count).chunks(((1 << 20) / bytes).clamp(1, 128)) {
            self.ok(txn(numbers.iter().map(one))).await;
        }
    }

    pub(crate) async fn count(&self, keys: &str) -> i64 {
        let request = wire::RangeRequest {
            count_only: true,
            ..get(keys)
        };
        self.ok(request).await.count
    }

    pub(crate) async fn wait_gone(&self, keys: &str) {
        eventually(&format!("{keys} is gone"), async || {
            self.call(get(keys)).await.is_ok_and(|read| read.count == 0)
        })
        .await;
    }

    /// Asserts that a client which has seen `revision` can neither read it nor watch on from it.
    pub(crate) async fn assert_compacted(&self, revision: i64) {
        self.refuses(get_at("*", revision), Code::OutOfRange, COMPACTED)
            .await;
        let end = self.watch(watch("*", revision + 1)).await.next().await;
        assert!(end.canceled && end.compact_revision > revision, "{end:?}");
    }

    /// Renews a lease, and returns its TTL.
    pub(crate) async fn renew(&self, id: i64) -> Result<i64, Failure> {
        let (requests, receiver) = unbounded();
        let request = wire::LeaseKeepAliveRequest { id };
        requests.unbounded_send(request).expect("a receiver");
        let mut client = LeaseClient::new(self.0.clone());
        let renewing = async {
            let mut responses = client.lease_keep_alive(receiver).await?.into_inner();
            Ok::<_, Status>(responses.message().await?.expect("a response").ttl)
        };
        soon("a lease is renewed", renewing).await.map_err(failure)
    }

    /// Opens a stream with its first request, before which etcd sends no headers.
    pub(crate) async fn stream(&self, first: WatchCreateRequest) -> Result<Watches, Failure> {
        let (requests, receiver) = unbounded();
        let request_union = Some(RequestUnion::CreateRequest(first));
        let first = WatchRequest { request_union };
        requests.unbounded_send(first).expect("a receiver");
        let mut client = WatchClient::new(self.0.clone()).max_decoding_message_size(usize::MAX);
        let opened = soon("a stream opens", client.watch(receiver)).await;
        Ok(Watches {
            requests,
            responses: opened.map_err(failure)?.into_inner(),
        })
    }

    /// Returns a stream on which one watch has been created.
    pub(crate) async fn watch(&self, request: WatchCreateRequest) -> Watches {
        let mut watches = self.stream(request).await.expect("a stream");
        let first = watches.next().await;
        assert!(first.created && !first.canceled, "{first:?}");
        watches
    }
}

/// A stream of watches.
pub(crate) struct Watches {
    requests: UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watches {
    pub(crate) fn send(&self, request: RequestUnion) {
        let request_union = Some(request);
        let sent = self.requests.unbounded_send(WatchRequest { request_union });
        sent.expect("the stream is open");
    }

    pub(crate) async fn try_next(&mut self) -> Result<WatchResponse, Failure> {
        let response = soon("a watch responds", self.responses.message()).await;
        Ok(response.map_err(failure)?.expect("a response or an error"))
    }

    pub(crate) async fn next(&mut self) -> WatchResponse {
        self.try_next().await.expect("the stream is open")
    }

    /// Returns the events of the next responses, up to one with `revision`.
    pub(crate) async fn events_until(&mut self, revision: i64) -> Vec<Event> {
        let mut events: Vec<Event> = Vec::new();
        while events
            .last()
            .is_none_or(|last| revision_of(last) < revision)
        {
            let response = self.next().await;
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events);
        }
        events
    }

    /// Asserts that the watch ends as compacted, or with an error after which clients resume.
    pub(crate) async fn assert_interrupted(&mut self) {
        match self.try_next().await {
            Ok(end) => assert!(end.canceled && end.compact_revision > 0, "{end:?}"),
            Err(error) => assert_eq!(error.0, Code::Unavailable, "{error:?}"),
        }
    }
}

pub(crate) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().expect("a key").mod_revision
}
