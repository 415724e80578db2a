//! The requests of one connection: waiting, sent, answered.
//!
//! A request takes a cell when it is submitted and leaves it when its caller has
//! the answer or goes away; a request's name is its cell and how often the cell
//! was used before, so that an answer needs no search, and a late one hits
//! nothing. One lock guards it all, held for a few instructions per request, and
//! once per frame by the two ends of the connection.

use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use catena_proto::call::{CallId, CallResponse};
use catena_proto::codec::Frame;
use catena_proto::conversion::ParseError;
use catena_proto::conversion::frames::{CallBodyRef, CallQueue, Responses, Route};
use catena_proto::errors::{Reason, Refusal};
use catena_proto::limits;
use tokio::time::Instant;

use crate::plan::retry::AttemptError;

/// Bits of a request's name that name its cell; the rest count the cell's uses.
const CELL_BITS: u32 = 16;

/// Beyond so many requests a frame gains nothing, and a connection that stalls would hold up all of them.
const GATHERED_MAX: usize = 256;

/// Whether the connection takes requests.
#[derive(Clone, Debug)]
enum Phase {
    /// It is, or is about to be, there.
    Open,
    /// It is broken, and why.
    Down(Arc<str>),
}

/// One try of an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<'a> {
    pub(crate) route: Route,
    pub(crate) ask: CallBodyRef<'a>,
    /// Its bytes, at most.
    pub(crate) weight: usize,
    pub(crate) deadline: Instant,
}

/// A place in a connection's flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    cell: u32,
    uses: u32,
}

impl Ticket {
    const fn id(self) -> CallId {
        CallId::new(((self.uses as u64) << CELL_BITS) | self.cell as u64)
    }

    /// Its cell, unless that was left since.
    fn cell(self, cells: &mut [Cell]) -> Option<&mut Cell> {
        let cell = cells.get_mut(self.cell as usize);
        cell.filter(|cell| cell.uses == self.uses && !matches!(cell.state, State::Vacant))
    }

    const fn of(id: CallId) -> Self {
        let id = id.get();
        Self {
            cell: (id & ((1 << CELL_BITS) - 1)) as u32,
            uses: (id >> CELL_BITS) as u32,
        }
    }
}

#[derive(Debug)]
struct Cell {
    uses: u32,
    state: State,
}

#[derive(Debug)]
enum State {
    Vacant,
    Waiting {
        sent: bool,
        deadline: Instant,
        waker: Waker,
    },
    Done(Result<CallResponse, AttemptError>),
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Flight {
    phase: Phase,
    /// Counts the connections that broke: the sending side of one must not take what is meant for the next.
    connection: u64,
    cells: Vec<Cell>,
    vacant: Vec<u32>,
    queue: CallQueue,
    writer: Option<Waker>,
    in_flight_max: usize,
    queue_bytes_max: usize,
    asked: u64,
    /// Cells that are waiting.
    unanswered: usize,
}

impl Flight {
    pub(crate) fn new(in_flight_max: usize, queue_bytes_max: usize) -> Self {
        debug_assert!(in_flight_max <= 1 << CELL_BITS);
        Self {
            phase: Phase::Open,
            connection: 0,
            cells: Vec::new(),
            vacant: Vec::new(),
            queue: CallQueue::default(),
            writer: None,
            in_flight_max,
            queue_bytes_max,
            asked: 0,
            unanswered: 0,
        }
    }

    /// Takes a request, and gives it its name.
    ///
    /// # Errors
    /// [`AttemptError::NotSent`] when the connection is down, [`AttemptError::Full`] when it holds all it may.
    pub(crate) fn submit(
        &mut self,
        request: &Request<'_>,
        waker: &Waker,
    ) -> Result<Ticket, AttemptError> {
        if let Phase::Down(why) = &self.phase {
            return Err(AttemptError::NotSent(Arc::clone(why)));
        }
        if self.queue.bytes() + request.weight > self.queue_bytes_max {
            let why = format!("{} bytes wait for one connection", self.queue.bytes());
            return Err(AttemptError::Full(why.into()));
        }
        let state = State::Waiting {
            sent: false,
            deadline: request.deadline,
            waker: waker.clone(),
        };
        let cell = match self.vacant.pop() {
            Some(cell) => cell,
            None if self.cells.len() < self.in_flight_max => {
                let cell = self.cells.len() as u32;
                self.cells.push(Cell {
                    uses: 0,
                    state: State::Vacant,
                });
                cell
            }
            None => {
                let why = format!("{} requests are under way", self.in_flight_max);
                return Err(AttemptError::Full(why.into()));
            }
        };
        let place = &mut self.cells[cell as usize];
        place.state = state;
        let ticket = Ticket {
            cell,
            uses: place.uses,
        };
        self.queue.push(ticket.id(), request.route, request.ask);
        self.asked += 1;
        self.unanswered += 1;
        Ok(ticket)
    }

