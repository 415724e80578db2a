//! A pipe on a socket of its own, without HTTP/2. See `docs/internals/data-path.md`.
//!
//! ```text
//! client  GREETING, Open (headers), then Frame (`PipeRequest`) or Ping
//! node    GREETING, Open (empty),   then Frame (`PipeResponse`) or Pong; Error ends either
//! ```
//!
//! A message is its kind (1 byte), the length of its body (3 bytes, big-endian) and the body.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};

use super::Frame;
use crate::errors::Refusal;
use crate::limits::PIPE_FRAME_BYTES_MAX;
use crate::wire;

/// The first bytes in each direction. As long as the HTTP/2 preface, so that a server without this
/// protocol rejects it at once. The first byte distinguishes it from the other protocols of the
/// port.
pub const PIPE_GREETING: &[u8; 24] = b"kv.catena.v1/Pipe/01\r\n\r\n";
/// The ALPN name of this protocol.
pub const ALPN_PIPE: &[u8] = b"catena-pipe";
/// The limit of a message: twice the frame limit, because senders only estimate a frame's size.
pub const PIPE_MESSAGE_BYTES_MAX: usize = 2 * PIPE_FRAME_BYTES_MAX;

/// The limit of the client's `Open`, which bounds the memory that a stranger can claim.
const HEADERS_BYTES_MAX: usize = 4 << 10;
const HEAD_BYTES: usize = 4;
/// The least free space of a read, and the size of the buffer that an idle socket keeps.
const READ_BYTES_MIN: usize = 512;
const BUFFER_BYTES: usize = 4 << 10;

const OPEN: u8 = 1;
const FRAME: u8 = 2;
const PING: u8 = 3;
const PONG: u8 = 4;
const ERROR: u8 = 5;

/// A message that a [`PipeSocket`] has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PipeMessage {
    /// The other end supports this protocol. It comes first, and once.
    Greeting,
    /// The client's credentials as HTTP headers, or the node's acceptance of them.
    Open(Box<HeaderMap>),
    /// An encoded frame of requests or responses.
    Frame(Bytes),
    /// A request for a sign of life.
    Ping,
    /// A sign of life.
    Pong,
    /// The reason why the node ends the pipe.
    Error(Box<Refusal>),
}

/// The start of the receive buffer.
enum Parsed {
    Message(PipeMessage),
    /// The next message lacks at least `missing` bytes.
    Incomplete {
        missing: usize,
    },
}

/// A byte stream that carries the messages of a pipe. Sending only queues: the owner calls
/// [`PipeSocket::poll_flush`], and stops sending while [`PipeSocket::is_full`].
#[derive(Debug)]
pub struct PipeSocket<S> {
    socket: S,
    received: BytesMut,
    is_greeted: bool,
    bytes_max: usize,
    unsent: Vec<u8>,
    /// The length of the prefix of `unsent` that has been written.
    written: usize,
    bytes_read: u64,
    bytes_written: u64,
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

impl<S: AsyncRead + AsyncWrite + Unpin> PipeSocket<S> {
    /// Wraps a new connection, and queues the greeting.
    pub fn new(socket: S) -> Self {
        Self {
            socket,
            received: BytesMut::new(),
            is_greeted: false,
            bytes_max: HEADERS_BYTES_MAX,
            unsent: PIPE_GREETING.to_vec(),
            written: 0,
            bytes_read: 0,
            bytes_written: 0,
        }
    }

    /// Returns the byte stream.
    pub const fn get_mut(&mut self) -> &mut S {
        &mut self.socket
    }

    /// Returns the number of bytes that have been read.
    pub const fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Returns the number of bytes that have been written.
    pub const fn bytes_written(&self) -> u64 {
        self.bytes_written
    }

    /// Returns true if at least a full frame waits to be written.
    pub const fn is_full(&self) -> bool {
        self.unsent.len() >= PIPE_FRAME_BYTES_MAX
    }

    fn begin(&mut self, kind: u8, bytes: usize) {
        debug_assert!(bytes <= PIPE_MESSAGE_BYTES_MAX);
        self.unsent.reserve(HEAD_BYTES + bytes);
        self.unsent.put_u8(kind);
        self.unsent.put_uint(bytes as u64, HEAD_BYTES - 1);
    }

    /// Queues [`PipeMessage::Open`].
    pub fn send_open(&mut self, headers: &HeaderMap) {
        let lines = headers.iter().map(|(name, value)| {
            [name.as_str().as_bytes(), b":", value.as_bytes(), b"\n"].concat()
        });
        let body = lines.collect::<Vec<_>>().concat();
        self.begin(OPEN, body.len());
        self.unsent.extend(body);
    }

