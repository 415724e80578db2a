//! Sends `AppendEntries` requests to one master over a long-lived stream. A unary call for each
//! heartbeat would keep idle masters busy.

use catena_proto::wire::raft_client::RaftClient;
use catena_proto::wire::{RaftReply, RaftRequest};
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// The state of the stream, which determines how the next request is sent.
#[derive(Debug, Default)]
pub(crate) enum Appends {
    /// No stream is open; the next request opens one.
    #[default]
    Closed,
    /// The stream is open, and every request on it has had its response.
    Open(mpsc::Sender<RaftRequest>, Box<Streaming<RaftReply>>),
}

impl Appends {
    /// Sends one request and waits for its response.
    ///
    /// Cancel-safe: a failed or canceled call drops the stream, so a late response is never matched
    /// to the next request.
    pub(crate) async fn call(
        &mut self,
        client: &mut RaftClient<Channel>,
        request: RaftRequest,
    ) -> Result<RaftReply, Status> {
        let ended = || Status::unavailable("the peer closed the stream");
        let (requests, mut replies) = match std::mem::take(self) {
            Self::Open(requests, replies) => {
                requests.send(request).await.map_err(|_| ended())?;
                (requests, replies)
            }
            Self::Closed => {
                let (requests, later) = mpsc::channel(1);
                let all = tokio_stream::once(request.clone()).chain(ReceiverStream::new(later));
                let replies = client.append_stream(all).await?.into_inner();
                (requests, Box::new(replies))
            }
        };
        let reply = replies.message().await?.ok_or_else(ended)?;
        *self = Self::Open(requests, replies);
        Ok(reply)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use catena_proto::wire::raft_server::{Raft, RaftServer};
    use futures::stream::BoxStream;
    use futures::{FutureExt, TryStreamExt};
    use tonic::transport::server::TcpIncoming;
    use tonic::transport::{Endpoint, Server};
    use tonic::{Request, Response};

    use super::*;

    /// A server that echoes the payload of each request.
    struct Echo {
        streams_opened: AtomicUsize,
    }

    type Reply<T = RaftReply> = Result<Response<T>, Status>;

    fn echo(request: RaftRequest) -> RaftReply {
        RaftReply {
            payload: request.payload,
            speaks: None,
            incarnation: 0,
        }
    }

    fn unknown<T>() -> Reply<T> {
        Err(Status::unimplemented(""))
    }

    #[tonic::async_trait]
    impl Raft for Echo {
        type FetchLogStream = Self::AppendStreamStream;
        type AppendStreamStream = BoxStream<'static, Result<RaftReply, Status>>;

        async fn append_stream(
            &self,
            all: Request<Streaming<RaftRequest>>,
        ) -> Reply<Self::AppendStreamStream> {
            self.streams_opened.fetch_add(1, Ordering::Relaxed);
            Ok(Response::new(all.into_inner().map_ok(echo).boxed()))
        }
        async fn append(&self, _: Request<RaftRequest>) -> Reply {
            unknown()
        }
        async fn vote(&self, _: Request<RaftRequest>) -> Reply {
            unknown()
        }
        async fn pre_vote(&self, _: Request<RaftRequest>) -> Reply {
            unknown()
        }
        async fn ping(&self, _: Request<RaftRequest>) -> Reply {
            unknown()
        }
        async fn fetch_log(&self, _: Request<RaftRequest>) -> Reply<Self::FetchLogStream> {
            unknown()
        }
        async fn install_snapshot(&self, _: Request<RaftRequest>) -> Reply {
            unknown()
        }
        async fn introduce(&self, _: Request<RaftRequest>) -> Reply {
            unknown()
        }
        async fn take_over(&self, _: Request<RaftRequest>) -> Reply {
            unknown()
        }
    }

    #[tokio::test]
    async fn responses_match_requests_after_a_canceled_call() {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let addr = format!("http://{}", incoming.local_addr().expect("an address"));
        let other = Arc::new(Echo {
            streams_opened: 0.into(),
        });
        let server = Server::builder().add_service(RaftServer::from_arc(Arc::clone(&other)));
        tokio::spawn(server.serve_with_incoming(incoming));
        let mut client = RaftClient::new(
            Endpoint::from_shared(addr)
                .expect("an address")
                .connect_lazy(),
        );
        let mut appends = Appends::default();
        for no in 0..7 {
            let request = RaftRequest {
                payload: vec![no].into(),
                ..RaftRequest::default()
            };
            let call = appends.call(&mut client, request);
            match no {
                3 => assert!(call.now_or_never().is_none()),
                _ => assert_eq!(call.await.expect("a response").payload, vec![no]),
            }
        }
        assert_eq!(other.streams_opened.load(Ordering::Relaxed), 2);
    }
}