    /// The answer to a request, once; until then `waker` is called when it comes.
    pub(crate) fn poll(
        &mut self,
        ticket: Ticket,
        waker: &Waker,
    ) -> Poll<Result<CallResponse, AttemptError>> {
        let Some(cell) = ticket.cell(&mut self.cells) else {
            // Only a caller that polls on after its answer gets here.
            return Poll::Ready(Err(AttemptError::Silent));
        };
        if let State::Waiting { waker: held, .. } = &mut cell.state {
            held.clone_from(waker);
            return Poll::Pending;
        }
        let state = std::mem::replace(&mut cell.state, State::Vacant);
        self.vacate(ticket.cell);
        match state {
            State::Done(result) => Poll::Ready(result),
            State::Waiting { .. } | State::Vacant => Poll::Ready(Err(AttemptError::Silent)),
        }
    }

    /// The caller went away: whatever still comes for it hits nothing.
    pub(crate) fn cancel(&mut self, ticket: Ticket) {
        if let Some(cell) = ticket.cell(&mut self.cells) {
            self.unanswered -= usize::from(matches!(cell.state, State::Waiting { .. }));
            cell.state = State::Vacant;
            self.vacate(ticket.cell);
        }
    }

    fn vacate(&mut self, at: u32) {
        let cell = &mut self.cells[at as usize];
        cell.uses = cell.uses.wrapping_add(1);
        self.vacant.push(at);
    }

    /// Packs what is queued into one frame. Requests whose callers have gone or whose time has passed stay out.
    ///
    /// With nothing to send, `writer` is called when there is; `None` when `connection` is over.
    pub(crate) fn pack(
        &mut self,
        connection: u64,
        now: Instant,
        open_for: Duration,
        writer: &Waker,
    ) -> Poll<Option<Frame>> {
        if connection != self.connection {
            return Poll::Ready(None);
        }
        let frame = self.queue.pack(open_for, |id| {
            let cell = Ticket::of(id).cell(&mut self.cells)?;
            let State::Waiting { sent, deadline, .. } = &mut cell.state else {
                return None;
            };
            // Without time left, `expire` tells the caller.
            let left = deadline.saturating_duration_since(now);
            *sent = !left.is_zero();
            sent.then(|| millis(left))
        });
        if frame.is_none() {
            match &mut self.writer {
                Some(held) => held.clone_from(writer),
                none => *none = Some(writer.clone()),
            }
            return Poll::Pending;
        }
        Poll::Ready(frame)
    }

    /// The number of the present connection.
    pub(crate) const fn connection(&self) -> u64 {
        self.connection
    }

    /// Whether something waits to be sent.
    pub(crate) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether more should join what waits, where other connections could take it.
    pub(crate) fn frame_has_room(&self) -> bool {
        let under_way = self.cells.len() - self.vacant.len();
        self.queue.len() < GATHERED_MAX
            && self.queue.bytes() < limits::PIPE_FRAME_BYTES_MAX / 2
            && under_way < self.in_flight_max / 2
    }

    /// The one to wake after a request was submitted.
    pub(crate) const fn take_writer(&mut self) -> Option<Waker> {
        self.writer.take()
    }

    /// Hands out the answers of a frame. Those that nobody waits for any more are dropped.
    ///
    /// # Errors
    /// The rest of the frame cannot be read.
    pub(crate) fn complete(
        &mut self,
        frame: &Bytes,
        woken: &mut Vec<Waker>,
    ) -> Result<(), ParseError> {
        for answer in Responses::of(frame) {
            let (id, answer) = answer?;
            let Some(cell) = Ticket::of(id).cell(&mut self.cells) else {
                continue;
            };
            let answer = answer.map_err(|error| {
                // What a newer node means by it is not known, nor whether it acted.
                let mut refusal = Refusal::new(Reason::Internal, error.to_string());
                refusal.indefinite = true;
                AttemptError::Refused(Box::new(refusal))
            });
            finish(cell, &mut self.unanswered, answer, woken);
        }
        Ok(())
    }

