//! The protocols of the port: gRPC, the JSON gateway and the probes.
//!
//! The listener frames gRPC messages itself, because tonic encodes each into one buffer, which it
//! keeps for as long as a client does not read.

mod dispatch;
mod input;
mod json;
mod load;
mod methods;
mod printer;
mod probes;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use catena_shares::{Party, Share};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use http_body::Frame;
use serde_json::json;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::codegen::http::header::{CONTENT_TYPE, ORIGIN};
use tonic::codegen::http::{self, HeaderMap, HeaderValue, Request, Response, StatusCode};

use self::dispatch::{Head, dispatch};
use self::input::Input;
use self::load::Trace;
use self::methods::{Method, Route, advice, grpc_route, json_route};
use self::probes::{can_read, health_problem, probe};
use crate::access::Credentials;
use crate::budget::{Chunk, Sending};
use crate::call::Reply;
use crate::error::{Error, Result};
use crate::limits::FRAME_BYTES;
use crate::server::Server;

const GRPC: &str = "application/grpc";
const JSON: &str = "application/json";
/// A `HealthCheckResponse` with the status `SERVING`, and one with `NOT_SERVING`.
const SERVING: &[u8] = &[0, 0, 0, 0, 2, 8, 1];
const NOT_SERVING: &[u8] = &[0, 0, 0, 0, 2, 8, 2];

pub(crate) fn call(
    server: &Server,
    request: Request<Body>,
    credentials: &dyn Credentials,
) -> BoxFuture<'static, Result<Response<Body>, !>> {
    let (server, (parts, body)) = (server.clone(), request.into_parts());
    let path = parts.uri.path();
    let bytes_max = server.namespace().config.request_bytes_max;
    if let Some(route) = grpc_route(path) {
        let head = Head::new(route.method, &parts.headers, credentials);
        let input = Input::new(body, route, false, bytes_max);
        return Box::pin(async move {
            Ok(match measured(&server, route, head, input).await {
                Ok((reply, permit)) => respond(reply, GRPC, Some(permit)),
                Err(error) => error.status().into_http(),
            })
        });
    }
    let Some(route) = json_route(path) else {
        return other(server, parts).map(Ok).boxed();
    };
    // Any web page can make a browser post to a port on its user's machine.
    let refusal = if parts.headers.contains_key(ORIGIN) {
        Some("the gateway does not accept requests from web pages")
    } else {
        (parts.method != http::Method::POST).then_some("use the HTTP method POST")
    };
    if let Some(why) = refusal {
        let response = json_error(&server, &Error::Invalid(why.into()), false);
        return std::future::ready(Ok(response)).boxed();
    }
    let head = Head::new(route.method, &parts.headers, credentials);
    Box::pin(async move {
        let input = Input::new(body, route, true, bytes_max);
        let responding = Box::pin(gateway(&server, route, head, input));
        let is_stream = route.method.is_stream();
        Ok(responding
            .await
            .unwrap_or_else(|error| json_error(&server, &error, is_stream)))
    })
}

async fn measured(
    server: &Server,
    route: &'static Route,
    head: Head,
    input: Input,
) -> Result<(Reply, Share)> {
    let mut trace = Trace::new(server, route, head.remote, head.caller());
    let result = match dispatch(server, head, input, &mut trace).await {
        // etcd's client repeats a login only after `UNAVAILABLE`, and otherwise ends its watches.
        Err(Error::TooManyRequests) if route.method == Method::Authenticate => Err(Error::TimedOut),
        result => result.map(|(reply, permit)| (trace.reply(reply), permit)),
    };
    let counters = &server.namespace().counters;
    counters.record(route.name, result.as_ref().err(), trace.elapsed());
    result
}

async fn gateway(
    server: &Server,
    route: &'static Route,
    head: Head,
    input: Input,
) -> Result<Response<Body>> {
    let (reply, permit) = measured(server, route, head, input).await?;
    let budget = &server.namespace().responses;
    let reply = match reply {
        Reply::Stream(chunks) => Reply::Stream(json::stream(route, chunks, Arc::clone(budget))),
        Reply::One(chunk) => Reply::One(json::unary(route, chunk).await?),
    };
    Ok(respond(reply, JSON, Some(permit)))
}

