//! The pipe, the SDK's bidirectional stream: frames of requests in, frames of responses out.
//!
//! One task per connection does all the work whenever the transport polls for the next frame. It
//! collects replies from the driver, parses incoming frames, serves reads with two lock
//! acquisitions per shard, submits writes to the driver as one batch, and packs the ready
//! responses. This gives backpressure: a client that does not read is not read from. The task never
//! waits for the disk; requests that need it go to `misses` and `held`.

mod aliases;
mod held;
mod misses;
mod pending;
mod rate_wait;
mod reads;
mod scans;
mod service;
mod share;
mod sizes;
mod tally;
mod traces;

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::access::SessionOwner;
use catena_proto::call::{Call, CallResponse, StaleBound};
use catena_proto::codec::Frame;
use catena_proto::conversion::ParseError;
use catena_proto::conversion::frames::{Calls, FrameItem, Route, put_response};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{Seq, ShardId};
use catena_proto::limits;
use catena_proto::op::{Command, Outcome, RequestId};
use catena_proto::time::Mono;
use catena_proto::transaction::batch_of;
use catena_proto::turn::{Granted, Turn};
use catena_security::Caller;
use catena_shares::Demand;
use catena_shares::load::Remote;
use catena_transport::{PipeHandler, PipeRequests};
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use self::aliases::Aliases;
use self::held::HeldWrites;
use self::misses::Misses;
use self::pending::{PendingWrite, PendingWrites};
use self::rate_wait::RateWait;
use self::scans::Scans;
pub use self::service::LocalPipes;
pub(crate) use self::service::PipeService;
use self::share::QueueDelay;
use self::sizes::{SizePredictor, is_oversized, response_bytes, use_unary, value_bytes};
use self::tally::{Tally, Ticket};
use self::traces::Traces;
use super::ServerContext;
use super::admit::{Admitted, AdmittedBody, Sender};
use super::budget::Charge;
use super::bulk::Release;
use crate::replica::{PrereadRows, Refusal as ReplicaRefusal, Reply, ReplyTo, Request, Submission};
use crate::runtime::base::clock;
use crate::runtime::base::limits::{PIPE_IN_FLIGHT_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX};
use crate::runtime::base::metrics::Op;
use crate::runtime::config::failpoints::Slowdown;
use crate::runtime::read::point::RowError;
use crate::runtime::read::preread::preread_from_memory;
use crate::runtime::server::admit::Waiting;
use crate::runtime::state::lifecycle::Closed;
use crate::runtime::state::misrouted::{check_cluster_id, check_protocol_range};
use crate::runtime::state::replies::ReplyQueue;

/// Incoming frames processed before the ready responses are sent.
const FRAMES_AT_ONCE: usize = 4;
/// The most bytes that a response adds to a frame besides its value.
const RESPONSE_OVERHEAD_BYTES: usize = 64;
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// A write that has arrived, or that the head has returned for another read of its rows.
struct Write {
    call: Ticket,
    shard: ShardId,
    id: Option<RequestId>,
    command: Admitted<Command>,
    deadline: Mono,
}

/// One pipe.
struct Connection {
    ctx: Arc<ServerContext>,
    sender: Sender,
    /// The sender's demand as of its last frame.
    demand: Demand,
    /// True from a heavy party's frame until the task has yielded.
    must_yield: bool,
    /// The owner of the sessions that the caller opens and uses.
    owner: Option<SessionOwner>,
    number: u64,
    queue: Arc<ReplyQueue>,
    /// False once the requests have ended.
    is_receiving: bool,
    frame_delay: FrameDelay,
    queue_delay: QueueDelay,
    rate_wait: RateWait,
    pending: PendingWrites,
    /// Reads that wait for room in the response queue. No frame is read meanwhile.
    reads: Vec<WaitingGet>,
    /// An empty buffer for `direct`.
    direct_gets: Vec<Get>,
    /// Reads that wait for a commit. They block no other request.
    commit_waits: FuturesUnordered<BoxFuture<'static, (WaitingGet, Result<(), Refusal>)>>,
    misses: Misses,
    predictor: SizePredictor,
    scans: Scans,
    held: HeldWrites,
    replies: Vec<Reply>,
    responses: ResponseQueue,
    /// Pays for the responses that the last frame left in the queue.
    charge: Charge,
    /// The wait of a frame of large responses.
    release: Option<Release>,
    tally: Tally,
    traces: Traces,
    /// The error that ends the stream once every accepted request has its response. A request
    /// without a response was therefore not executed.
    ended: Option<Refusal>,
    /// True after the first frame, which carries the client's protocol versions.
    opened: bool,
    is_forwarded: bool,
    /// `None` for an SDK or a node, which follow merges.
    aliases: Option<Aliases>,
    closed: Closed,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.ctx.replies.disconnect(self.number);
    }
}