    /// The connection is gone: what was sent is lost, what was not goes elsewhere, and new requests are refused.
    pub(crate) fn break_down(&mut self, why: &Arc<str>, woken: &mut Vec<Waker>) {
        self.phase = Phase::Down(Arc::clone(why));
        self.connection += 1;
        self.queue = CallQueue::default();
        for cell in &mut self.cells {
            if let State::Waiting { sent, .. } = cell.state {
                let trouble = if sent {
                    AttemptError::Lost
                } else {
                    AttemptError::NotSent
                };
                finish(
                    cell,
                    &mut self.unanswered,
                    Err(trouble(Arc::clone(why))),
                    woken,
                );
            }
        }
        woken.extend(self.writer.take());
    }

    /// The connection is there again.
    pub(crate) fn open(&mut self) {
        self.phase = Phase::Open;
    }

    /// Ends the requests whose time has passed.
    pub(crate) fn expire(&mut self, now: Instant, woken: &mut Vec<Waker>) {
        if self.unanswered == 0 {
            return;
        }
        for cell in &mut self.cells {
            if let State::Waiting { sent, deadline, .. } = cell.state
                && deadline <= now
            {
                let trouble = if sent {
                    AttemptError::Silent
                } else {
                    AttemptError::NotSent("the connection did not become free in time".into())
                };
                finish(cell, &mut self.unanswered, Err(trouble), woken);
            }
        }
    }

    /// Requests whose answers have not come, and are still wanted.
    pub(crate) const fn unanswered(&self) -> usize {
        self.unanswered
    }

    /// Requests ever taken.
    pub(crate) const fn asked(&self) -> u64 {
        self.asked
    }
}

/// The first result counts: a node that answers twice changes nothing.
fn finish(
    cell: &mut Cell,
    unanswered: &mut usize,
    result: Result<CallResponse, AttemptError>,
    woken: &mut Vec<Waker>,
) {
    if !matches!(cell.state, State::Waiting { .. }) {
        return;
    }
    if let State::Waiting { waker, .. } = std::mem::replace(&mut cell.state, State::Done(result)) {
        *unanswered -= 1;
        woken.push(waker);
    }
}

/// In whole milliseconds, rounded up: zero would leave the deadline to the node.
fn millis(left: Duration) -> u32 {
    let seconds = u32::try_from(left.as_secs()).unwrap_or(u32::MAX);
    seconds
        .saturating_mul(1_000)
        .saturating_add(left.subsec_nanos().div_ceil(1_000_000))
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "one reading of the clock to count from"
)]
mod tests {
    use catena_proto::call::{Call, Freshness};
    use catena_proto::conversion::frames::{Calls, put_response};
    use catena_proto::ids::{Epoch, ShardId};
    use catena_proto::op::{Command, Row, WriteOp};

    use super::*;

    struct Bench {
        flight: Flight,
        start: Instant,
    }

    impl Bench {
        fn new(in_flight_max: usize) -> Self {
            Self {
                flight: Flight::new(in_flight_max, 1 << 20),
                start: Instant::now(),
            }
        }

        fn submit(&mut self, weight: usize, ms: u64) -> Result<Ticket, AttemptError> {
            let deadline = self.start + Duration::from_millis(ms);
            let command = Command::Write {
                key: "k".into(),
                op: WriteOp::Put {
                    value: vec![0; weight].into(),
                },
            };
            let request = Request {
                route: Route {
                    shard: ShardId::new(1),
                    epoch: Epoch::new(1),
                },
                ask: CallBodyRef::Command(&command, None),
                weight,
                deadline,
            };
            self.flight.submit(&request, Waker::noop())
        }

        fn pack(&mut self, at_ms: u64) -> Vec<Call> {
            let connection = self.flight.connection();
            let now = self.start + Duration::from_millis(at_ms);
            match self
                .flight
                .pack(connection, now, Duration::ZERO, Waker::noop())
            {
                Poll::Ready(frame) => {
                    let frame = frame.expect("the connection lives").to_bytes();
                    let (_, calls) = Calls::of(&frame).expect("a frame");
                    calls
                        .map(|call| call.expect("whole").1.expect("a call"))
                        .collect()
                }
                Poll::Pending => Vec::new(),
            }
        }

        fn answer(&mut self, id: CallId, version: u64) {
            let row = CallResponse::Row {
                row: Row {
                    value: Bytes::new(),
                    version: catena_proto::ids::Seq::new(version),
                    ttl: None,
                },
                freshness: Freshness::default(),
            };
            let mut frame = Frame::default();
            put_response(&mut frame, id, &row);
            self.flight
                .complete(&frame.to_bytes(), &mut Vec::new())
                .expect("a frame");
        }

