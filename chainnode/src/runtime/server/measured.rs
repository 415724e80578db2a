//! Counts gRPC calls in the request metrics. It wraps admission control and the decoder, so their
//! refusals count too. The calls on a pipe are counted by the pipe.
//!
//! A call that another node has forwarded is not counted, because that node counts it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use catena_proto::call::FORWARDED_HEADER;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::time::Mono;
use futures::FutureExt;
use http_body::Frame;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};

use crate::runtime::base::clock;
use crate::runtime::base::metrics::{Op, RequestMetrics};

fn op_of(path: &str) -> Option<Op> {
    Some(match path.rsplit_once('/')?.1 {
        "Get" => Op::Get,
        "GetMany" => Op::GetMany,
        "Put" => Op::Put,
        "Delete" => Op::Delete,
        "DeleteRange" => Op::DeleteRange,
        "CompareAndSwap" => Op::CompareAndSwap,
        "Increment" => Op::Increment,
        "Append" => Op::Append,
        "Batch" => Op::Batch,
        "Scan" => Op::Scan,
        "Watch" => Op::Watch,
        "OpenSession" => Op::OpenSession,
        "CloseSession" => Op::CloseSession,
        "Routes" => Op::Routes,
        "RaiseVersions" | "LoadRows" | "MirrorRows" => Op::Restore,
        "Take" => Op::Turn,
        "Pipe" => Op::Pipe,
        _ => return None,
    })
}

/// Returns the reason of the error in a response's headers or trailers, if there is one.
fn error_in(headers: &http::HeaderMap) -> Option<Reason> {
    let status = Status::from_header_map(headers)?;
    match status.code() {
        Code::Ok => None,
        // The decoder's errors for a malformed or compressed message.
        Code::Internal | Code::Unimplemented if status.details().is_empty() => {
            Some(Reason::Invalid)
        }
        _ => Some(Refusal::from_status(&status).reason),
    }
}

/// A call in flight. Dropping it records its outcome.
struct Call {
    requests: Arc<RequestMetrics>,
    op: Op,
    since: Mono,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Cancelled,
    Succeeded,
    Failed(Reason),
    /// The call is a pipe or a watch that has started, and has nothing more to record.
    Started,
}

impl Call {
    fn record(&self) {
        let (requests, op) = (&self.requests, self.op);
        match self.outcome {
            Outcome::Cancelled => requests.record_cancelled(op, 1),
            Outcome::Succeeded => requests.record_successes(op, 1, clock::now().since(self.since)),
            Outcome::Failed(reason) => requests.record_error(op, reason),
            Outcome::Started => {}
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.record();
    }
}

/// A service whose calls are counted.
#[derive(Clone)]
pub(crate) struct Measured<S>(pub(crate) S, pub(crate) Arc<RequestMetrics>);

impl<S: NamedService> NamedService for Measured<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Measured<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    S::Future: Unpin,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = MeasuredResponse<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let op = op_of(request.uri().path());
        let op = op.filter(|_| !request.headers().contains_key(FORWARDED_HEADER));
        let call = op.map(|op| Call {
            requests: Arc::clone(&self.1),
            op,
            since: clock::now(),
            outcome: Outcome::Cancelled,
        });
        let response = self.0.call(request);
        MeasuredResponse { response, call }
    }
}

/// The future of a [`Measured`] service.
pub(crate) struct MeasuredResponse<F> {
    response: F,
    call: Option<Call>,
}

impl<F> Future for MeasuredResponse<F>
where
    F: Future<Output = Result<http::Response<Body>, !>> + Unpin,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Ok(response) = ready!(self.response.poll_unpin(context));
        let Some(mut call) = self.call.take() else {
            return Poll::Ready(Ok(response));
        };
        call.outcome = match (error_in(response.headers()), call.op) {
            (Some(reason), _) => Outcome::Failed(reason),
            (None, Op::Scan | Op::Watch) => {
                let call = Some(call);
                let measured = |body| Body::new(MeasuredStream { body, call });
                return Poll::Ready(Ok(response.map(measured)));
            }
            (None, Op::Pipe) => Outcome::Started,
            (None, _) => Outcome::Succeeded,
        };
        Poll::Ready(Ok(response))
    }
}

/// The response of a scan or a watch, which may end with an error.
struct MeasuredStream {
    body: Body,
    /// `None` after the trailers.
    call: Option<Call>,
}

impl http_body::Body for MeasuredStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let (Some(Ok(frame)), Some(call)) = (&frame, &mut self.call) {
            // A client that stops reading after the first message has what it wanted.
            if call.outcome == Outcome::Cancelled {
                call.outcome = Outcome::Succeeded;
            }
            if let Some(trailers) = frame.trailers_ref() {
                call.outcome = error_in(trailers).map_or(call.outcome, Outcome::Failed);
                self.call = None;
            } else if (call.op, call.outcome) == (Op::Watch, Outcome::Succeeded) {
                call.record();
                call.outcome = Outcome::Started;
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_of_the_data_services_has_an_operation() {
        let definition = include_str!("../../../../proto/proto/catena/v1/kv.proto");
        let methods = definition.split("  rpc ").skip(1);
        let ops = methods.map(|rest| op_of(&format!("/{}", rest.split_once('(')?.0)));
        let mut ops: Vec<Op> = ops.map(|op| op.expect("an operation")).collect();
        ops.sort();
        ops.dedup();
        assert_eq!(ops, Op::ALL);
    }
}
