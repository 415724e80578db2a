//! As much of etcd's gRPC API as a comparison needs. The crate `etcd-client` does the same over tonic, but would make
//! every build of the tests need `protoc`.

use bytes::Bytes;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::Failed;

/// A connection to each of some members; requests are spread over them.
#[derive(Clone)]
pub(crate) struct Etcd(Grpc<Channel>);

impl Etcd {
    pub(crate) fn new(urls: &[String]) -> Result<Self, Failed> {
        let endpoints = urls.iter().cloned().map(Endpoint::from_shared);
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        Ok(Self(Grpc::new(Channel::balance_list(
            endpoints.into_iter(),
        ))))
    }

    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), Failed> {
        self.call("/etcdserverpb.KV/Put", PutRequest { key, value })
            .await
    }

    /// A linearizable read; whether the key was there.
    pub(crate) async fn get(&mut self, key: Bytes) -> Result<bool, Failed> {
        let found: RangeResponse = self
            .call("/etcdserverpb.KV/Range", RangeRequest { key })
            .await?;
        Ok(!found.kvs.is_empty())
    }

    /// Whether the member that answers is the leader.
    pub(crate) async fn leads(&mut self) -> Result<bool, Failed> {
        let status: StatusResponse = self.call("/etcdserverpb.Maintenance/Status", ()).await?;
        Ok(status
            .header
            .is_some_and(|header| header.member_id == status.leader))
    }

    async fn call<A: Message + Default + 'static>(
        &mut self,
        path: &'static str,
        request: impl Message + 'static,
    ) -> Result<A, Failed> {
        self.0.ready().await?;
        let (request, path) = (
            tonic::Request::new(request),
            PathAndQuery::from_static(path),
        );
        // Boxed, or the futures of the other systems' clients would be as large.
        let answer = Box::pin(self.0.unary(request, path, ProstCodec::default()));
        Ok(answer.await?.into_inner())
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
