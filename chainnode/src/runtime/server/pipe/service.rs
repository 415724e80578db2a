//! The `KvStream` service, as tonic would generate it but with frames of plain bytes, and the
//! same pipe on a socket of its own and within the process.

use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use bytes::Bytes;
use catena_proto::codec::{Frame, FrameCodec, PIPE_MESSAGE_BYTES_MAX, PIPE_PATH};
use catena_proto::wire;
use catena_security::Caller;
use catena_transport::{Admission, PIPE_CLOSE_TIMEOUT, PipeHandler, open_local_pipe, serve_pipe};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Request, Response, Status, Streaming};

use super::Connection;
use crate::runtime::base::grpc::is_forwarded;
use crate::runtime::base::metrics::Op;
use crate::runtime::server::ServerContext;
use crate::runtime::state::lifecycle::Closed;

/// The `KvStream` service.
#[derive(Clone)]
pub(crate) struct PipeService(pub(crate) Arc<ServerContext>);

impl PipeService {
    /// Serves a pipe without HTTP/2, until it ends or the node stops.
    pub(crate) async fn serve_socket(
        self,
        socket: catena_transport::Connection,
        admission: Arc<Admission>,
    ) {
        let (ctx, remote) = (&self.0, Some(socket.remote()));
        let open = |caller| Connection::new(Arc::clone(ctx), caller, remote, false);
        let refused = |reason| ctx.metrics.requests.record_error(Op::Pipe, reason);
        // The pipe ends by itself when the node stops, unless its client does not read.
        let stopped = Closed::new(&ctx.lifecycle);
        let overdue = stopped.then(|()| tokio::time::sleep(PIPE_CLOSE_TIMEOUT));
        tokio::select! {
            biased;
            () = serve_pipe(socket, &admission, open, refused) => {}
            () = overdue => {}
        }
    }
}

/// The source of pipes for clients in the node's process. It does not keep the node from stopping.
#[derive(Clone, Debug)]
pub struct LocalPipes(Weak<ServerContext>);

impl LocalPipes {
    pub(crate) fn new(ctx: &Arc<ServerContext>) -> Self {
        Self(Arc::downgrade(ctx))
    }

    /// Returns true while the node's gets queue up for its disk.
    #[must_use]
    pub fn is_disk_busy(&self) -> bool {
        let ctx = self.0.upgrade();
        ctx.is_some_and(|ctx| ctx.reads.storage.read_pool.is_disk_busy())
    }

    /// Opens a pipe for the caller that `headers` name. Returns `None` if the node is stopping or
    /// refuses that caller. The owner must drop the pipe once it has ended.
    #[must_use]
    #[inline(never)]
    pub fn open(&self, headers: &http::HeaderMap) -> Option<Box<dyn PipeHandler + Send>> {
        let ctx = self.0.upgrade();
        let ctx = ctx.filter(|ctx| !ctx.lifecycle.is_stopping())?;
        let open = |caller| Connection::new(Arc::clone(&ctx), caller, None, false);
        open_local_pipe(&ctx.security, headers, open)
    }
}

impl NamedService for PipeService {
    const NAME: &'static str = wire::kv_stream_server::SERVICE_NAME;
}

impl Service<http::Request<Body>> for PipeService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != PIPE_PATH {
            let unknown = Status::unimplemented("`Pipe` is the only method of this service");
            return ready(Ok(unknown.into_http())).boxed();
        }
        let pipe = Pipe(Arc::clone(&self.0));
        let mut grpc = Grpc::new(FrameCodec)
            .max_decoding_message_size(PIPE_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PIPE_MESSAGE_BYTES_MAX);
        async move { Ok(grpc.streaming(pipe, request).await) }.boxed()
    }
}

/// The `Pipe` method.
struct Pipe(Arc<ServerContext>);

impl StreamingService<Bytes> for Pipe {
    type Response = Frame;
    type ResponseStream = Responses;
    type Future = Ready<Result<Response<Responses>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let (caller, is_forwarded) = (Caller::of(&request), is_forwarded(request.metadata()));
        let remote = catena_transport::remote_of(request.extensions());
        ready(Ok(Response::new(Responses {
            connection: Connection::new(Arc::clone(&self.0), caller, remote, is_forwarded),
            requests: request.into_inner(),
        })))
    }
}

/// The response stream of a `Pipe` call.
struct Responses {
    connection: Connection,
    requests: Streaming<Bytes>,
}

impl Stream for Responses {
    type Item = Result<Frame, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut requests = |context: &mut Context<'_>| {
            let frame = this.requests.poll_next_unpin(context);
            frame.map(|frame| frame?.ok())
        };
        let response = this.connection.poll_response(&mut requests, context);
        response.map_err(|why| why.to_status())
    }
}
