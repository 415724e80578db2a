//! A minimal client for in-process nodes.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::{Call, CallBody, CallId, CallResponse};
use catena_proto::conversion::pipe;
use catena_proto::op::{Command, Outcome, WriteOp};
use catena_proto::wire;
use catena_testkit::WAIT_TIMEOUT;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::{CLUSTER, Nodes, SHARD};

impl Nodes {
    /// Opens a pipe to a node.
    pub(crate) async fn pipe(&self, n: u64) -> Pipe {
        Pipe::open(self.addr(n)).await
    }

    /// Reads a key at each of the three members.
    pub(crate) async fn read_everywhere(&self, key: &str) -> Vec<Option<String>> {
        let mut found = Vec::new();
        for n in 1..=3 {
            found.push(self.pipe(n).await.get(key).await);
        }
        found
    }
}

/// Connects to a node. Returns `None` if it is not listening.
pub(crate) async fn channel(addr: SocketAddr) -> Option<Channel> {
    let endpoint = Channel::from_shared(format!("http://{addr}")).expect("an address");
    endpoint.connect().await.ok()
}

/// A client's pipe that sends one frame at a time.
pub(crate) struct Pipe {
    frames: mpsc::Sender<wire::PipeRequest>,
    responses: Streaming<wire::PipeResponse>,
    next: u64,
}

impl Pipe {
    async fn open(addr: SocketAddr) -> Self {
        let channel = channel(addr).await.expect("connected");
        let mut client = wire::kv_stream_client::KvStreamClient::new(channel);
        let (frames, sent) = mpsc::channel(16);
        let responses = client.pipe(ReceiverStream::new(sent)).await;
        Self {
            frames,
            responses: responses.expect("opened").into_inner(),
            next: 0,
        }
    }

    /// Sends one frame, and returns the responses in the order of the calls.
    pub(crate) async fn call(&mut self, bodies: Vec<CallBody>) -> Vec<CallResponse> {
        let first = self.next;
        let count = bodies.len();
        let calls = bodies.into_iter().map(|body| {
            let id = CallId::new(self.next);
            self.next += 1;
            Call {
                id,
                shard: SHARD,
                epoch: None,
                timeout: Some(WAIT_TIMEOUT),
                body,
            }
        });
        let frame = wire::PipeRequest {
            cluster_id: Bytes::copy_from_slice(&CLUSTER.to_bytes()),
            requests: calls.map(wire::Request::from).collect(),
            ..Default::default()
        };
        self.frames.send(frame).await.expect("the node lives");
        let mut responses: Vec<Option<CallResponse>> = vec![None; count];
        while responses.iter().any(Option::is_none) {
            let frame = tokio::time::timeout(WAIT_TIMEOUT, self.responses.message()).await;
            let frame = frame
                .expect("in time")
                .expect("a frame")
                .expect("the stream is open");
            for response in frame.responses {
                let at = (response.id - first) as usize;
                responses[at] = Some(pipe::parse_response(response.result).expect("well formed"));
            }
        }
        responses.into_iter().flatten().collect()
    }

    /// Executes a write, retrying after definite refusals.
    pub(crate) async fn write(&mut self, key: &str, op: WriteOp) -> Outcome {
        for _ in 0..1000 {
            match self.call(vec![write(key, op.clone())]).await.remove(0) {
                CallResponse::Outcome(outcome) => return outcome,
                CallResponse::Refused(refusal) if !refusal.indefinite => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                other => panic!("{key}: {other:?}"),
            }
        }
        panic!("{key}: refused again and again");
    }

    pub(crate) async fn put(&mut self, key: &str, value: &str) -> Outcome {
        let value = Bytes::copy_from_slice(value.as_bytes());
        self.write(key, WriteOp::Put { value }).await
    }

    /// Reads a key, retrying after refusals.
    pub(crate) async fn get(&mut self, key: &str) -> Option<String> {
        for _ in 0..1000 {
            match self.call(vec![get(key)]).await.remove(0) {
                CallResponse::Row { row, .. } => {
                    return Some(String::from_utf8_lossy(&row.value).into_owned());
                }
                CallResponse::Absent { .. } => return None,
                CallResponse::Refused(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                other => panic!("{key}: {other:?}"),
            }
        }
        panic!("{key}: refused again and again");
    }
}

pub(crate) fn write(key: &str, op: WriteOp) -> CallBody {
    CallBody::Command {
        request: None,
        command: Command::Write {
            key: Bytes::copy_from_slice(key.as_bytes()),
            op,
        },
    }
}

pub(crate) fn get(key: &str) -> CallBody {
    CallBody::Get {
        key: Bytes::copy_from_slice(key.as_bytes()),
        stale: None,
    }
}