    /// Queues [`PipeMessage::Frame`].
    pub fn send_frame(&mut self, frame: &Frame) {
        self.begin(FRAME, frame.bytes());
        frame.write_to(&mut self.unsent);
    }

    /// Queues [`PipeMessage::Ping`].
    pub fn send_ping(&mut self) {
        self.begin(PING, 0);
    }

    /// Queues [`PipeMessage::Pong`], unless other bytes are about to serve as a sign of life.
    pub fn send_pong(&mut self) {
        if self.unsent.is_empty() {
            self.begin(PONG, 0);
        }
    }

    /// Queues [`PipeMessage::Error`].
    pub fn send_error(&mut self, why: &Refusal) {
        let error = wire::PipeError::from(why);
        self.begin(ERROR, error.encoded_len());
        error.encode_raw(&mut self.unsent);
    }

    /// Frees the buffers that large frames have left behind. For a socket that has become idle.
    pub fn shrink(&mut self) {
        self.unsent.shrink_to(BUFFER_BYTES);
        if self.received.is_empty() {
            self.received = BytesMut::new();
        }
    }

    /// Writes the queued messages.
    ///
    /// # Errors
    /// Those of the byte stream.
    pub fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.is_empty() {
            return Poll::Ready(Ok(()));
        }
        while self.written < self.unsent.len() {
            let rest = &self.unsent[self.written..];
            let bytes = ready!(Pin::new(&mut self.socket).poll_write(context, rest))?;
            if bytes == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += bytes;
            self.bytes_written += bytes as u64;
        }
        // TLS keeps what the socket could not take.
        ready!(Pin::new(&mut self.socket).poll_flush(context))?;
        self.unsent.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }

    /// Returns the next message.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the other end violates the protocol, and
    /// [`io::ErrorKind::UnexpectedEof`] once it has closed the connection.
    pub fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<io::Result<PipeMessage>> {
        loop {
            let missing = match self.parse()? {
                Parsed::Message(message) => return Poll::Ready(Ok(message)),
                Parsed::Incomplete { missing } => missing,
            };
            // Spare room lets a short read show that the socket is drained, which saves a call.
            if self.received.capacity() - self.received.len() < missing + READ_BYTES_MIN {
                self.received.reserve(missing + BUFFER_BYTES);
            }
            match ready!(pin!(self.socket.read_buf(&mut self.received)).poll(context))? {
                0 => {
                    let closed = "the connection was closed";
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, closed)));
                }
                bytes => self.bytes_read += bytes as u64,
            }
        }
    }

    /// Takes the next message from the buffer, if it is complete.
    fn parse(&mut self) -> io::Result<Parsed> {
        if !self.is_greeted {
            let bytes = self.received.len().min(PIPE_GREETING.len());
            if self.received[..bytes] != PIPE_GREETING[..bytes] {
                return Err(invalid("the other end does not speak the pipe protocol"));
            } else if bytes < PIPE_GREETING.len() {
                return Ok(Parsed::Incomplete { missing: 0 });
            }
            self.received.advance(bytes);
            self.is_greeted = true;
            return Ok(Parsed::Message(PipeMessage::Greeting));
        }
        let Some(&[kind, high, middle, low]) = self.received.first_chunk() else {
            return Ok(Parsed::Incomplete { missing: 0 });
        };
        let (bytes, max) = (
            u32::from_be_bytes([0, high, middle, low]) as usize,
            self.bytes_max,
        );
        if bytes > max {
            let why = format!("a message of the pipe has {bytes} bytes; at most {max} are allowed");
            return Err(invalid(why));
        }
        if let missing @ 1.. = (HEAD_BYTES + bytes).saturating_sub(self.received.len()) {
            return Ok(Parsed::Incomplete { missing });
        }
        self.received.advance(HEAD_BYTES);
        let body = self.received.split_to(bytes).freeze();
        self.bytes_max = PIPE_MESSAGE_BYTES_MAX;
        Ok(Parsed::Message(match kind {
            FRAME => PipeMessage::Frame(body),
            PING => PipeMessage::Ping,
            PONG => PipeMessage::Pong,
            OPEN if bytes <= HEADERS_BYTES_MAX => {
                let headers = parse_headers(&body);
                PipeMessage::Open(headers.ok_or_else(|| invalid("malformed headers"))?.into())
            }
            ERROR if bytes <= HEADERS_BYTES_MAX => {
                let error =
                    wire::PipeError::decode(body).map_err(|why| invalid(why.to_string()))?;
                PipeMessage::Error(Box::new(error.into()))
            }
            _ => return Err(invalid(format!("an unknown message of kind {kind}"))),
        }))
    }
}

