//! A connection's socket and buffers, with their bounds.
//!
//! The connection keeps reading while replies are unsent, because some clients read nothing until
//! they have written a whole pipeline. It is closed only if it holds much memory and is stuck.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use catena_shares::internal::Party;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::feed::Mailbox;
use crate::limits::{
    COMMAND_BYTES_MAX, INPUT_WAIT_TIMEOUT, MEMORY_EXEMPT_BYTES, OUTPUT_BYTES_MAX,
    OUTPUT_PROGRESS_TIMEOUT, PROGRESS_TIMEOUT, RETRY_TIMEOUT,
};
use crate::memory::{Budget, Charge};
use crate::node::Phase;
use crate::reply::{Protocol, Reply, encode_bulk_header, encode_push};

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
/// Time for which a worker may pause while it sends the last jobs of a closing connection. Its other
/// threads may keep the interpreter busy for seconds.
const REST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after which a waiting command looks for the end of its connection. It must know that before a
/// worker has reconnected, and pops or sends its write again.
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

/// A command that keeps waiting for a while after the input has ended. A client may end its input and
/// still expect the reply, and the client of a node that stops would send the command again.
#[derive(Clone, Copy, Debug)]
pub(super) struct Grace {
    pub(super) began: Instant,
    /// True if the command carries a job. It then has no such time once its client is gone and has
    /// sent nothing behind it, and the input behind it may hold more jobs.
    pub(super) carries_job: bool,
    /// True for a part of a push. It has no such time once its client is gone, so that it is abandoned
    /// before the push is sent again.
    pub(super) is_part: bool,
    /// The memory of the command, and of others that are parsed.
    pub(super) held_bytes: usize,
}

pub(super) struct Wire {
    socket: Box<dyn Socket>,
    pub(super) input: BytesMut,
    /// The input that follows, and was read to find its end. It is freed chunk by chunk.
    ahead: VecDeque<Vec<u8>>,
    ahead_bytes: usize,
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
    /// True once the output has ended.
    pub(super) has_hung_up: bool,
    /// The size of the replies that the user's rate limits have not counted yet.
    pub(super) uncharged_bytes: usize,
    /// The time since which the connection has waited with little progress.
    waiting_since: Option<Instant>,
    /// Bytes read and written since then.
    progress_bytes: usize,
    output_charge: Charge,
    /// Covers the commands that have been received and not executed.
    pub(super) input_charge: Charge,
    /// Covers a popped job that the end of the connection would put back.
    pub(super) job_charge: Option<Weak<Charge>>,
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
        budget: &Arc<Budget>,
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
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            read_bytes: BUFFER_BYTES_MIN,
            chunks: VecDeque::new(),
            chunk_bytes: 0,
            output: BytesMut::new(),
            is_flushed: true,
            has_ended: false,
            is_closed: false,
            has_hung_up: false,
            uncharged_bytes: 0,
            waiting_since: None,
            progress_bytes: 0,
            output_charge: Charge::new(budget, Party::default()),
            input_charge: Charge::for_input(budget, Party::default()),
            job_charge: None,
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

    /// Returns true if input has been read that [`Self::receive`] has yet to return.
    pub(super) const fn is_ahead(&self) -> bool {
        self.ahead_bytes > 0
    }

    pub(super) fn unparsed_bytes(&self) -> usize {
        self.input.len() + self.ahead_bytes
    }

    /// Names the party that pays for the buffers.
    pub(super) const fn assign(&mut self, party: Party) {
        self.input_charge.assign(party);
        self.output_charge.assign(party);
    }

    pub(super) fn send(&mut self, reply: &Reply, protocol: Protocol) {
        let before = self.unsent_bytes();
        match reply {
            Reply::Bulk(value) if value.len() >= SHARED_BYTES_MIN => self.send_shared(value),
            _ => reply.encode(protocol, &mut self.output),
        }
        // A refusal, and the short replies that precede it, would keep a user above its limit.
        let is_short = matches!(reply, Reply::Status(text) if text.len() <= "QUEUED".len());
        if !is_short && !reply.is_retryable() {
            self.uncharged_bytes += self.unsent_bytes() - before;
        }
        self.set_aside();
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
        if self.input.len() < input_max && self.catch_up() {
            return Ok(Received::Input);
        }
        self.read(mailbox, input_max).await
    }

