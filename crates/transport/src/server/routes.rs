//! The gRPC services of a server, by name.

use futures::FutureExt;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use crate::server::http2::Responding;

type Handler = Box<dyn Fn(http::Request<Body>) -> Responding + Send + Sync>;

/// A list of services. Like those that tonic generates, they must always be ready.
#[derive(Default)]
pub struct Routes(Vec<(&'static str, Handler)>);

impl Routes {
    /// Adds a service.
    #[must_use]
    pub fn add_service<S>(mut self, service: S) -> Self
    where
        S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
        S: NamedService + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
    {
        let handler = move |request| service.clone().call(request).boxed();
        self.0.push((S::NAME, Box::new(handler)));
        self
    }

    pub(crate) fn call(&self, request: http::Request<Body>) -> Responding {
        let name = request.uri().path().split('/').nth(1);
        match self.0.iter().find(|(known, _)| Some(*known) == name) {
            Some((_, handler)) => handler(request),
            None => fail(Status::unimplemented("")),
        }
    }
}

/// Returns the response of a call that fails at once.
pub(crate) fn fail(status: Status) -> Responding {
    std::future::ready(Ok(status.into_http())).boxed()
}
