//! A minimal etcd gRPC client. The `etcd-client` crate is equivalent, but would make every build of
//! the tests depend on `protoc`.

use bytes::Bytes;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::BoxError;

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

    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), BoxError> {
        self.call("/etcdserverpb.KV/Put", PutRequest { key, value })
            .await
    }

    /// Reads a key linearizably, and returns true if it exists.
    pub(crate) async fn get(&mut self, key: Bytes) -> Result<bool, BoxError> {
        let found: RangeResponse = self
            .call("/etcdserverpb.KV/Range", RangeRequest { key })
            .await?;
        Ok(!found.kvs.is_empty())
    }

    /// Returns true if the member that responds is the leader.
    pub(crate) async fn is_leader(&mut self) -> Result<bool, BoxError> {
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
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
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
}
