//! The requests of a call, as Protocol Buffers, from either of the two framings.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::{Buf, Bytes};
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body::Body as _;
use prost::Message;
use serde::de::IgnoredAny;
use tonic::body::Body;

use super::json;
use super::methods::Route;
use crate::budget::Charge;
use crate::error::{Error, Result};
use crate::limits::{MESSAGE_OVERHEAD_BYTES, STREAM_REQUEST_BYTES_MAX};
use crate::wire::{PREFIX_BYTES, decode};

/// The body of a request.
pub(super) struct Input {
    body: Body,
    /// Bytes that have arrived and have not been consumed.
    rest: Bytes,
    route: &'static Route,
    is_json: bool,
    /// Maximum size of a unary request.
    bytes_max: usize,
}

fn truncated() -> Error {
    Error::Invalid("the request ends within a message".into())
}

impl Input {
    pub(super) const fn new(
        body: Body,
        route: &'static Route,
        is_json: bool,
        bytes_max: usize,
    ) -> Self {
        Self {
            body,
            rest: Bytes::new(),
            route,
            is_json,
            bytes_max,
        }
    }

    pub(super) const fn is_json(&self) -> bool {
        self.is_json
    }

    /// Reads the one request of a unary call.
    pub(super) async fn only(mut self, charge: &mut Charge) -> Result<Bytes> {
        let request = if self.is_json {
            Box::pin(self.complete_json(charge)).await?
        } else {
            let bytes = self.grpc_length().await?.ok_or_else(truncated)?;
            charge.add_unread(bytes).await?;
            let request = self.take(bytes).await?;
            if self.fill().await? {
                return Err(Error::Invalid("a unary call has one request".into()));
            }
            request
        };
        if request.len() > self.bytes_max {
            return Err(Error::RequestTooLarge);
        }
        Ok(request)
    }

    /// Returns the requests of a streaming call.
    pub(super) fn stream<M: Message + Default + 'static>(self) -> BoxStream<'static, Result<M>> {
        let next = |mut input: Self| async move {
            let request = if input.is_json {
                input.next_json().await?
            } else if let Some(bytes) = input.grpc_length().await? {
                Some(input.take(bytes).await?)
            } else {
                None
            };
            request
                .map(|request| Ok((decode(request)?, input)))
                .transpose()
        };
        futures::stream::try_unfold(self, next).fuse().boxed()
    }

