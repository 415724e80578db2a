//! The body of a response. It hands the connection at most one frame at a time.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use catena_shares::Share;
use futures::StreamExt;
use futures::stream::BoxStream;
use http_body::Frame;
use tonic::Status;
use tonic::codegen::StdError;
use tonic::codegen::http::{HeaderMap, HeaderValue};

use crate::budget::{Chunk, Sending};
use crate::call::Reply;
use crate::error::Result;
use crate::limits::FRAME_BYTES;

/// The body of a response.
pub(super) struct Output {
    small: Option<Bytes>,
    large: Option<Sending>,
    rest: Option<BoxStream<'static, Result<Chunk>>>,
    /// True until the status of a gRPC response has been sent.
    needs_trailers: bool,
    _permit: Option<Share>,
}

impl Output {
    pub(super) fn new(reply: Reply, is_grpc: bool, permit: Option<Share>) -> Self {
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