    /// Moves a chunk that was read ahead to the input. Returns false if there is none.
    fn catch_up(&mut self) -> bool {
        let Some(chunk) = self.ahead.pop_front() else {
            return false;
        };
        self.ahead_bytes -= chunk.len();
        self.input.extend_from_slice(&chunk);
        true
    }

    async fn read(&mut self, mailbox: &Mailbox, input_max: usize) -> io::Result<Received> {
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

    /// Receives until the input has ended. That stays hidden once `input_max` bytes are unparsed.
    pub(super) async fn wait_for_end(&mut self, mailbox: &Mailbox, input_max: usize) {
        while let Ok(Received::Input | Received::Nothing) = self.receive(mailbox, input_max).await {
        }
    }

    /// Receives until the input has ended and the `grace` is over. If there is no memory to find that
    /// end, it ends the input itself, because the command could otherwise outlive its client for good.
    pub(super) async fn read_ahead(&mut self, mailbox: &Mailbox, grace: Grace) {
        sleep_until(grace.began + READ_AHEAD_DELAY).await;
        while !self.has_ended {
            let (bytes, start) = (self.unparsed_bytes(), self.input.len());
            let has_room = bytes < MEMORY_EXEMPT_BYTES
                || (grace.carries_job || bytes <= COMMAND_BYTES_MAX)
                    && self.input_charge.try_grow(grace.held_bytes + bytes);
            if has_room {
                drop(self.read(mailbox, usize::MAX).await);
                if self.is_ahead() || start >= INPUT_BYTES_MAX {
                    self.keep_ahead(start);
                }
            } else if grace.began.elapsed() < INPUT_WAIT_TIMEOUT {
                drop(timeout(READ_AHEAD_DELAY, self.receive(mailbox, 0)).await);
            } else {
                self.end_input();
            }
        }
        let ends_early = grace.is_part || grace.carries_job && self.unparsed_bytes() == 0;
        if !(ends_early && self.is_closed) {
            sleep_until(grace.began + RETRY_TIMEOUT).await;
        }
    }

    /// Moves the input from `start` on behind that which was read ahead before.
    fn keep_ahead(&mut self, start: usize) {
        let new = &self.input[start..];
        self.ahead_bytes += new.len();
        match self.ahead.back_mut() {
            Some(last) if last.len() + new.len() <= CHUNK_BYTES => last.extend_from_slice(new),
            _ if new.is_empty() => {}
            _ => self.ahead.push_back(new.to_vec()),
        }
        self.input.truncate(start);
    }

    /// Sends the remaining replies, and then the end of the output.
    pub(super) async fn end_output(&mut self) -> io::Result<()> {
        self.has_hung_up = true;
        self.wait(OUTPUT_PROGRESS_TIMEOUT, Self::poll_send).await?;
        self.waiting_since = None;
        let ended = timeout(LINGER, self.socket.shutdown()).await;
        ended.unwrap_or(Ok(()))
    }

    /// Receives what the client still sends after the output has ended. Returns false at the end, or
    /// if the client pauses. One that `is_sending` jobs may pause for longer, unless the node stops.
    pub(super) async fn receive_rest(&mut self, is_sending: bool) -> bool {
        if self.catch_up() {
            return true;
        }
        let is_patient = is_sending && !self.phase.borrow().is_stopping;
        let patience = if is_patient { REST_TIMEOUT } else { LINGER };
        self.input.reserve(INPUT_BYTES_MAX);
        let reading = self.wait(patience, |wire, context| {
            pin!(wire.socket.read_buf(&mut wire.input)).poll(context)
        });
        let read = reading.await.unwrap_or(0);
        self.progress_bytes += read;
        read > 0
    }

    pub(super) fn discard_output(&mut self) {
        (self.output, self.chunks, self.chunk_bytes) = Default::default();
        self.output_charge.set(0);
    }

    pub(super) fn discard_input(&mut self) {
        (self.input, self.ahead, self.ahead_bytes) = Default::default();
    }

    /// Closes a connection whose output has ended.
    pub(super) async fn close(mut self) -> io::Result<()> {
        let mut sink = tokio::io::sink();
        timeout(LINGER, tokio::io::copy(&mut self.socket, &mut sink))
            .await
            .map_or(Ok(()), |copied| copied.map(drop))
    }

    fn has_charge(&self, matches: fn(&Charge) -> bool) -> bool {
        let job = self.job_charge.as_ref().and_then(Weak::upgrade);
        matches(&self.output_charge)
            || matches(&self.input_charge)
            || job.as_deref().is_some_and(matches)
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
    use crate::limits::MEMORY_BYTES_MAX;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Cause {
        ClientCloses,
        NodeStops,
    }

    /// Returns the time for which a command waits with `behind` bytes behind it, and how many of them
    /// are read.
    async fn wait(
        cause: Cause,
        carries_job: bool,
        behind: usize,
        budget: &Arc<Budget>,
    ) -> (Duration, usize) {
        let (socket, mut client) = tokio::io::duplex(INPUT_BYTES_MAX);
        let pattern = Vec::from_iter(0..251);
        let sent = Bytes::from(pattern.repeat(behind.div_ceil(251))).slice(..behind);
        let sending = sent.clone();
        tokio::spawn(async move {
            drop(client.write_all(&sending).await);
            if cause == Cause::NodeStops {
                std::future::pending::<()>().await;
            }
        });
        let (_node, phase) = watch::channel(Phase {
            is_held: false,
            is_stopping: cause == Cause::NodeStops,
        });
        let mut wire = Wire::new(Box::new(socket), budget, phase);
        let grace = Grace {
            began: Instant::now(),
            carries_job,
            is_part: false,
            held_bytes: MEMORY_EXEMPT_BYTES,
        };
        let mailbox = Mailbox::new(budget);
        wire.read_ahead(&mailbox, grace).await;
        let (waited, read) = (grace.began.elapsed(), wire.unparsed_bytes());
        assert!(budget.used() + 2 * INPUT_BYTES_MAX >= read);
        while wire.receive(&mailbox, usize::MAX).await.ok() == Some(Received::Input) {}
        assert!(wire.input == sent[..read]);
        (waited, read)
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_ends_early_only_if_its_client_is_gone_and_nothing_follows_it() {
        let budget = Budget::new(|bytes| bytes);
        for (cause, carries_job, behind, expected) in [
            (Cause::ClientCloses, true, 0, READ_AHEAD_DELAY),
            (Cause::ClientCloses, false, 0, RETRY_TIMEOUT),
            (Cause::ClientCloses, true, 1, RETRY_TIMEOUT),
            (Cause::ClientCloses, false, COMMAND_BYTES_MAX, RETRY_TIMEOUT),
            (
                Cause::ClientCloses,
                true,
                2 * COMMAND_BYTES_MAX,
                RETRY_TIMEOUT,
            ),
            (Cause::NodeStops, true, 0, RETRY_TIMEOUT),
        ] {
            let waited = wait(cause, carries_job, behind, &budget).await;
            assert_eq!(waited, (expected, behind), "{cause:?} {carries_job}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_part_ends_with_its_client_although_input_follows() {
        let (budget, (socket, mut client)) = (Budget::new(|bytes| bytes), tokio::io::duplex(8));
        client.write_all(b"rest").await.expect("open");
        drop(client);
        let phase = watch::Sender::default();
        let mut wire = Wire::new(Box::new(socket), &budget, phase.subscribe());
        let grace = Grace {
            began: Instant::now(),
            carries_job: true,
            is_part: true,
            held_bytes: 0,
        };
        wire.read_ahead(&Mailbox::new(&budget), grace).await;
        assert_eq!(grace.began.elapsed(), READ_AHEAD_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn input_whose_end_is_out_of_reach_is_ended_after_a_while() {
        let budget = Budget::new(|bytes| bytes);
        let behind = 2 * COMMAND_BYTES_MAX;
        let (waited, read) = wait(Cause::ClientCloses, false, behind, &budget).await;
        assert_eq!(waited, INPUT_WAIT_TIMEOUT);
        assert!(read <= COMMAND_BYTES_MAX + INPUT_BYTES_MAX);

        let mut others = Charge::for_input(&budget, Party::default());
        others.set(MEMORY_BYTES_MAX);
        let (waited, read) = wait(Cause::ClientCloses, true, behind, &budget).await;
        assert_eq!(waited, INPUT_WAIT_TIMEOUT);
        assert!(read <= 2 * INPUT_BYTES_MAX);
    }
}