fn parse_headers(body: &[u8]) -> Option<HeaderMap> {
    let header = |line: &[u8]| {
        let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
        let mut value = HeaderValue::from_bytes(&value[1..]).ok()?;
        // One may be a token, which `Debug` must not print.
        value.set_sensitive(true);
        Some((HeaderName::from_bytes(name).ok()?, value))
    };
    let lines = body.split(|byte| *byte == b'\n');
    lines.filter(|line| !line.is_empty()).map(header).collect()
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use proptest::prelude::*;
    use tokio::io::{AsyncWriteExt, BufWriter, duplex};

    use super::*;

    /// Returns the messages in `bytes`, and the error that follows them.
    fn parsed(bytes: &[u8]) -> (Vec<PipeMessage>, io::Error) {
        let mut socket = PipeSocket::new(tokio::io::join(bytes, tokio::io::sink()));
        let (mut messages, mut context) = (Vec::new(), Context::from_waker(Waker::noop()));
        loop {
            match socket.poll_message(&mut context) {
                Poll::Ready(Ok(message)) => messages.push(message),
                Poll::Ready(Err(why)) => return (messages, why),
                Poll::Pending => unreachable!("a slice is always ready"),
            }
        }
    }

    proptest! {
        /// The writer keeps bytes until it is flushed, as TLS does.
        #[test]
        fn messages_arrive_whole_however_the_bytes_are_cut(
            sizes in prop::collection::vec(0..20_000_usize, 0..6),
            window in 1..9_000_usize,
        ) {
            let (near, far) = duplex(window);
            let (mut near, mut far) = (PipeSocket::new(BufWriter::new(near)), PipeSocket::new(far));
            let header = (HeaderName::from_static("name"), HeaderValue::from_static("a: b"));
            let headers = HeaderMap::from_iter([header]);
            near.send_open(&headers);
            let mut expected = vec![PipeMessage::Greeting, PipeMessage::Open(headers.into())];
            for size in sizes {
                let mut frame = Frame::default();
                frame.put_value(&(0..size).map(|at| at as u8).collect());
                near.send_frame(&frame);
                near.send_ping();
                expected.extend([PipeMessage::Frame(frame.to_bytes()), PipeMessage::Ping]);
            }
            let refusal = Refusal::interrupted("the end");
            near.send_error(&refusal);
            expected.push(PipeMessage::Error(refusal.into()));
            let (mut received, mut context) = (Vec::new(), Context::from_waker(Waker::noop()));
            loop {
                let is_flushed = near.poll_flush(&mut context).is_ready();
                while let Poll::Ready(message) = far.poll_message(&mut context) {
                    received.push(message.expect("a valid message"));
                }
                if is_flushed {
                    break;
                }
            }
            prop_assert_eq!(received, expected);
            prop_assert!(pin!(near.get_mut().shutdown()).poll(&mut context).is_ready());
            let Poll::Ready(Err(end)) = far.poll_message(&mut context) else {
                panic!("the end is an error");
            };
            prop_assert_eq!(end.kind(), io::ErrorKind::UnexpectedEof);
        }

        #[test]
        fn garbage_ends_with_an_error(kind in 0..7_u8, body in prop::collection::vec(any::<u8>(), 0..60)) {
            let head = [kind, 0, 0, body.len() as u8];
            let (messages, _) = parsed(&[&PIPE_GREETING[..], &head, &body].concat());
            prop_assert!(matches!(messages.len(), 1 | 2));
        }
    }

    #[test]
    fn another_protocol_and_an_oversized_message_are_refused_unread() {
        let (messages, why) = parsed(b"H");
        assert_eq!((messages, why.kind()), (vec![], io::ErrorKind::InvalidData));
        let open = [OPEN, 0, 0, 0];
        for (before, max) in [
            (&[][..], HEADERS_BYTES_MAX),
            (&open, PIPE_MESSAGE_BYTES_MAX),
        ] {
            let head = ((u32::from(FRAME) << 24) + max as u32 + 1).to_be_bytes();
            let (_, why) = parsed(&[&PIPE_GREETING[..], before, &head].concat());
            assert!(why.to_string().contains(&format!("at most {max}")), "{why}");
        }
    }
}
