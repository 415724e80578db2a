//! The `KvStream` service, as tonic would generate it but with frames of plain bytes.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use catena_proto::codec::{Frame, FrameCodec, PIPE_PATH};
use catena_proto::{limits, wire};
use catena_security::Caller;
use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use super::Connection;
use crate::runtime::server::ServerContext;

/// The gRPC message limit: twice the frame limit, because senders only estimate a frame's size.
const MESSAGE_BYTES_MAX: usize = 2 * limits::PIPE_FRAME_BYTES_MAX;

/// The `KvStream` service.
#[derive(Clone)]
pub(crate) struct PipeService(pub(crate) Arc<ServerContext>);

impl NamedService for PipeService {
    const NAME: &'static str = wire::kv_stream_server::SERVICE_NAME;
}

impl Service<http::Request<Body>> for PipeService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != PIPE_PATH {
            let unknown = Status::unimplemented("`Pipe` is the only method of this service");
            return ready(Ok(unknown.into_http())).boxed();
        }
        let pipe = Pipe(Arc::clone(&self.0));
        let mut grpc = Grpc::new(FrameCodec)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        async move { Ok(grpc.streaming(pipe, request).await) }.boxed()
    }
}

/// The `Pipe` method.
struct Pipe(Arc<ServerContext>);

impl StreamingService<Bytes> for Pipe {
    type Response = Frame;
    type ResponseStream = Connection;
    type Future = Ready<Result<Response<Connection>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let caller = Caller::of(&request);
        let connection = Connection::new(Arc::clone(&self.0), caller, request.into_inner());
        ready(Ok(Response::new(connection)))
    }
}
