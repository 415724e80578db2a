//! gRPC calls directly on HTTP/2. The client shares the cores with the servers, so it leaves out
//! the tasks and queues of a tonic channel.

use std::net::SocketAddr;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::RecvStream;
use h2::client::SendRequest;
use prost::Message;
use tokio::net::TcpStream;
use tonic::codegen::http::uri::{Authority, Scheme};
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue, Request, Uri, header};
use tonic::{Code, Status};

use crate::Result;

/// The size of the prefix of a message: a compression flag, and the length.
const PREFIX_BYTES: usize = 5;
/// The flow control window, which is so large that no server waits for it.
const WINDOW_BYTES: u32 = 64 << 20;
const HEADERS: [(HeaderName, &str); 2] = [
    (header::CONTENT_TYPE, "application/grpc"),
    (header::TE, "trailers"),
];

/// One connection. Clones share it.
#[derive(Clone)]
pub(crate) struct Channel {
    sender: SendRequest<Bytes>,
    authority: Authority,
}

/// The responses of one call.
pub(crate) struct Responses {
    body: RecvStream,
    received: BytesMut,
}

impl Channel {
    pub(super) async fn open(addr: SocketAddr) -> Result<Self> {
        let socket = TcpStream::connect(addr).await;
        let socket = socket.map_err(|why| format!("cannot connect to {addr}: {why}"))?;
        socket.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES);
        builder.initial_connection_window_size(WINDOW_BYTES);
        let (sender, driver) = builder.handshake(socket).await?;
        // Its error also fails the calls.
        tokio::spawn(driver);
        let authority = addr.to_string().parse()?;
        Ok(Self { sender, authority })
    }

    /// Makes a unary call.
    pub(crate) async fn call<M: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<M> {
        let mut responses = self.start(path, request, true).await?;
        let response = responses.next().await?;
        responses.check_end().await?;
        Ok(response)
    }

    /// Starts a call with one request. The stream of requests stays open unless `is_last`.
    pub(crate) async fn start(
        &mut self,
        path: &'static str,
        request: &impl Message,
        is_last: bool,
    ) -> Result<Responses> {
        let uri = Uri::builder().scheme(Scheme::HTTP);
        let uri = uri.authority(self.authority.clone()).path_and_query(path);
        let mut head = Request::post(uri.build()?).body(())?;
        let headers = HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value)));
        head.headers_mut().extend(headers);
        let bytes = request.encoded_len();
        let mut message = Vec::with_capacity(PREFIX_BYTES + bytes);
        message.put_u8(0);
        message.put_u32(bytes.try_into()?);
        request.encode(&mut message)?;
        std::future::poll_fn(|context| self.sender.poll_ready(context)).await?;
        let (response, mut stream) = self.sender.send_request(head, false)?;
        stream.send_data(message.into(), is_last)?;
        let (head, body) = response.await?.into_parts();
        if head.headers.contains_key(Status::GRPC_STATUS) {
            check_status(&head.headers)?;
        }
        let received = BytesMut::new();
        Ok(Responses { body, received })
    }
}

impl Responses {
    /// Returns the next response. The end of the call is an error.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<M> {
        loop {
            if let Some(mut length) = self.received.get(1..PREFIX_BYTES) {
                let end = PREFIX_BYTES + length.get_u32() as usize;
                if self.received.len() >= end {
                    let message = self.received.split_to(end).freeze();
                    return Ok(M::decode(message.slice(PREFIX_BYTES..))?);
                }
            }
            let Some(data) = self.body.data().await.transpose()? else {
                self.check_end().await?;
                return Err("a call has ended without its response".into());
            };
            self.body.flow_control().release_capacity(data.len())?;
            self.received.extend_from_slice(&data);
        }
    }

    async fn check_end(&mut self) -> Result<()> {
        check_status(&self.body.trailers().await?.unwrap_or_default())
    }
}

fn check_status(headers: &HeaderMap) -> Result<()> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() == Code::Ok => Ok(()),
        Some(status) => Err(status.into()),
        None => Err("a call has ended without a status".into()),
    }
}