        fn result(&mut self, ticket: Ticket) -> Option<Result<u64, AttemptError>> {
            match self.flight.poll(ticket, Waker::noop()) {
                Poll::Ready(Ok(CallResponse::Row { row, .. })) => Some(Ok(row.version.get())),
                Poll::Ready(Ok(other)) => panic!("{other:?}"),
                Poll::Ready(Err(trouble)) => Some(Err(trouble)),
                Poll::Pending => None,
            }
        }
    }

    #[test]
    fn a_late_answer_does_not_reach_the_next_user_of_the_cell() {
        let mut bench = Bench::new(1);
        let first = bench.submit(1, 100).expect("room");
        let sent = bench.pack(0);
        bench.flight.cancel(first);
        let second = bench.submit(1, 100).expect("room again");
        bench.answer(sent[0].id, 1);
        assert_eq!(bench.result(second), None);
        let id = bench.pack(0)[0].id;
        bench.answer(id, 2);
        bench.answer(id, 3);
        assert_eq!(bench.result(second), Some(Ok(2)));
    }

    #[test]
    fn a_break_tells_what_was_sent_from_what_was_not() {
        let mut bench = Bench::new(8);
        let sent = bench.submit(1, 100).expect("room");
        assert_eq!(bench.pack(0).len(), 1);
        let queued = bench.submit(1, 100).expect("room");
        let old = bench.flight.connection();
        let why = Arc::from("reset");
        bench.flight.break_down(&why, &mut Vec::new());
        assert_eq!(
            bench.result(sent),
            Some(Err(AttemptError::Lost(why.clone())))
        );
        assert_eq!(
            bench.result(queued),
            Some(Err(AttemptError::NotSent(why.clone())))
        );
        let refused = bench.submit(1, 100).map(drop);
        assert_eq!(refused, Err(AttemptError::NotSent(why)));
        bench.flight.open();
        bench.submit(1, 100).expect("it is there again");
        let stray = bench
            .flight
            .pack(old, bench.start, Duration::ZERO, Waker::noop());
        assert!(
            matches!(stray, Poll::Ready(None)),
            "the old sending side ends"
        );
        assert_eq!(bench.pack(0).len(), 1);
    }

    #[test]
    fn what_expired_in_the_queue_is_not_sent_and_certainly_failed() {
        let mut bench = Bench::new(8);
        let late = bench.submit(1, 10).expect("room");
        let good = bench.submit(1, 100).expect("room");
        let frame = bench.pack(10);
        assert_eq!(frame.len(), 1);
        assert_eq!(frame[0].timeout, Some(Duration::from_millis(90)));
        let now = bench.start + Duration::from_millis(10);
        bench.flight.expire(now, &mut Vec::new());
        assert!(matches!(
            bench.result(late),
            Some(Err(AttemptError::NotSent(_)))
        ));
        assert_eq!(bench.result(good), None);
        let now = bench.start + Duration::from_millis(100);
        bench.flight.expire(now, &mut Vec::new());
        assert_eq!(bench.result(good), Some(Err(AttemptError::Silent)));
    }

    #[test]
    fn however_a_request_ends_it_leaves_the_unanswered_once() {
        let mut bench = Bench::new(8);
        let tickets = [100, 100, 10, 100].map(|ms| bench.submit(1, ms).expect("room"));
        let sent = bench.pack(0);
        assert_eq!(bench.flight.unanswered(), 4);
        bench.answer(sent[0].id, 1);
        bench.answer(sent[0].id, 2);
        bench.flight.cancel(tickets[0]);
        assert_eq!(bench.flight.unanswered(), 3);
        bench.flight.cancel(tickets[1]);
        bench.answer(sent[1].id, 3);
        assert_eq!(bench.flight.unanswered(), 2);
        let now = bench.start + Duration::from_millis(10);
        bench.flight.expire(now, &mut Vec::new());
        assert_eq!(bench.flight.unanswered(), 1);
        bench.flight.break_down(&"reset".into(), &mut Vec::new());
        assert_eq!(bench.flight.unanswered(), 0);
    }

    #[test]
    fn a_frame_and_the_queue_keep_their_bounds() {
        let mut bench = Bench::new(8);
        let weight = 100 << 10;
        for _ in 0..8 {
            bench.submit(weight, 100).expect("room");
        }
        assert!(matches!(bench.submit(1, 100), Err(AttemptError::Full(_))));
        assert_eq!(bench.pack(0).len(), 2, "256 KiB a frame");
        let mut bench = Bench::new(100);
        for _ in 0..10 {
            bench.submit(weight, 100).expect("room");
        }
        assert!(matches!(
            bench.submit(weight, 100),
            Err(AttemptError::Full(_))
        ));
    }
}
