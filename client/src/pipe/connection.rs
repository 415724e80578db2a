//! The connection task of a pipe: connects, receives responses, and reconnects with backoff.

#![allow(clippy::disallowed_methods, reason = "runtime: reconnect backoff")]

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Waker;

use backon::{BackoffBuilder, ExponentialBuilder};
use catena_proto::codec::{FrameCodec, PIPE_PATH};
use catena_proto::errors::Refusal;
use catena_proto::ids::ClusterId;
use catena_proto::limits;
use tokio::sync::watch;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;

use super::Pipe;
use super::frames::Frames;
use crate::limits::{RECONNECT_MAX, RECONNECT_MIN};

/// The parameters for connecting a pipe.
#[derive(Clone, Debug)]
pub(crate) struct Dial {
    /// The node's address.
    pub(crate) endpoint: Endpoint,
    /// The cluster that the node must belong to.
    pub(crate) cluster: ClusterId,
    /// Incremented when the connection is established, to wake requests that wait for it.
    pub(crate) changed: Arc<watch::Sender<u64>>,
    /// The seed for backoff jitter.
    pub(crate) seed: u64,
}

/// Keeps the pipe connected until the task is aborted.
pub(crate) async fn keep_connected(pipe: Arc<Pipe>, dial: Dial) {
    let backoff = ExponentialBuilder::new()
        .with_min_delay(RECONNECT_MIN)
        .with_max_delay(RECONNECT_MAX)
        .without_max_times()
        .with_jitter()
        .with_jitter_seed(dial.seed);
    let mut delays = backoff.build();
    loop {
        pipe.wanted.store(false, Ordering::Relaxed);
        let why = match run(&pipe, &dial).await {
            ConnectionEnd::ConnectFailed(why) => why,
            ConnectionEnd::Disconnected(why) => {
                delays = backoff.build();
                why
            }
        };
        tracing::debug!(node = %dial.endpoint.uri(), why, "connection lost");
        pipe.disconnect(&why.into());
        tokio::time::sleep(delays.next().unwrap_or(RECONNECT_MAX)).await;
        // Reconnect only once a request needs this node again.
        while !pipe.wanted.load(Ordering::Relaxed) {
            pipe.wakeup.notified().await;
        }
    }
}

/// The reason why a connection attempt ended.
enum ConnectionEnd {
    /// The connection could not be established.
    ConnectFailed(String),
    /// The connection was established and then broke.
    Disconnected(String),
}

async fn run(pipe: &Arc<Pipe>, dial: &Dial) -> ConnectionEnd {
    let addr = dial.endpoint.uri().authority().map_or("?", |a| a.as_str());
    let channel = match dial.endpoint.connect().await {
        Ok(channel) => channel,
        Err(error) => {
            return ConnectionEnd::ConnectFailed(format!("{addr}: {}", root_cause(&error)));
        }
    };
    let mut client = Grpc::new(channel).max_decoding_message_size(limits::UNARY_BYTES_MAX);
    if let Err(error) = client.ready().await {
        return ConnectionEnd::ConnectFailed(format!("{addr}: {}", root_cause(&error)));
    }
    let frames = tonic::Request::new(Frames::new(Arc::clone(pipe), dial.cluster));
    let path = PathAndQuery::from_static(PIPE_PATH);
    let mut responses = match client.streaming(frames, path, FrameCodec).await {
        Ok(response) => response.into_inner(),
        Err(status) => {
            return ConnectionEnd::ConnectFailed(format!("{addr}: {}", status_message(&status)));
        }
    };
    // Only the response headers prove that the process behind the socket is alive.
    pipe.open();
    dial.changed.send_modify(|count| *count += 1);
    let mut woken: Vec<Waker> = Vec::new();
    loop {
        match responses.message().await {
            Ok(Some(frame)) => {
                let read = pipe.in_flight.lock().complete(&frame, &mut woken);
                woken.drain(..).for_each(Waker::wake);
                if let Err(why) = read {
                    return ConnectionEnd::Disconnected(format!("{addr}: {why}"));
                }
            }
            Ok(None) => {
                return ConnectionEnd::Disconnected(format!(
                    "{addr}: the node closed the connection"
                ));
            }
            Err(status) => {
                return ConnectionEnd::Disconnected(format!("{addr}: {}", status_message(&status)));
            }
        }
    }
}

/// Returns the message of a Catena error, or the root cause of a transport error.
fn status_message(status: &tonic::Status) -> String {
    match std::error::Error::source(status) {
        Some(source) => root_cause(source),
        None => Refusal::from_status(status).message,
    }
}

/// Returns the innermost cause of an error. The outer ones only say "transport error".
pub(crate) fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
