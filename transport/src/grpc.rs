//! The gRPC server. Every request passes the access check of its route before it reaches a service,
//! and every response stream ends when its caller is revoked.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use catena_proto::access::{self, Rule};
use catena_proto::errors::Refusal;
use catena_proto::wire;
use catena_security::{AuthService, Caller, Security, TlsMode};
use futures::future::{self, BoxFuture, Either};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::Routes;
use tonic::transport::{Error, Server};

use crate::connection::{Connection, ConnectionInfo};

/// Serves `routes`, `Auth` and reflection on the connections of `incoming`, until `stop` resolves.
pub fn serve(
    server: Server,
    routes: Routes,
    security: Security,
    incoming: BoxStream<'static, Connection>,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), Error>> {
    let auth = wire::auth_server::AuthServer::new(AuthService(security.clone()));
    let mut routes = routes.add_service(auth);
    match (reflection().build_v1(), reflection().build_v1alpha()) {
        (Ok(v1), Ok(v1alpha)) => routes = routes.add_service(v1).add_service(v1alpha),
        (Err(why), _) | (_, Err(why)) => {
            tracing::warn!(%why, "cannot start gRPC reflection; continuing without it");
        }
    }
    let routes = routes.prepare();
    let incoming = incoming.map(Ok::<_, std::io::Error>);
    Box::pin(server.serve_with_incoming_shutdown(Gate { routes, security }, incoming, stop))
}

/// Returns a builder for either version of reflection. Many clients know only v1alpha, and tools
/// need the `google.rpc` types to print the details of an error.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(wire::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET)
}

#[derive(Clone, Debug)]
struct Gate {
    routes: Routes,
    security: Security,
}

impl Gate {
    /// Attaches the caller to an admitted request. Also returns it if the response is a stream that
    /// a revocation must end.
    fn admit(
        &self,
        request: &mut http::Request<Body>,
        revision: u64,
    ) -> Result<Option<Caller>, Status> {
        let has_tls = self.security.tls() != TlsMode::Off;
        let Some(route) = access::grpc_route(request.uri().path()) else {
            return Err(Status::unimplemented("there is no such method"));
        };
        let connection = request.extensions().get::<ConnectionInfo>();
        let connection = connection.ok_or_else(|| Status::internal("unknown connection"))?;
        let admitted = connection.admit(&self.security, route.rule, request.headers());
        let caller = admitted.map_err(|refusal| refusal.to_status())?;
        // No service needs the token, so none can log it.
        request.headers_mut().remove(access::AUTHORIZATION_HEADER);
        request.extensions_mut().insert(caller.clone());
        // A data request is authorized again after parsing, and peers are cut off when revoked.
        if has_tls
            && matches!(
                route.rule,
                Rule::Admin | Rule::AccessAdmin | Rule::Monitor | Rule::Status
            )
        {
            let (body, caller) = (std::mem::take(request.body_mut()), caller.clone());
            let security = self.security.clone();
            *request.body_mut() = Body::new(RecheckedRequest {
                body,
                security,
                revision,
                caller,
            });
        }
        Ok((has_tls && route.is_stream && route.rule != Rule::Open).then_some(caller))
    }
}

type Response = Result<http::Response<Body>, Infallible>;

impl Service<http::Request<Body>> for Gate {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future =
        Either<<Routes as Service<http::Request<Body>>>::Future, BoxFuture<'static, Response>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.routes, context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        // Read before the check, so that a change during the check is not missed.
        let revision = self.security.revision();
        let caller = match self.admit(&mut request, revision) {
            Ok(None) => return self.routes.call(request).left_future(),
            Ok(Some(caller)) => caller,
            Err(status) => return future::ready(Ok(status.into_http())).boxed().right_future(),
        };
        let is_pipe = request.uri().path() == catena_proto::codec::PIPE_PATH;
        let security = self.security.clone();
        let revocable = move |body: Body| match http_body::Body::is_end_stream(&body) {
            // An error response, whose status is in its headers.
            true => body,
            false => Body::new(RevocableBody {
                body: Some(body),
                changes: changes(&security),
                security,
                revision,
                caller,
                is_pipe,
            }),
        };
        let response = self.routes.call(request);
        let response = response.map(|response| Ok(response?.map(revocable)));
        response.boxed().right_future()
    }
}

/// A request that fails if its caller is revoked before it has arrived. Otherwise an admin could
/// hold a call open, and complete it to undo their own revocation.
struct RecheckedRequest {
    body: Body,
    security: Security,
    /// The revision at admission.
    revision: u64,
    caller: Caller,
}

impl http_body::Body for RecheckedRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if polled.is_ready() && self.security.revision() != self.revision {
            self.caller.recheck().map_err(|why| why.to_status())?;
        }
        polled
    }
}

/// Returns a stream that yields after each change of the table, the deny file or the certificates.
pub(crate) fn changes(security: &Security) -> BoxStream<'static, ()> {
    let next = |mut changes: tokio::sync::watch::Receiver<()>| async move {
        changes.changed().await.ok().map(|()| ((), changes))
    };
    futures::stream::unfold(security.changes(), next)
        .fuse()
        .boxed()
}

/// A response stream that ends with a refusal once its caller has lost the right to it.
struct RevocableBody {
    /// `None` after the refusal.
    body: Option<Body>,
    security: Security,
    /// Only wakes an idle stream; `revision` decides.
    changes: BoxStream<'static, ()>,
    /// The revision of the last check.
    revision: u64,
    caller: Caller,
    is_pipe: bool,
}

impl RevocableBody {
    fn recheck(&mut self) -> Result<(), Refusal> {
        let revision = self.security.revision();
        if std::mem::replace(&mut self.revision, revision) == revision {
            return Ok(());
        }
        self.caller.recheck().map_err(|mut refusal| {
            // The writes in flight on a pipe were authorized, and may still commit.
            refusal.indefinite = self.is_pipe;
            refusal
        })
    }
}

impl http_body::Body for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            if this.body.is_some()
                && let Err(refusal) = this.recheck()
            {
                this.body = None;
                let mut trailers = http::HeaderMap::new();
                let encoded = refusal.to_status().add_header(&mut trailers);
                return Poll::Ready(Some(encoded.map(|()| Frame::trailers(trailers))));
            }
            let Some(body) = &mut this.body else {
                return Poll::Ready(None);
            };
            let polled = Pin::new(body).poll_frame(context);
            if polled.is_ready() || this.changes.poll_next_unpin(context) != Poll::Ready(Some(())) {
                return polled;
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }
}