impl PipeHandler for Connection {
    fn poll_response(
        &mut self,
        requests: &mut PipeRequests<'_>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame, Refusal>>> {
        std::task::ready!(self.poll_yield(context));
        let is_closing = self.closed.poll_unpin(context).is_ready();
        let was_writing = !self.pending.is_empty();
        if was_writing {
            self.take_replies(context);
        }
        if is_closing {
            // Send the last responses: a dropped one would leave its write's outcome unknown.
            let last = (!self.responses.queue.is_empty()).then(|| Ok(self.pack()));
            return Poll::Ready(last);
        }
        self.poll_commit_waits(context);
        self.resume_reads();
        let has_unread = self.read_frames(requests, context);
        if !self.rate_wait.is_empty() {
            self.poll_rate_wait(context);
        }
        if !was_writing && !self.pending.is_empty() {
            self.take_replies(context);
        }
        let was_full = self.misses.is_full();
        self.poll_misses(context);
        self.poll_scans(context);
        // Poll the reads that have just started to wait, to register their wakers.
        self.poll_commit_waits(context);
        if !self.responses.queue.is_empty() {
            return self.poll_frame(context).map(|frame| Some(Ok(frame)));
        }
        let is_reading =
            !(self.reads.is_empty() && self.commit_waits.is_empty() && self.misses.is_empty());
        let has_more = self.is_receiving || !self.rate_wait.is_empty();
        if !has_more && self.pending.is_empty() && !is_reading && self.scans.is_empty() {
            return Poll::Ready(self.ended.take().map(Err));
        }
        let has_room_again = was_full && !self.misses.is_full();
        if has_unread || !self.reads.is_empty() || has_room_again {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn get_directly(
        &mut self,
        route: Route,
        keys: &[&Bytes],
        on_response: &mut dyn FnMut(usize, CallResponse),
        _: &mut Context<'_>,
    ) -> Result<(), Refusal> {
        self.serve_directly(route, keys, on_response);
        Ok(())
    }
}

/// True if a frame contained writes, which are now in the driver's inbox.
struct Wrote(bool);

fn invalid(why: &ParseError) -> Refusal {
    Refusal::new(Reason::Invalid, why.to_string())
}

impl Connection {
    /// `remote` is `None` for a pipe within the process.
    fn new(
        ctx: Arc<ServerContext>,
        caller: Caller,
        remote: Option<Remote>,
        is_forwarded: bool,
    ) -> Self {
        let (number, queue) = ctx.replies.connect();
        Self {
            closed: Closed::new(&ctx.lifecycle),
            tally: Tally::new((!is_forwarded).then(|| Arc::clone(&ctx.metrics.requests))),
            traces: Traces::default(),
            ctx,
            owner: caller.session_owner(),
            sender: Sender::of_pipe(caller, number, remote),
            number,
            queue,
            demand: Demand::Light,
            must_yield: false,
            is_receiving: true,
            frame_delay: FrameDelay::default(),
            queue_delay: QueueDelay::default(),
            rate_wait: RateWait::default(),
            reads: Vec::new(),
            direct_gets: Vec::new(),
            pending: PendingWrites::default(),
            commit_waits: FuturesUnordered::new(),
            replies: Vec::new(),
            responses: ResponseQueue::default(),
            charge: Charge::default(),
            release: None,
            misses: Misses::default(),
            predictor: SizePredictor::default(),
            scans: Scans::default(),
            held: HeldWrites::default(),
            ended: None,
            opened: false,
            is_forwarded,
            aliases: None,
        }
    }

    /// Processes a few frames. Returns true if it has left one that is ready.
    fn read_frames(&mut self, requests: &mut PipeRequests<'_>, context: &mut Context<'_>) -> bool {
        let mut frames = 0;
        while self.is_receiving && self.has_room() {
            let arrived = self.frame_delay.poll(&self.ctx.slowdown, requests, context);
            if arrived.is_pending() || frames == FRAMES_AT_ONCE {
                return arrived.is_ready();
            }
            // Requests in flight still get their responses after the end.
            let Some(Arrival::Frame(now, frame)) = self.frame_delay.take() else {
                self.is_receiving = false;
                break;
            };
            match self.on_frame(now, &frame) {
                // The driver is waiting for this worker, and further reads would delay it.
                Ok(Wrote(true)) => frames = FRAMES_AT_ONCE,
                Ok(Wrote(false)) if self.must_yield => frames = FRAMES_AT_ONCE,
                Ok(Wrote(false)) => frames += 1,
                Err(why) => {
                    self.ctx.metrics.requests.record_error(Op::Pipe, why.reason);
                    (self.is_receiving, self.ended) = (false, Some(why));
                }
            }
        }
        false
    }

    fn on_frame(&mut self, now: Mono, frame: &Bytes) -> Result<Wrote, Refusal> {
        let frame_bytes = frame.len();
        let (frame, calls) = Calls::of(frame).map_err(|why| invalid(&why))?;
        check_cluster_id(self.ctx.identity.cluster, &frame.cluster_id)?;
        if !std::mem::replace(&mut self.opened, true) {
            let is_custom = frame.speaks.is_none() && !self.is_forwarded;
            self.aliases = is_custom.then(Aliases::default);
            check_protocol_range(&self.ctx.speaks, frame.speaks)?;
        }
        let sent = frame.sent_ms.map(Duration::from_millis);
        let delay = sent.map_or(Duration::ZERO, |sent| self.queue_delay.observe(now, sent));
        self.weigh(calls.len(), frame_bytes);
        if !self.rate_wait.is_empty() || self.ctx.rate_of(&self.sender).is_some() {
            return self.queue_for_rate(now, delay, calls, frame_bytes);
        }
        self.serve_calls(now, delay, calls)
    }

    /// Admits and starts requests that have lost `delay` of their timeouts.
    fn serve_calls(
        &mut self,
        now: Mono,
        delay: Duration,
        calls: impl ExactSizeIterator<Item = FrameItem<Call>>,
    ) -> Result<Wrote, Refusal> {
        let mut gets: Vec<Get> = Vec::new();
        let mut writes: Vec<(ShardId, Submission)> = Vec::new();
        let mut preread_bytes = 0;
        let count = calls.len();
        let mut read = Ok(());
        let sender = self.sender.clone();
        let rights = self.ctx.rights_of(&sender);
        for call in calls {
            let (mut ticket, call) = match call {
                Ok((id, Ok(it))) => (self.tally.begin(id, Op::of(&it.body), it.shard, now), it),
                Err(why) => {
                    read = Err(invalid(&why));
                    break;
                }
                Ok((id, Err(why))) => {
                    let ticket = self.tally.begin(id, Op::Pipe, ShardId::ZERO, now);
                    self.refuse(ticket, invalid(&why));
                    continue;
                }
            };
            if sender.client().is_some() {
                ticket.trace = self.traces.begin(&call.body, delay);
            }
            let mut body = match self.ctx.admit_in(&rights, call.body) {
                Ok(body) => body,
                Err(refusal) => {
                    self.refuse(ticket, refusal);
                    continue;
                }
            };
            let timeout = call.timeout.unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX);
            if timeout <= delay {
                self.refuse(ticket, self.expired(delay));
                continue;
            }
            let deadline = now.plus(timeout - delay);
            let shard = match &mut self.aliases {
                Some(aliases) => aliases.resolve(&self.ctx.topology, call.shard, body.stale_mut()),
                None => call.shard,
            };
            let is_outdated = |route| self.ctx.topology.is_recovered_since(shard, route);
            if call.epoch.is_some_and(is_outdated) {
                self.refuse(ticket, self.ctx.refusals.recovered_since(shard));
                continue;
            }
            match body.divide() {
                AdmittedBody::Get(key, stale) => {
                    gets.reserve(count - gets.len());
                    gets.push(Get {
                        shard,
                        call: ticket,
                        key,
                        stale,
                        waited_for: None,
                        wants_commit_point: self.wants_commit_point(),
                        deadline,
                    });
                }
                AdmittedBody::Scan(scan) => self.start_scan(ticket, shard, scan, deadline),
                AdmittedBody::Command(command, _)
                    if batch_of(&command).is_some_and(|batch| !batch.reads.is_empty()) =>
                {
                    // The rows may not fit into a frame. Refuse now, while the batch has not been
                    // executed.
                    let why = "a batch that reads rows must use the unary call";
                    self.refuse(ticket, Refusal::new(Reason::UseUnary, why));
                }
                AdmittedBody::Command(mut command, request) => {
                    rights.restrict(&mut command);
                    if self.pending.len() >= PIPE_IN_FLIGHT_MAX {
                        self.refuse(ticket, self.overloaded("writes are in flight"));
                        continue;
                    }
                    let write = Write {
                        call: ticket,
                        shard,
                        id: request,
                        command,
                        deadline,
                    };
                    if let Some(write) = self.prepare(write, false) {
                        preread_bytes += write.request.prior.as_ref().map_or(0, PrereadRows::bytes);
                        writes.reserve(count - writes.len());
                        writes.push((shard, write));
                    }
                    if preread_bytes > limits::BATCH_BYTES_MAX {
                        // A small frame may preread many large rows. Submit now, so that the inbox
                        // limit bounds their memory.
                        preread_bytes = 0;
                        self.submit(std::mem::take(&mut writes));
                    }
                }
            }
        }
        self.get_all(gets);
        let wrote = Wrote(!writes.is_empty());
        self.submit(writes);
        read.map(|()| wrote)
    }

    fn refuse(&mut self, call: Ticket, refusal: Refusal) {
        self.responses.push(call, CallResponse::Refused(refusal));
    }

    /// Refuses a write that has not reached the driver.
    fn refuse_write(&mut self, write: &Submission, refusal: Refusal) {
        if let Some(waiting) = self.pending.remove(write.request.reply_to.request) {
            self.refuse(waiting.call, refusal);
        }
    }

    /// Returns the refusal for a request whose deadline passed before it was processed.
    fn expired(&self, delay: Duration) -> Refusal {
        self.ctx.metrics.record_refusal(Reason::Deadline.as_str());
        let why = format!(
            "the deadline passed before the request was processed; it had waited for {delay:?}"
        );
        Refusal::new(Reason::Deadline, why)
    }

    /// Returns true if another frame may be read.
    fn has_room(&self) -> bool {
        // Responses without a value count too, or a stream of them would queue without a bound.
        let overhead = self.responses.queue.len() * RESPONSE_OVERHEAD_BYTES;
        self.reads.is_empty()
            && self.responses.bytes + overhead < self.ctx.responses.pipe_bytes_max()
            && !self.misses.is_full()
    }

    /// Builds the driver's request for a write. Returns `None` if the write was refused or is held.
    /// `force` reads its row even if the key is in the overlay.
    fn prepare(&mut self, write: Write, force: bool) -> Option<Submission> {
        let Write {
            call,
            shard,
            id,
            command,
            deadline,
        } = write;
        let (prior, is_miss) = match preread_from_memory(&self.ctx.reads, shard, &command, force) {
            Ok(prior) => (prior, false),
            Err(RowError::Miss) => (None, true),
            Err(RowError::Refused(refusal)) => {
                self.refuse(call, refusal);
                return None;
            }
        };
        // A write that depends on the current row may have to be submitted again, and the response
        // to a turn repeats its keys.
        let has_read = command.needs_prior() || prior.is_some() || is_miss;
        let retry = (has_read || matches!(*command, Command::Turn(_)))
            .then(|| Box::new((id, command.clone(), deadline)));
        let request = self.pending.add(PendingWrite { call, shard, retry });
        let request = Request {
            reply_to: self.reply_to(request),
            id,
            command: command.into_inner(),
            prior,
            deadline,
        };
        let write = Submission {
            request,
            caller: self.owner,
        };
        if is_miss || self.held.blocks(&write.request.command) {
            self.hold(shard, write, is_miss);
            return None;
        }
        Some(write)
    }

    const fn reply_to(&self, request: u64) -> ReplyTo {
        ReplyTo {
            connection: self.number,
            request,
        }
    }

    fn overloaded(&self, what: &str) -> Refusal {
        self.ctx.metrics.record_refusal(Reason::Overloaded.as_str());
        let why = format!("{PIPE_IN_FLIGHT_MAX} {what} on this connection: retry later");
        Refusal::new(Reason::Overloaded, why).retry_after(RETRY_AFTER)
    }

    fn take_replies(&mut self, context: &Context<'_>) {
        let mut replies = std::mem::take(&mut self.replies);
        self.queue.take(&mut replies, context.waker());
        if !replies.is_empty() {
            let now = clock::now();
            // Writes from one frame have the same latency and are recorded together.
            let mut done = Vec::with_capacity(replies.len());
            done.extend(replies.drain(..).filter_map(|reply| self.on_reply(reply)));
            for same in done.chunk_by(Mono::eq) {
                self.ctx
                    .metrics
                    .stats
                    .record_writes(same.len() as u64, now.since(same[0]));
            }
            self.ctx.metrics.writes.inc_by(done.len() as u64);
        }
        self.replies = replies;
    }

    /// Handles a reply from the driver. Returns the write's arrival time if it has completed.
    fn on_reply(&mut self, reply: Reply) -> Option<Mono> {
        let waiting = self.pending.remove(reply.to.request)?;
        let done = reply.result.is_ok().then_some(waiting.call.since);
        if let Ok(Outcome::Granted(token)) = reply.result
            && let Some((_, command, _)) = waiting.retry.as_deref()
            && let Command::Turn(request) = &**command
        {
            // Q5: the rows are from the end of the wait, and the user may have lost its rights by then.
            let confirmed = self.sender.recheck().confirm(command);
            if let Err(refusal) = confirmed {
                self.refuse(waiting.call, refusal);
                return None;
            }
            let (span, rows) = (request.span(), reply.found);
            let turn = Turn { span, token };
            let granted = CallResponse::Turn(Box::new(Granted { turn, rows }));
            self.responses.push(waiting.call, granted);
            // The wait for a turn is not the latency of a write.
            return None;
        }
        let response = match (reply.result, waiting.retry) {
            (Ok(outcome), _) => CallResponse::Outcome(outcome),
            (Err(ReplicaRefusal::ReadAgain), Some(retry)) => {
                let (id, command, deadline) = *retry;
                let (call, shard) = (waiting.call, waiting.shard);
                let write = Write {
                    call,
                    shard,
                    id,
                    command,
                    deadline,
                };
                // The key's row was read too early or not at all. Read it now.
                if let Some(request) = self.prepare(write, true) {
                    self.submit_with(None, vec![(shard, request)]);
                }
                return None;
            }
            (Err(refusal), _) => {
                CallResponse::Refused(self.ctx.refusals.for_client(waiting.shard, &refusal))
            }
        };
        self.responses.push(waiting.call, response);
        done
    }

    /// Packs ready responses into one frame. Those that do not fit stay queued.
    fn pack(&mut self) -> Frame {
        let count = self.responses.queue.len();
        let room = count * RESPONSE_OVERHEAD_BYTES
            + self.responses.bytes.min(count * Frame::COPIED_BYTES_MAX);
        let mut frame = Frame::with_capacity(room.min(limits::PIPE_FRAME_BYTES_MAX));
        let (mut bytes, now) = (0, clock::now());
        let rate = self.ctx.rate_of(&self.sender);
        while let Some((call, mut response)) = self.responses.queue.pop_front() {
            self.responses.bytes -= value_bytes(&response);
            if is_oversized(response_bytes(&response)) {
                self.predictor.on_oversized_read();
                response = use_unary();
            }
            if let Some(aliases) = &mut self.aliases {
                aliases.rename(&self.ctx.topology, call.shard, &mut response);
            }
            let weight = response_bytes(&response);
            if bytes + weight > limits::PIPE_FRAME_BYTES_MAX && bytes > 0 {
                self.responses.bytes += value_bytes(&response);
                self.responses.queue.push_front((call, response));
                break;
            }
            if let CallResponse::Refused(refusal) = &response {
                self.ctx.metrics.stats.record_refusal(refusal);
            }
            if let Some(rate) = &rate {
                rate.charge(0, value_bytes(&response) as u64);
            }
            bytes += weight;
            self.tally.finish(call, &response, now);
            if let Some(client) = self.sender.client() {
                let to = (&*self.ctx.load, client);
                self.traces.finish(to, call, value_bytes(&response), now);
            }
            put_response(&mut frame, call.id, &response);
        }
        self.tally.record(now);
        self.on_responses_held();
        let party = self.sender.party();
        self.charge = self.ctx.responses.charge(party, self.responses.bytes);
        frame
    }
}

// The frame of a pipe that has arrived and is not processed yet. A failpoint can delay it, though
// never outside `testing` builds.

/// An event in the requests of a pipe.
pub(crate) enum Arrival {
    /// A frame, with its arrival time.
    Frame(Mono, Bytes),
    /// The end of the requests.
    End,
}

/// The next frame.
#[derive(Default)]
pub(crate) struct FrameDelay {
    next: Option<Arrival>,
    timer: Option<BoxFuture<'static, ()>>,
}

impl FrameDelay {
    /// Polls until [`Self::take`] has a result.
    pub(crate) fn poll(
        &mut self,
        slowdown: &Slowdown,
        requests: &mut PipeRequests<'_>,
        context: &mut Context<'_>,
    ) -> Poll<()> {
        if self.next.is_none() {
            let frame = ready!(requests(context));
            let delay = frame.as_ref().and_then(|_| slowdown.delay());
            self.timer = delay.map(|span| tokio::time::sleep(span).boxed());
            self.next =
                Some(frame.map_or(Arrival::End, |frame| Arrival::Frame(clock::now(), frame)));
        }
        if let Some(timer) = &mut self.timer {
            ready!(timer.poll_unpin(context));
            self.timer = None;
        }
        Poll::Ready(())
    }

