//! The peer link protocol on plain TCP, without HTTP/2. See `docs/internals/data-path.md`.
//!
//! ```text
//! sender    GREETING, then per frame its length (4 bytes, big-endian) and its bytes; or PING
//! receiver  GREETING, then a RECEIPT at intervals while bytes arrive; on refusal, the reason
//! ```
//!
//! It shares the gRPC port. A peer that does not return the greeting gets the same frames through
//! `Chain.Link`. The connection may use TLS, which keeps what the socket cannot take at once, so
//! every write is followed by a flush.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::BufMut;
use catena_proto::codec::Frame;
use catena_proto::conversion::ParseError;
use catena_proto::conversion::frames::LinkFrame;
use catena_proto::limits::LINK_FRAME_BYTES_MAX;
use futures::{Stream, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::time::{Instant, Sleep, sleep, timeout};

/// The first bytes in each direction. As long as the HTTP/2 preface, so that a gRPC-only server
/// rejects it at once; the first byte distinguishes the two.
pub(crate) const GREETING: &[u8; 24] = b"catena.v1.Chain/Link\r\n\r\n";
/// The frame length that marks a ping. No frame follows; it only prompts a receipt.
const PING: u32 = u32::MAX;
const RECEIPT: u8 = 0;

/// Idle time after which the sender pings.
const PING_AFTER: Duration = Duration::from_secs(1);
/// Interval between receipts. They acknowledge bytes, not frames, so that a large frame can cross a
/// slow network.
const RECEIPT_EVERY: Duration = Duration::from_millis(1_500);
/// The receipt interval under backpressure. While nothing is read, only a failed write reveals a
/// dead sender. That takes two writes, which must fit well within the link's silence timeout.
const RECEIPT_EVERY_HELD: Duration = Duration::from_millis(50);
/// Time without a receipt after which the sender reconnects. TCP alone takes minutes to give up,
/// and seconds to notice a healed network.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time without bytes after which the receiver closes the connection and frees its permit.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed for delivering the reason for a refusal.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum length of a refusal's reason that the sender reads, in bytes. A reason is a sentence or
/// two.
const REFUSAL_BYTES_MAX: u64 = 1 << 10;
/// The limit for the first frame, which only names the sender. It bounds the memory that an
/// unidentified connection can claim.
const OPENING_BYTES_MAX: usize = 16 << 10;
/// Size of the buffer that each end reuses between frames: enough for a group of a few hundred
/// small records.
const BUFFER_BYTES: usize = 64 << 10;

const _: () =
    assert!(PING_AFTER.as_millis() + RECEIPT_EVERY.as_millis() < RECEIPT_TIMEOUT.as_millis());
const _: () = assert!(LINK_FRAME_BYTES_MAX < PING as usize);

/// The reason why a stream ended. The sender then reconnects.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("the connection was closed")]
    Closed,
    #[error("the peer is not responding")]
    Silent,
    /// The receiver refused the stream with this message.
    #[error("{0}")]
    Refused(String),
    #[error("invalid frame: {0}")]
    Frame(#[from] ParseError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Sends the greeting. Returns true if the other end sends it too.
pub(crate) async fn greet(socket: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> bool {
    if write_flushed(socket, GREETING).await.is_err() {
        return false;
    }
    let (mut expected, mut received) = (&GREETING[..], [0; GREETING.len()]);
    while !expected.is_empty() {
        match socket.read(&mut received[..expected.len()]).await {
            Ok(bytes @ 1..) if expected.starts_with(&received[..bytes]) => {
                expected = &expected[bytes..]
            }
            _ => return false,
        }
    }
    true
}

/// Writes frames until their stream ends. Not cancel-safe: the connection must be closed
/// afterwards.
pub(crate) async fn send(
    mut socket: impl AsyncWrite + Unpin,
    mut frames: impl Stream<Item = LinkFrame> + Unpin,
) -> Result<!, LinkError> {
    let (mut encoded, mut quiet) = (Frame::default(), pin!(sleep(PING_AFTER)));
    loop {
        tokio::select! {
            biased;
            frame = frames.next() => {
                frame.ok_or(LinkError::Closed)?.put(&mut encoded);
                write(&mut socket, &encoded).await?;
                encoded.clear(BUFFER_BYTES);
            }
            () = &mut quiet => write_flushed(&mut socket, &PING.to_be_bytes()).await?,
        }
        quiet.as_mut().reset(Instant::now() + PING_AFTER);
    }
}

/// Writes one frame with vectored I/O, without copying its records.
async fn write(socket: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    let length = u32::try_from(frame.bytes())
        .map_err(io::Error::other)?
        .to_be_bytes();
    let slices = [&length[..]].into_iter().chain(frame.slices());
    let mut slices: Vec<_> = slices.map(IoSlice::new).collect();
    let mut left = &mut slices[..];
    while !left.is_empty() {
        match socket.write_vectored(left).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            bytes => IoSlice::advance_slices(&mut left, bytes),
        }
    }
    socket.flush().await
}

async fn write_flushed(socket: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    socket.write_all(bytes).await?;
    socket.flush().await
}

/// Reads receipts until they time out, the connection closes or a refusal arrives.
pub(crate) async fn read_receipts(mut socket: impl AsyncRead + Unpin) -> Result<!, LinkError> {
    let (mut received, mut waited) = (vec![RECEIPT], Duration::ZERO);
    while received == [RECEIPT] {
        // Wait in steps, so that a pause of this process, during which it sent nothing, counts as
        // only one step.
        waited = match timeout(PING_AFTER, socket.read(&mut received))
            .await
            .ok()
            .transpose()?
        {
            Some(0) => return Err(LinkError::Closed),
            Some(_) => Duration::ZERO,
            None => waited + PING_AFTER,
        };
        if waited >= RECEIPT_TIMEOUT {
            return Err(LinkError::Silent);
        }
    }
    // On a timeout or error, keep the part of the reason that has arrived.
    let _ = timeout(
        REFUSAL_TIMEOUT,
        socket.take(REFUSAL_BYTES_MAX).read_to_end(&mut received),
    )
    .await;
    Err(LinkError::Refused(
        String::from_utf8_lossy(&received).into_owned(),
    ))
}

/// The receiving end of a link, after the greetings.
pub(crate) struct Receiver<S> {
    socket: BufReader<S>,
    frame_bytes_max: usize,
    /// The time of the latest receipt; the greeting counts as the first.
    receipt_at: Instant,
    silence: Pin<Box<Sleep>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Receiver<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self {
            socket: BufReader::with_capacity(BUFFER_BYTES, socket),
            frame_bytes_max: OPENING_BYTES_MAX,
            receipt_at: Instant::now(),
            silence: Box::pin(sleep(IDLE_TIMEOUT)),
        }
    }

    /// Reads the next frame into its own allocation. Calls `on_progress` whenever a part of it has
    /// arrived and more is missing. Not cancel-safe.
    pub(crate) async fn read(&mut self, on_progress: impl Fn()) -> Result<LinkFrame, LinkError> {
        let mut length = PING.to_be_bytes();
        while length == PING.to_be_bytes() {
            self.fill(&mut length[..], || ()).await?;
        }
        let bytes = u32::from_be_bytes(length) as usize;
        let max = std::mem::replace(&mut self.frame_bytes_max, LINK_FRAME_BYTES_MAX);
        if bytes > max {
            let why = format!("it has {bytes} bytes, at most {max} are allowed");
            return Err(ParseError::Invalid {
                field: "frame",
                why,
            }
            .into());
        }
        let mut frame = Vec::with_capacity(bytes);
        self.fill((&mut frame).limit(bytes), on_progress).await?;
        Ok(LinkFrame::read(&frame.into())?)
    }

    async fn fill(
        &mut self,
        mut into: impl BufMut,
        on_progress: impl Fn(),
    ) -> Result<(), LinkError> {
        while into.has_remaining_mut() {
            tokio::select! {
                biased;
                read = self.socket.read_buf(&mut into) => if read? == 0 {
                    return Err(LinkError::Closed);
                },
                () = &mut self.silence => return Err(LinkError::Silent),
            }
            if into.has_remaining_mut() {
                on_progress();
            }
            self.send_receipt(RECEIPT_EVERY).await?;
        }
        Ok(())
    }

    /// Sends receipts while backpressure stops the receiver from reading, so that the sender does
    /// not time out. Fails if the sender is gone. Must be called often.
    pub(crate) async fn hold(&mut self) -> Result<(), LinkError> {
        self.send_receipt(RECEIPT_EVERY_HELD).await
    }

    async fn send_receipt(&mut self, every: Duration) -> Result<(), LinkError> {
        let now = Instant::now();
        if now >= self.receipt_at + every {
            self.receipt_at = now;
            self.silence.as_mut().reset(now + IDLE_TIMEOUT);
            let given = timeout(IDLE_TIMEOUT, write_flushed(&mut self.socket, &[RECEIPT])).await;
            given.map_err(|_| LinkError::Silent)??;
        }
        Ok(())
    }

    /// Returns the socket. The caller must not read from it or write to it.
    pub(crate) fn socket(&mut self) -> &mut S {
        self.socket.get_mut()
    }

    /// Sends the reason for a refusal, best effort, and closes the connection.
    pub(crate) async fn refuse(mut self, why: &str) {
        let sending = async {
            write_flushed(&mut self.socket, why.as_bytes()).await?;
            self.socket.shutdown().await?;
            // Closing with unread bytes resets the connection, which may discard the reason.
            tokio::io::copy_buf(&mut self.socket, &mut tokio::io::sink()).await
        };
        let _ = timeout(REFUSAL_TIMEOUT, sending).await;
    }
}

#[cfg(test)]
mod tests {
    use catena_proto::access::Identity;
    use catena_proto::ids::{ClusterId, Epoch, Incarnation, LinkId, NodeId, Origin, Seq, ShardId};
    use catena_proto::message::{Body, Forward, Message};
    use catena_proto::record::Group;
    use catena_security::{Peer, Port};
    use catena_transport::{Listener, Pool};
    use futures::stream;
    use tokio::io::{BufWriter, DuplexStream, duplex, split};

    use super::*;

    /// One end of a connection. Like TLS, it may keep what is written until it is flushed.
    type End = BufWriter<DuplexStream>;

    /// Returns a connection with tiny buffers, so that most writes are partial.
    fn pair() -> (End, End) {
        let (near, far) = duplex(61);
        (
            BufWriter::with_capacity(29, near),
            BufWriter::with_capacity(29, far),
        )
    }

    fn frame(bytes: usize) -> LinkFrame {
        let (epoch, incarnation, seq) = (Epoch::new(1), Incarnation::new(2), Seq::new(3));
        let group = Group {
            origin: Origin { epoch, incarnation },
            first: seq,
            last: seq,
            records: (0..bytes).map(|at| at as u8).collect(),
        };
        let body = Body::Forward(Forward {
            link: LinkId { incarnation, no: 1 },
            groups: vec![group; 2],
            watermark: seq,
            commit: seq,
            round: None,
            completed: None,
        });
        let shard = ShardId::new(1);
        LinkFrame {
            messages: vec![Message { shard, epoch, body }],
            ..LinkFrame::default()
        }
    }

    /// Sends `frames` and keeps the connection open.
    async fn sender(socket: End, frames: Vec<LinkFrame>) -> LinkError {
        let (receipts, socket) = split(socket);
        tokio::select! {
            Err(why) = send(socket, stream::iter(frames).chain(stream::pending())) => why,
            Err(why) = read_receipts(receipts) => why,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn frames_arrive_intact_and_in_order_and_idle_stream_stays_open() {
        let (mut near, mut far) = pair();
        assert_eq!(
            tokio::join!(greet(&mut near), greet(&mut far)),
            (true, true)
        );
        let frames = [
            frame(1),
            LinkFrame::default(),
            frame(BUFFER_BYTES),
            frame(9),
        ];
        let sending = tokio::spawn(sender(near, frames.to_vec()));
        let mut receiver = Receiver::new(far);
        for frame in frames {
            assert_eq!(receiver.read(|| ()).await.expect("a frame"), frame);
        }
        timeout(3 * IDLE_TIMEOUT, receiver.read(|| ()))
            .await
            .expect_err("a ping is no frame");
        assert!(!sending.is_finished());
    }

    /// A sender that has taken the next frame may never write again, so the earlier ones must not
    /// wait in the buffer of TLS.
    #[tokio::test]
    async fn frames_written_before_a_tls_socket_filled_arrive_without_a_further_write() {
        let (ca, node) = (
            catena_testkit::Certificates::new(ClusterId::new(1)),
            NodeId::new(1),
        );
        let security = ca.security(Identity::Node(node));
        let socket = catena_transport::bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let addr = socket.local_addr().expect("an address").to_string();
        let mut incoming = Listener::new(socket, Port::Grpc, Pool::new(4), &security).incoming();
        let connecting =
            catena_transport::connect_link(&addr, &security, Peer::Node(node), IDLE_TIMEOUT);
        let (near, far) = tokio::join!(connecting, incoming.next());
        let (mut near, mut far) = (near.expect("connected"), far.expect("accepted"));
        assert_eq!(
            tokio::join!(greet(&mut near), greet(&mut far)),
            (true, true)
        );

        // Nothing is read yet, so one poll sends until the socket is full.
        let (sent, mut taken) = (frame(4_000), 0);
        let frames = stream::repeat(sent.clone()).inspect(|_| taken += 1);
        let sending = tokio::task::unconstrained(send(&mut near, frames));
        assert!(futures::poll!(Box::pin(sending)).is_pending());
        assert!(taken > 1);
        let mut receiver = Receiver::new(far);
        for _ in 1..taken {
            assert_eq!(receiver.read(|| ()).await.expect("a frame"), sent);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_frame_does_not_time_out_while_bytes_arrive() {
        let (near, far) = pair();
        let (receipts, mut near) = split(near);
        let listening = tokio::spawn(read_receipts(receipts));
        let reading = tokio::spawn(async { Receiver::new(far).read(|| ()).await });
        let (mut encoded, mut bytes) = (Frame::default(), Vec::new());
        frame(50).put(&mut encoded);
        write(&mut bytes, &encoded).await.expect("written");
        for byte in bytes {
            sleep(PING_AFTER).await;
            assert!(!listening.is_finished());
            write_flushed(&mut near, &[byte]).await.expect("written");
        }
        assert_eq!(reading.await.expect("it ends").expect("a frame"), frame(50));
    }

    #[tokio::test(start_paused = true)]
    async fn backpressure_keeps_the_sender_and_detects_its_exit() {
        let (near, far) = pair();
        let sending = tokio::spawn(sender(near, vec![frame(999)]));
        let mut receiver = Receiver::new(far);
        let mut holding = pin!(async {
            while receiver.hold().await.is_ok() {
                sleep(RECEIPT_EVERY_HELD).await;
            }
        });
        timeout(2 * IDLE_TIMEOUT, &mut holding)
            .await
            .expect_err("the sender waits");
        sending.abort();
        timeout(3 * RECEIPT_EVERY_HELD, holding)
            .await
            .expect("it is gone");
    }

    #[tokio::test(start_paused = true)]
    async fn paused_sender_does_not_time_out_its_receiver() {
        let (near, _far) = pair();
        let mut listening = pin!(read_receipts(near));
        assert!(futures::poll!(&mut listening).is_pending());
        sleep(2 * RECEIPT_TIMEOUT).await;
        timeout(PING_AFTER, listening)
            .await
            .expect_err("a receipt has time to come");
    }

    #[tokio::test(start_paused = true)]
    async fn each_end_times_out_an_unresponsive_peer() {
        let (near, _far) = pair();
        let why = timeout(2 * RECEIPT_TIMEOUT, sender(near, vec![frame(999)])).await;
        assert!(matches!(why, Ok(LinkError::Silent)), "{why:?}");
        let (_near, far) = pair();
        let why = timeout(2 * IDLE_TIMEOUT, Receiver::new(far).read(|| ())).await;
        assert!(matches!(why, Ok(Err(LinkError::Silent))), "{why:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_frame_is_refused_unread_with_a_reason() {
        for (before, max) in [(0, OPENING_BYTES_MAX), (1, LINK_FRAME_BYTES_MAX)] {
            let (mut near, far) = pair();
            let mut receiver = Receiver::new(far);
            for _ in 0..before {
                write_flushed(&mut near, &[0; 4]).await.expect("written");
                receiver.read(|| ()).await.expect("an empty frame");
            }
            let length = (max as u32 + 1).to_be_bytes();
            write_flushed(&mut near, &length).await.expect("written");
            let why = receiver.read(|| ()).await.expect_err("refused").to_string();
            assert!(why.contains(&format!("at most {max}")), "{why}");
            let ((), Err(received)) = tokio::join!(receiver.refuse(&why), read_receipts(near));
            assert_eq!(received.to_string(), why);
        }
    }
}