    /// Waits for input. Returns false at its end.
    async fn fill(&mut self) -> Result<bool> {
        while self.rest.is_empty() {
            match poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await {
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                Some(Err(_)) => return Err(truncated()),
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    async fn take(&mut self, bytes: usize) -> Result<Bytes> {
        if self.rest.len() >= bytes {
            return Ok(self.rest.split_to(bytes));
        }
        let mut taken = Vec::with_capacity(bytes);
        while taken.len() < bytes {
            if !self.fill().await? {
                return Err(truncated());
            }
            let part = self.rest.len().min(bytes - taken.len());
            taken.extend_from_slice(&self.rest.split_to(part));
        }
        Ok(taken.into())
    }

    /// Reads the prefix of a gRPC message, and returns the length.
    async fn grpc_length(&mut self) -> Result<Option<usize>> {
        if !self.fill().await? {
            return Ok(None);
        }
        let mut prefix = self.take(PREFIX_BYTES).await?;
        if prefix.get_u8() != 0 {
            let why = "compressed requests are not supported: turn compression off in the client";
            return Err(Error::Unimplemented(why.into()));
        }
        let read_max = self.bytes_max + MESSAGE_OVERHEAD_BYTES;
        match prefix.get_u32() as usize {
            bytes if bytes > read_max => Err(Error::MessageTooLarge(bytes, read_max)),
            bytes if bytes > STREAM_REQUEST_BYTES_MAX && !self.route.method.may_be_large() => {
                Err(Error::RequestTooLarge)
            }
            bytes => Ok(Some(bytes)),
        }
    }

    async fn complete_json(&mut self, charge: &mut Charge) -> Result<Bytes> {
        let is_large = self.route.method.may_be_large();
        let bytes_max = if is_large {
            // This exceeds the largest request in base64.
            2 * self.bytes_max
        } else {
            STREAM_REQUEST_BYTES_MAX
        };
        let announced = self.body.size_hint().exact();
        // The memory is reserved in one step, so a body of unknown length counts as the largest.
        let bytes = announced.map_or(bytes_max, |bytes| bytes.try_into().unwrap_or(usize::MAX));
        if bytes > bytes_max {
            return Err(Error::RequestTooLarge);
        }
        charge.add_unread(bytes).await?;
        let mut text = Vec::new();
        while self.fill().await? {
            if text.len() + self.rest.len() > bytes {
                return Err(Error::RequestTooLarge);
            }
            text.extend_from_slice(&std::mem::take(&mut self.rest));
        }
        json::parse(self.route, text).await
    }

    /// Reads the next of several JSON objects.
    async fn next_json(&mut self) -> Result<Option<Bytes>> {
        let mut text = Vec::new();
        while self.fill().await? {
            let before = text.len();
            let part = self.rest.len().min(STREAM_REQUEST_BYTES_MAX - before);
            text.extend_from_slice(&self.rest[..part]);
            let mut objects = serde_json::Deserializer::from_slice(&text).into_iter::<IgnoredAny>();
            match objects.next() {
                Some(Ok(_)) => {
                    text.truncate(objects.byte_offset());
                    self.rest.advance(text.len().saturating_sub(before));
                    return json::parse(self.route, text).await.map(Some);
                }
                Some(Err(error)) if !error.is_eof() => return Err(json::malformed(&error)),
                Some(Err(_)) if text.len() == STREAM_REQUEST_BYTES_MAX => {
                    return Err(Error::RequestTooLarge);
                }
                Some(Err(_)) => {}
                None => text.clear(),
            }
            self.rest.advance(part);
        }
        if text.is_empty() {
            Ok(None)
        } else {
            Err(truncated())
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;
    use http_body::Frame;
    use proptest::prelude::*;

    use super::super::methods::grpc_route;
    use super::*;
    use crate::wire::{LeaseKeepAliveRequest, put_message};

    struct Parts(std::vec::IntoIter<Bytes>);

    impl http_body::Body for Parts {
        type Data = Bytes;
        type Error = !;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut std::task::Context<'_>,
        ) -> std::task::Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
            self.0.next().map(|part| Ok(Frame::data(part))).into()
        }
    }

    fn read(bytes: &[u8], part_bytes: usize, is_json: bool) -> Result<Vec<i64>> {
        let parts = Vec::from_iter(bytes.chunks(part_bytes).map(Bytes::copy_from_slice));
        let route = grpc_route("/etcdserverpb.Lease/LeaseKeepAlive").expect("a route");
        let input = Input::new(Body::new(Parts(parts.into_iter())), route, is_json, 0);
        let ids = input
            .stream()
            .map_ok(|request: LeaseKeepAliveRequest| request.id);
        futures::FutureExt::now_or_never(ids.try_collect()).expect("nothing waits")
    }

    proptest! {
        #[test]
        fn requests_are_found_wherever_the_input_is_cut(ids: Vec<i64>, part_bytes in 1..80usize) {
            let (mut grpc, mut json) = (Vec::new(), String::new());
            for id in &ids {
                put_message(&LeaseKeepAliveRequest { id: *id }, &mut grpc);
                json += &format!("{{\"ID\": \"{id}\"}}\n");
            }
            prop_assert_eq!(read(&grpc, part_bytes, false), Ok(ids.clone()));
            prop_assert_eq!(read(json.as_bytes(), part_bytes, true), Ok(ids.clone()));
            if !ids.is_empty() {
                prop_assert_eq!(read(&grpc[..grpc.len() - 1], part_bytes, false), Err(truncated()));
                let cut = &json.as_bytes()[..json.len() - 2];
                prop_assert_eq!(read(cut, part_bytes, true), Err(truncated()));
            }
        }

        #[test]
        fn noise_is_refused_or_read(bytes: Vec<u8>, is_json: bool) {
            let result = read(&bytes, 7, is_json);
            prop_assert!(!matches!(result, Err(Error::Internal(_))), "{result:?}");
        }
    }
}
