//! A connection's socket and buffers, with their bounds.
//!
//! The connection keeps reading while replies are unsent, because some clients read nothing until
//! they have written a whole pipeline. It is closed only if it holds much memory and is stuck.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use catena_shares::{Charge, MemoryBudget, Party};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::feed::Mailbox;
use crate::info::NetBytes;
use crate::limits::{
    COMMAND_BYTES_MAX, INPUT_WAIT_TIMEOUT, MEMORY_EXEMPT_BYTES, OUTPUT_BYTES_MAX,
    OUTPUT_PROGRESS_TIMEOUT, PROGRESS_TIMEOUT,
};
use crate::reply::{Protocol, Reply, encode_bulk_header, encode_push};
use crate::server::Phase;

/// The size of the input buffer at rest.
const BUFFER_BYTES_MIN: usize = 2 << 10;
/// The size to which the input buffer grows while reads fill it, so that a deep pipeline shares
/// commits.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// The size at which encoded replies are set aside, so that no buffer is moved as it grows.
const CHUNK_BYTES: usize = 64 << 10;
/// The size from which a value is sent from its own buffer. A copy would need new pages from the
/// kernel. A smaller value could keep a buffer of many times its size alive.
const SHARED_BYTES_MIN: usize = 512 << 10;
/// Bytes that count as progress. A client cannot keep its memory by trickling fewer.
const PROGRESS_BYTES_MIN: usize = 64 << 10;
/// Time for which input is discarded before a close. Unread input would reset the connection, and
/// the client could lose the last reply.
const LINGER: Duration = Duration::from_millis(500);
/// Time after which a waiting command reads far ahead. Most waits end sooner, and the rest of a deep
/// pipeline takes less memory in the socket.
const READ_AHEAD_DELAY: Duration = Duration::from_millis(250);

/// A plaintext or TLS connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// The end of a wait for input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Received {
    Input,
    /// No more input will arrive.
    End,
    /// Something else needs the connection's attention.
    Nothing,
}

pub(super) struct Wire {
    socket: Box<dyn Socket>,
    pub(super) input: BytesMut,
    /// The number of bytes to read next.
    read_bytes: usize,
    /// Unsent replies: `chunks`, and then `output`.
    chunks: VecDeque<Bytes>,
    chunk_bytes: usize,
    output: BytesMut,
    is_flushed: bool,
    has_ended: bool,
    /// True if the client has ended the input, or can get no further reply.
    pub(super) is_closed: bool,
    /// The size of the replies that the user's rate limits have not counted yet.
    pub(super) uncounted_bytes: usize,
    pub(super) net_bytes: Arc<NetBytes>,
    /// The time since which the connection has waited with little progress.
    waiting_since: Option<Instant>,
    /// Bytes read and written since then.
    progress_bytes: usize,
    output_charge: Charge,
    /// Covers the commands that have been received and not executed.
    pub(super) input_charge: Charge,
    /// Resolves when the node stops, or a new hold begins.
    draining: BoxFuture<'static, ()>,
    /// True if the connection was opened during a hold.
    was_held: bool,
    /// The node waits for this to be dropped.
    phase: watch::Receiver<Phase>,
}

impl Wire {
    pub(super) fn new(
        socket: Box<dyn Socket>,
        budget: &Arc<MemoryBudget>,
        phase: watch::Receiver<Phase>,
    ) -> Self {
        let (mut watched, was_held) = (phase.clone(), phase.borrow().is_held);
        let draining = async move {
            if was_held {
                drop(watched.wait_for(|at| !at.is_held || at.is_stopping).await);
            }
            drop(watched.wait_for(|at| !at.is_serving()).await);
        };
        Self {
            socket,
            input: BytesMut::new(),
            read_bytes: BUFFER_BYTES_MIN,
            chunks: VecDeque::new(),
            chunk_bytes: 0,
            output: BytesMut::new(),
            is_flushed: true,
            has_ended: false,
            is_closed: false,
            uncounted_bytes: 0,
            net_bytes: Arc::default(),
            waiting_since: None,
            progress_bytes: 0,
            output_charge: budget.charge(Party::default()),
            input_charge: budget.charge_for_input(Party::default()),
            draining: draining.boxed(),
            was_held,
            phase,
        }
    }

    /// Returns true if the connection was opened during a hold, and the node is still held.
    pub(super) fn is_held(&self) -> bool {
        self.was_held && self.is_node_held()
    }

    pub(super) fn is_node_held(&self) -> bool {
        self.phase.borrow().is_held
    }

    /// Names the party that pays for the buffers.
    pub(super) const fn assign(&mut self, party: Party) {
        self.input_charge.assign(party);
        self.output_charge.assign(party);
    }

