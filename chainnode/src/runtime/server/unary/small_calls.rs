//! A shortcut for small unary gets and puts, the most frequent calls of clients without the SDK.
//!
//! tonic's codec streams cost such a call more than its handler does. So a request that is one
//! small, valid message is decoded here. Any other goes to the generated service, which also words
//! the errors.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use catena_proto::limits::UNARY_BYTES_MAX;
use catena_proto::wire::kv_server::{Kv, KvServer, SERVICE_NAME};
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http_body::{Body as _, Frame};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{self, HeaderMap, HeaderValue, header};
use tonic::server::NamedService;
use tonic::{Request, Response, Status};

use super::kv::KvService;
use crate::runtime::server::budget::charge_body;
use crate::runtime::server::watch::body::encode_response;

/// The largest request that is decoded here. The codec limits the parts of larger ones.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// The size of a message's prefix: a flag for compression, and the length.
pub(in crate::runtime::server) const PREFIX_BYTES: usize = 5;

/// The `Kv` service with the shortcut.
#[derive(Clone)]
pub(crate) struct SmallCalls(pub(crate) Arc<KvService>);

impl NamedService for SmallCalls {
    const NAME: &'static str = SERVICE_NAME;
}

type Reply = Result<http::Response<Body>, Infallible>;

impl Service<http::Request<Body>> for SmallCalls {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Reply>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let kv = Arc::clone(&self.0);
        match request.uri().path() {
            "/catena.v1.Kv/Watch" => Box::pin(generated(kv, request).map_ok(encode_response)),
            _ if request.headers().contains_key("grpc-encoding") => generated(kv, request),
            "/catena.v1.Kv/Get" => Box::pin(unary(kv, request, |kv, get| kv.get(get))),
            "/catena.v1.Kv/Put" => Box::pin(unary(kv, request, |kv, put| kv.put(put))),
            _ => generated(kv, request),
        }
    }
}

fn generated(kv: Arc<KvService>, request: http::Request<Body>) -> BoxFuture<'static, Reply> {
    let mut server = KvServer::from_arc(kv)
        .max_decoding_message_size(UNARY_BYTES_MAX)
        .max_encoding_message_size(UNARY_BYTES_MAX);
    Box::pin(server.call(request).map_ok(charge_body))
}

async fn unary<T: Message + Default, U: Message>(
    kv: Arc<KvService>,
    mut request: http::Request<Body>,
    handler: impl FnOnce(&KvService, Request<T>) -> BoxFuture<'_, Result<Response<U>, Status>>,
) -> Reply {
    let mut frames = VecDeque::new();
    let message = match read_small(request.body_mut(), &mut frames).await {
        Ok(Some(message)) => message,
        Ok(None) => {
            let replayed = request.map(|rest| Body::new(Replayed { frames, rest }));
            return generated(kv, replayed).await;
        }
        Err(status) => return Ok(status.into_http()),
    };
    drop(frames);
    let response = handler(&kv, Request::from_http(request.map(|_| message)));
    Ok(response.await.map_or_else(Status::into_http, |response| {
        let (_, message, extensions) = response.into_parts();
        let mut response = encode(&message);
        *response.extensions_mut() = extensions;
        charge_body(response)
    }))
}

/// Returns the message if it is the whole body, small and valid. Keeps what it reads in `frames`.
async fn read_small<T: Message + Default>(
    body: &mut Body,
    frames: &mut VecDeque<Frame<Bytes>>,
) -> Result<Option<T>, Status> {
    while let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
        let frame = frame?;
        let bytes = frame.data_ref().map(Bytes::len);
        // Some clients end the stream with an empty frame.
        if bytes == Some(0) && body.is_end_stream() {
            break;
        }
        frames.push_back(frame);
        if frames.len() > 1 || bytes.is_none_or(|bytes| bytes > SMALL_BYTES_MAX) {
            return Ok(None);
        }
    }
    let data = frames.front().and_then(Frame::data_ref);
    Ok(match data.map(|data| &data[..]) {
        Some([0, 0, 0, high, low, message @ ..])
            if usize::from(u16::from_be_bytes([*high, *low])) == message.len() =>
        {
            // A slice would keep the connection's whole read buffer in use.
            T::decode(Bytes::copy_from_slice(message)).ok()
        }
        _ => None,
    })
}

/// Encodes a gRPC message with its prefix.
pub(in crate::runtime::server) fn encode_message(message: &impl Message) -> Bytes {
    let bytes = message.encoded_len();
    let mut data = Vec::with_capacity(PREFIX_BYTES + bytes);
    data.put_u8(0);
    data.put_u32(bytes as u32);
    message.encode_raw(&mut data);
    data.into()
}

fn encode(message: &impl Message) -> http::Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let frames = [
        Frame::data(encode_message(message)),
        Frame::trailers(trailers),
    ];
    let mut response = http::Response::new(Replayed::body(frames));
    (response.headers_mut()).insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}

/// A body that starts with frames from memory.
pub(in crate::runtime::server) struct Replayed {
    frames: VecDeque<Frame<Bytes>>,
    rest: Body,
}

impl Replayed {
    /// Returns a body that has only these frames.
    pub(in crate::runtime::server) fn body<const N: usize>(frames: [Frame<Bytes>; N]) -> Body {
        let (frames, rest) = (frames.into(), Body::empty());
        Body::new(Self { frames, rest })
    }
}

impl http_body::Body for Replayed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.frames.pop_front() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => Pin::new(&mut self.rest).poll_frame(context),
        }
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::wire::GetRequest;
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_one_whole_valid_message_is_decoded_and_any_other_body_is_kept() {
        let get = b"\0\0\0\0\x03\x12\x01k";
        let cases: [(&[&'static [u8]], bool); 7] = [
            (&[get], true),
            (&[], false),
            (&[&get[..6], &get[6..]], false),
            (&[get, get, get], false),
            (&[b"\x01\0\0\0\x03\x12\x01k"], false),
            (&[b"\0\0\0\0\x04\x12\x01k"], false),
            (&[b"\0\0\0\0\x03\x12\x09k"], false),
        ];
        for (parts, is_decoded) in cases {
            let frames = parts
                .iter()
                .map(|part| Frame::data(Bytes::from_static(part)));
            let (frames, rest) = (frames.collect(), Body::empty());
            let (mut rest, mut frames) = (Body::new(Replayed { frames, rest }), VecDeque::new());
            let read = read_small::<GetRequest>(&mut rest, &mut frames).now_or_never();
            let key = read.expect("ready").expect("no error").map(|get| get.key);
            assert_eq!(key, is_decoded.then(|| "k".into()), "{parts:?}");
            let mut body = Replayed { frames, rest };
            let next =
                || poll_fn(|context| Pin::new(&mut body).poll_frame(context)).now_or_never()?;
            let kept = std::iter::from_fn(next).filter_map(|frame| frame.ok()?.into_data().ok());
            assert_eq!(kept.collect::<Vec<_>>(), parts);
        }
    }
}
