//! A minimal etcd gRPC client. The `etcd-client` crate is equivalent, but would make every build of
//! the tests depend on `protoc`.

use bytes::Bytes;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::BoxError;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";

/// Returns the position in `urls` of the member that is the leader.
pub(crate) async fn leader(urls: &[String]) -> Result<usize, BoxError> {
    for (position, url) in urls.iter().enumerate() {
        if Etcd::new(std::slice::from_ref(url))?.is_leader().await? {
            return Ok(position);
        }
    }
    Err("etcd has no leader".into())
}

/// A client that balances its requests over one connection per member.
#[derive(Clone)]
pub(crate) struct Etcd(Grpc<Channel>);

impl Etcd {
    pub(crate) fn new(urls: &[String]) -> Result<Self, BoxError> {
        let endpoints = urls.iter().cloned().map(Endpoint::from_shared);
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        Ok(Self(Grpc::new(Channel::balance_list(
            endpoints.into_iter(),
        ))))
    }

    /// Writes a key, and returns the store's new revision.
    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<u64, BoxError> {
        let response: PutResponse = self.call(PUT, PutRequest { key, value }).await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Writes `value` to at most 128 keys in one transaction.
    pub(crate) async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), BoxError> {
        let put = |(key, value)| RequestOp {
            put: Some(PutRequest { key, value }),
        };
        let success = rows.into_iter().map(put).collect();
        self.call("/etcdserverpb.KV/Txn", TxnRequest { success })
            .await
    }

    /// Reads rows linearizably, and returns their number. An empty `range_end` selects only `key`,
    /// and a `limit` of 0 is none.
    pub(crate) async fn range(
        &mut self,
        key: Bytes,
        range_end: Bytes,
        limit: u64,
    ) -> Result<usize, BoxError> {
        let found: RangeResponse = self
            .call(
                RANGE,
                RangeRequest {
                    key,
                    range_end,
                    limit,
                },
            )
            .await?;
        Ok(found.kvs.len())
    }

    /// Returns true if the member that responds is the leader.
    async fn is_leader(&mut self) -> Result<bool, BoxError> {
        let status: StatusResponse = self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        Ok(status
            .header
            .is_some_and(|header| header.member_id == status.leader))
    }

    async fn call<A: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<A, BoxError> {
        self.0.ready().await?;
        let (request, path) = (
            tonic::Request::new(request),
            PathAndQuery::from_static(path),
        );
        // Boxed, or the futures of the other systems' clients would be as large.
        let response = Box::pin(self.0.unary(request, path, ProstCodec::default()));
        Ok(response.await?.into_inner())
    }
}

#[derive(Message)]
pub(crate) struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

#[derive(Message)]
struct PutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
}

#[derive(Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Message)]
struct RequestOp {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(uint64, tag = "3")]
    pub(crate) limit: u64,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    kvs: Vec<Bytes>,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
    #[prost(uint64, tag = "3")]
    revision: u64,
}