    /// Queues a reply, and returns its size.
    pub(super) fn send(&mut self, reply: &Reply, protocol: Protocol) -> usize {
        let before = self.unsent_bytes();
        match reply {
            Reply::Bulk(value) if value.len() >= SHARED_BYTES_MIN => self.send_shared(value),
            _ => reply.encode(protocol, &mut self.output),
        }
        let bytes = self.unsent_bytes() - before;
        self.uncounted_bytes += bytes;
        self.set_aside();
        bytes
    }

    #[cold]
    fn send_shared(&mut self, value: &Bytes) {
        encode_bulk_header(value.len(), &mut self.output);
        // This buffer is small, and the next replies can use the rest of it.
        let header = self.output.split().freeze();
        self.add_chunk(header);
        self.add_chunk(value.clone());
        self.output.extend_from_slice(b"\r\n");
    }

    pub(super) fn send_push(&mut self, items: &[Reply], protocol: Protocol) {
        encode_push(items, protocol, &mut self.output);
        self.set_aside();
    }

    fn set_aside(&mut self) {
        if self.output.len() >= CHUNK_BYTES {
            let chunk = std::mem::take(&mut self.output).freeze();
            self.add_chunk(chunk);
        }
    }

    fn add_chunk(&mut self, chunk: Bytes) {
        self.chunk_bytes += chunk.len();
        self.chunks.push_back(chunk);
        self.output_charge.set(self.unsent_bytes());
    }

    /// Returns true if enough replies are unsent to write them before the next read.
    pub(super) fn has_backlog(&self) -> bool {
        !self.chunks.is_empty()
    }

    fn unsent_bytes(&self) -> usize {
        self.chunk_bytes + self.output.len()
    }

    /// Writes what the socket accepts. Waits only while the unsent replies exceed a limit.
    pub(super) async fn make_room(&mut self) -> io::Result<()> {
        let is_full =
            |wire: &Self| wire.unsent_bytes() > OUTPUT_BYTES_MAX || wire.output_charge.is_needed();
        self.wait(OUTPUT_PROGRESS_TIMEOUT, |wire, context| {
            match wire.poll_send(context)? {
                Poll::Pending if is_full(wire) => Poll::Pending,
                _ => Poll::Ready(Ok(())),
            }
        })
        .await
    }

    /// Returns true once the input has ended or failed, or the node is stopping.
    pub(super) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Ends the input as the client could, so that the connection closes after its replies.
    pub(super) const fn end_input(&mut self) {
        self.has_ended = true;
    }

    /// Sends replies until more input has arrived, `mailbox` is woken, or a backlog is sent. It
    /// reads only while less than `input_max` bytes are unparsed.
    pub(super) async fn receive(
        &mut self,
        mailbox: &Mailbox,
        input_max: usize,
    ) -> io::Result<Received> {
        // A connection would otherwise keep the buffer of its largest burst for as long as it is
        // open.
        if self.input.is_empty() && self.input.capacity() > 2 * self.read_bytes {
            self.input = BytesMut::new();
        }
        self.input.reserve(self.read_bytes);
        let had_backlog = self.has_backlog();
        let receiving = self.wait(Duration::MAX, |wire, context| {
            // Waiting for the replies to be sent would deadlock with a client that writes its whole
            // pipeline before it reads.
            let _ = wire.poll_send(context)?;
            if wire.has_ended || wire.draining.poll_unpin(context).is_ready() {
                return Poll::Ready(Ok(Received::End));
            }
            if wire.input.len() < input_max
                && let Poll::Ready(read) =
                    pin!(wire.socket.read_buf(&mut wire.input)).poll(context)?
            {
                wire.progress_bytes += read;
                wire.net_bytes.input.fetch_add(read as u64, Relaxed);
                wire.is_closed = read == 0;
                wire.read_bytes = (4 * read).clamp(BUFFER_BYTES_MIN, INPUT_BYTES_MAX);
                return Poll::Ready(Ok(if read > 0 {
                    Received::Input
                } else {
                    Received::End
                }));
            }
            if mailbox.poll_woken(context) || had_backlog && !wire.has_backlog() {
                return Poll::Ready(Ok(Received::Nothing));
            }
            Poll::Pending
        });
        let received = receiving.await;
        self.is_closed |= received.is_err();
        self.has_ended = matches!(received, Ok(Received::End) | Err(_));
        received
    }

    /// Receives until the input has ended. [`Self::read_ahead_max`] explains the arguments.
    pub(super) async fn wait_for_end(
        &mut self,
        mailbox: &Mailbox,
        since: Instant,
        held_bytes: usize,
    ) {
        while !self.has_ended {
            match self.read_ahead_max(since, held_bytes) {
                0 => drop(timeout(READ_AHEAD_DELAY, self.receive(mailbox, 0)).await),
                input_max => drop(self.receive(mailbox, input_max).await),
            }
        }
    }

