//! A gRPC channel that sends the current credentials with every call.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::transport;

use super::{Dialer, Progress};
use crate::limits::RELOAD_INTERVAL;

/// A channel to one node or master for the generated gRPC clients, from
/// [`Connector::channel`](super::Connector::channel). Clones share the connection.
#[derive(Clone, Debug)]
pub struct Channel(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    dialer: Dialer,
    current: Mutex<Current>,
}

struct Current {
    transport: transport::Channel,
    /// The TLS configuration at the last call.
    config: Option<Arc<ClientConfig>>,
}

impl std::fmt::Debug for Current {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Current").finish_non_exhaustive()
    }
}

impl Channel {
    pub(super) fn new(dialer: Dialer, transport: transport::Channel) -> Self {
        let config = None;
        let current = Mutex::new(Current { transport, config });
        Self(Arc::new(Shared { dialer, current }))
    }

    async fn authenticated_call(
        self,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, transport::Error> {
        let connector = &self.0.dialer.connector;
        connector.authenticate(request.headers_mut()).await;
        let mut config = None;
        if let Some(secure) = &connector.secure {
            // The handshake reports a configuration that cannot be loaded.
            config = secure.tls.config(RELOAD_INTERVAL).await.ok();
        }
        let mut transport = self.transport_for(config);
        std::future::poll_fn(|context| transport.poll_ready(context)).await?;
        let progress = request.extensions_mut().remove::<Progress>();
        let response = transport.call(request).await?;
        Ok(match progress {
            Some(progress) => response.map(|body| progress.observe(body)),
            None => response,
        })
    }

    /// Returns the transport, which is replaced when the certificates have changed: a connection
    /// keeps the certificate of its handshake, which may be revoked next. Running calls continue.
    fn transport_for(&self, config: Option<Arc<ClientConfig>>) -> transport::Channel {
        let mut current = self.0.current.lock();
        if let (Some(old), Some(new)) = (&current.config, &config)
            && !Arc::ptr_eq(old, new)
        {
            current.transport = self.0.dialer.lazy_transport();
        }
        current.config = config;
        current.transport.clone()
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().authenticated_call(request))
    }
}
