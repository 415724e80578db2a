//! A server that can hide the RPCs that masters of releases 0.2 to 0.4 do not implement.

use std::task::{Context, Poll};

use tonic::codegen::Service;
use tonic::codegen::http::{Request, Uri};
use tonic::server::NamedService;

const NEW_RPCS: [&str; 3] = ["PreVote", "Ping", "FetchLog"];

/// A gRPC service that responds `UNIMPLEMENTED` to the new RPCs if `lacks_new_rpcs` is set.
#[derive(Clone)]
pub(crate) struct Release<S> {
    pub(crate) service: S,
    pub(crate) lacks_new_rpcs: bool,
}

impl<S: NamedService> NamedService for Release<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<B>>, B> Service<Request<B>> for Release<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> S::Future {
        let path = request.uri().path();
        if self.lacks_new_rpcs && NEW_RPCS.iter().any(|rpc| path.ends_with(rpc)) {
            *request.uri_mut() = Uri::from_static("/unknown");
        }
        self.service.call(request)
    }
}