    /// Returns the `input_max` with which a command that has waited `since` then looks for the end of
    /// the input. `held_bytes` is the size of the parsed commands.
    ///
    /// If the end stays out of reach, the connection counts as closed. Its commands could otherwise
    /// run at any time after their client has gone.
    pub(super) fn read_ahead_max(&mut self, since: Instant, held_bytes: usize) -> usize {
        let bytes = self.input.len();
        if bytes < MEMORY_EXEMPT_BYTES
            || (since.elapsed() >= READ_AHEAD_DELAY
                && bytes <= COMMAND_BYTES_MAX
                && self.input_charge.try_grow(held_bytes + bytes))
        {
            return usize::MAX;
        }
        if since.elapsed() >= INPUT_WAIT_TIMEOUT {
            (self.has_ended, self.is_closed) = (true, true);
        }
        0
    }

    /// Sends the remaining replies, and then the end of the output.
    pub(super) async fn end_output(&mut self) -> io::Result<()> {
        self.wait(OUTPUT_PROGRESS_TIMEOUT, Self::poll_send).await?;
        let ended = timeout(LINGER, self.socket.shutdown()).await;
        ended.unwrap_or(Ok(()))
    }

    /// Sends the remaining replies, and closes the connection.
    pub(super) async fn close(mut self) -> io::Result<()> {
        self.end_output().await?;
        let mut sink = tokio::io::sink();
        timeout(LINGER, tokio::io::copy(&mut self.socket, &mut sink))
            .await
            .map_or(Ok(()), |copied| copied.map(drop))
    }

    fn has_charge(&self, matches: fn(&Charge) -> bool) -> bool {
        matches(&self.output_charge) || matches(&self.input_charge)
    }

    /// Waits for `poll`. Fails after `patience` without progress, or sooner if others need the
    /// connection's memory.
    async fn wait<T>(
        &mut self,
        patience: Duration,
        mut poll: impl FnMut(&mut Self, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> io::Result<T> {
        let is_unlimited =
            |wire: &Self| !wire.has_charge(Charge::is_counted) && patience == Duration::MAX;
        // This poll may finish without a timer, or free the memory.
        if !is_unlimited(self)
            && let Poll::Ready(result) = poll_fn(|context| Poll::Ready(poll(self, context))).await
        {
            return result;
        }
        // Connection pools keep idle connections open for good, and those cost nothing of the
        // budget.
        if is_unlimited(self) {
            self.waiting_since = None;
            return poll_fn(|context| poll(self, context)).await;
        }
        loop {
            let now = Instant::now();
            if self.progress_bytes >= PROGRESS_BYTES_MIN || self.waiting_since.is_none() {
                (self.waiting_since, self.progress_bytes) = (Some(now), 0);
            }
            let waited = now - self.waiting_since.unwrap_or(now);
            let is_needed = self.has_charge(Charge::is_needed);
            if waited >= patience || (is_needed && waited >= PROGRESS_TIMEOUT) {
                let why = "the client holds much memory, and neither sends nor reads";
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            // Nothing wakes this task when another one runs short of memory, so it must look again.
            let polling = poll_fn(|context| poll(self, context));
            if let Ok(result) = timeout(PROGRESS_TIMEOUT / 8, polling).await {
                return result;
            }
        }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unsent_bytes() > 0 {
            let next = self.chunks.front().map_or(&self.output[..], |chunk| chunk);
            let written = ready!(Pin::new(&mut self.socket).poll_write(context, next))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            (self.is_flushed, self.progress_bytes) = (false, self.progress_bytes + written);
            self.net_bytes.output.fetch_add(written as u64, Relaxed);
            let Some(chunk) = self.chunks.front_mut() else {
                self.output.advance(written);
                continue;
            };
            chunk.advance(written);
            self.chunk_bytes -= written;
            // A chunk's memory is freed only as a whole.
            if self.chunks.pop_front_if(|chunk| chunk.is_empty()).is_some() {
                self.output_charge.set(self.chunk_bytes);
            }
        }
        // TLS may keep written bytes in a buffer of its own.
        if !self.is_flushed {
            ready!(Pin::new(&mut self.socket).poll_flush(context))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_wait_finds_the_end_behind_much_input_or_gives_the_connection_up() {
        for (behind, expected) in [
            (1, Duration::ZERO),
            (COMMAND_BYTES_MAX / 2, READ_AHEAD_DELAY),
            (4 * COMMAND_BYTES_MAX, INPUT_WAIT_TIMEOUT),
        ] {
            let (socket, mut client) = tokio::io::duplex(INPUT_BYTES_MAX);
            tokio::spawn(async move { client.write_all(&vec![0; behind]).await });
            let (budget, phase) = (
                crate::memory::new_budget(|bytes| bytes),
                watch::Sender::default(),
            );
            let mut wire = Wire::new(Box::new(socket), &budget, phase.subscribe());
            let began = Instant::now();
            wire.wait_for_end(&Mailbox::new(&budget), began, 0).await;
            assert_eq!((began.elapsed(), wire.is_closed), (expected, true));
            assert!(wire.input.len() <= COMMAND_BYTES_MAX + INPUT_BYTES_MAX);
        }
    }
}
