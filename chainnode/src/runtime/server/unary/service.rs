//! The `Kv` service as the router sees it: the generated service, whose response bodies count
//! against the node's budget until they are sent.

use std::sync::Arc;
use std::task::{Context, Poll};

use catena_proto::limits::UNARY_BYTES_MAX;
use catena_proto::wire::kv_server::{KvServer, SERVICE_NAME};
use futures::TryFutureExt;
use futures::future::MapOk;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

use super::kv::KvService;
use crate::runtime::server::budget::charge_body;
use crate::runtime::server::paced::PacedResponse;
use crate::runtime::server::watch::body::encode_response;
use crate::space::quota::runtime::QuotaState;

type Generated = KvServer<KvService>;
type Finish = fn(Response<Body>) -> Response<Body>;

#[derive(Clone)]
pub(crate) struct ChargedKv(Generated, Arc<QuotaState>);

impl ChargedKv {
    pub(crate) fn new(kv: KvService) -> Self {
        let quotas = Arc::clone(&kv.ctx.quotas);
        let server = KvServer::new(kv)
            .max_decoding_message_size(UNARY_BYTES_MAX)
            .max_encoding_message_size(UNARY_BYTES_MAX);
        Self(server, quotas)
    }
}

impl NamedService for ChargedKv {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for ChargedKv {
    type Response = Response<Body>;
    type Error = !;
    type Future = PacedResponse<MapOk<<Generated as Service<Request<Body>>>::Future, Finish>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let finish: Finish = |response| encode_response(charge_body(response));
        PacedResponse::of(request, &self.1, |request| {
            self.0.call(request).map_ok(finish)
        })
    }
}