/// Serves the probes, which need no credentials, and refuses every other path.
async fn other(server: Server, parts: http::request::Parts) -> Response<Body> {
    let content_type = parts.headers.get(CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(GRPC.as_bytes()));
    let text = |is_ok: bool, content_type, text: String| {
        let mut response = fixed(&server, text.into(), content_type);
        if !is_ok {
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        response
    };
    let (path, query) = (parts.uri.path(), parts.uri.query().unwrap_or_default());
    if let Some((is_ok, report)) = probe(&server, path, query).await {
        return text(is_ok, "text/plain", report);
    }
    match path {
        "/version" => {
            let version = server.namespace().config.version;
            let cluster = version.of_cluster().to_string();
            let versions = json!({
                "etcdserver": version.to_string(),
                "etcdcluster": cluster,
                "storage": cluster,
            });
            text(true, JSON, versions.to_string())
        }
        "/health" => {
            let reason = health_problem(&server, query).await;
            let (is_ok, reason) = (reason.is_none(), reason.unwrap_or_default());
            text(
                is_ok,
                JSON,
                json!({"health": is_ok.to_string(), "reason": reason}).to_string(),
            )
        }
        "/grpc.health.v1.Health/Check" => {
            let is_ok = can_read(&server, false).await;
            fixed(
                &server,
                if is_ok { SERVING } else { NOT_SERVING }.into(),
                GRPC,
            )
        }
        // Catena's clients would take `UNIMPLEMENTED` for an older release.
        path if path.starts_with("/catena.v1.") => Status::unavailable(advice(path)).into_http(),
        path if is_grpc => Error::Unimplemented(advice(path)).status().into_http(),
        path => {
            let mut response = json_error(&server, &Error::Unimplemented(advice(path)), false);
            // Clients probe for the versions of the API.
            if !path.starts_with("/v3") {
                *response.status_mut() = StatusCode::NOT_FOUND;
            }
            response
        }
    }
}

fn json_error(server: &Server, error: &Error, is_stream: bool) -> Response<Body> {
    let text = if is_stream {
        json::stream_error(error)
    } else {
        json::unary_error(error)
    };
    let mut response = fixed(server, text.into(), JSON);
    *response.status_mut() = json::http_status(error);
    response
}

fn fixed(server: &Server, bytes: Bytes, content_type: &'static str) -> Response<Body> {
    let chunk = server
        .namespace()
        .responses
        .charge(Party::NODE)
        .holding(bytes);
    respond(Reply::One(chunk), content_type, None)
}

fn respond(reply: Reply, content_type: &'static str, permit: Option<Share>) -> Response<Body> {
    let is_grpc = content_type == GRPC;
    let length = match &reply {
        Reply::One(chunk) if !is_grpc => Some(chunk.bytes.len()),
        _ => None,
    };
    let mut response = Response::new(Body::new(Output::new(reply, is_grpc, permit)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Some(length) = length {
        headers.insert(http::header::CONTENT_LENGTH, length.into());
    }
    response
}

/// The body of a response. It hands the connection at most one frame at a time.
struct Output {
    small: Option<Bytes>,
    large: Option<Sending>,
    rest: Option<BoxStream<'static, Result<Chunk>>>,
    /// True until the status of a gRPC response has been sent.
    needs_trailers: bool,
    _permit: Option<Share>,
}

impl Output {
    fn new(reply: Reply, is_grpc: bool, permit: Option<Share>) -> Self {
        let mut output = Self {
            small: None,
            large: None,
            rest: None,
            needs_trailers: is_grpc,
            _permit: permit,
        };
        match reply {
            Reply::One(chunk) => output.begin(chunk),
            Reply::Stream(chunks) => output.rest = Some(chunks),
        }
        output
    }

    fn begin(&mut self, chunk: Chunk) {
        if chunk.bytes.len() <= FRAME_BYTES {
            self.small = Some(chunk.bytes);
        } else {
            self.large = Some(chunk.send());
        }
    }
}

impl http_body::Body for Output {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let error = loop {
            let mut data = self.small.take();
            if let Some(large) = &self.large {
                data = large.next_frame()?;
            }
            if let Some(data) = data {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            self.large = None;
            let Some(rest) = &mut self.rest else {
                break None;
            };
            match ready!(rest.poll_next_unpin(context)) {
                Some(Ok(chunk)) => self.begin(chunk),
                Some(Err(error)) => break Some(error),
                None => break None,
            }
        };
        self.rest = None;
        if !std::mem::take(&mut self.needs_trailers) {
            // JSON has no trailers, so the client sees an error as an incomplete body.
            return Poll::Ready(error.map(|error| Err(error.into())));
        }
        let mut trailers = HeaderMap::new();
        match error {
            // Only a message that is not valid in a header fails, and tonic escapes it.
            Some(error) => drop(error.status().add_header(&mut trailers)),
            None => drop(trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"))),
        }
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