    /// Removes and returns what has arrived.
    pub(crate) const fn take(&mut self) -> Option<Arrival> {
        self.next.take()
    }
}

/// A pending get.
#[derive(Clone)]
struct Get<Key = Admitted<Bytes>> {
    shard: ShardId,
    call: Ticket,
    key: Key,
    /// The staleness bound; `None` for a linearizable read.
    stale: Option<StaleBound>,
    /// The record whose commit the read has already waited for.
    waited_for: Option<Seq>,
    /// True if the response for a missing key must carry the commit point.
    wants_commit_point: bool,
    deadline: Mono,
}

/// A get that waits for a commit, the disk or room for its response.
type WaitingGet = Get<Waiting<Bytes>>;

impl Get {
    fn wait(self) -> WaitingGet {
        let Ok(get) = self.try_map_key(|key| Ok::<_, !>(key.wait()));
        get
    }
}

impl<Key> Get<Key> {
    fn try_map_key<New, E>(
        self,
        convert: impl FnOnce(Key) -> Result<New, E>,
    ) -> Result<Get<New>, E> {
        Ok(Get {
            shard: self.shard,
            call: self.call,
            key: convert(self.key)?,
            stale: self.stale,
            waited_for: self.waited_for,
            wants_commit_point: self.wants_commit_point,
            deadline: self.deadline,
        })
    }
}

#[derive(Default)]
struct ResponseQueue {
    queue: VecDeque<(Ticket, CallResponse)>,
    /// Total size of the values in the queued responses, in bytes.
    bytes: usize,
}

impl ResponseQueue {
    fn push(&mut self, call: Ticket, response: CallResponse) {
        self.bytes += value_bytes(&response);
        self.queue.push_back((call, response));
    }

    fn pop_back(&mut self) -> Option<(Ticket, CallResponse)> {
        let (call, response) = self.queue.pop_back()?;
        self.bytes -= value_bytes(&response);
        Some((call, response))
    }
}
