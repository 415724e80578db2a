//! The requests of a user with rate limits, which wait in order of arrival until they are within
//! them. If they were refused, the unluckiest of many retries would run out of time.
//!
//! A request is admitted only after its wait, so it needs no second check of its rights.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use catena_proto::call::{Call, CallBody};
use catena_proto::conversion::frames::{Calls, FrameItem};
use catena_proto::errors::Refusal;
use catena_proto::time::Mono;
use tokio::time::Sleep;

use super::{Connection, Wrote};
use crate::runtime::base::clock;
use crate::runtime::base::limits::TIMEOUT_DEFAULT;
use crate::runtime::server::budget::Charge;
use crate::runtime::server::rate_cost::serves_lock;

/// The longest wait. Otherwise a request waits for three quarters of its timeout, so that its
/// refusal arrives in time.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// The longest interval between the checks of the limits, and of the time that is left.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// The responses, in bytes, after which no request is released until they have been counted.
const UNCOUNTED_BYTES_MAX: usize = 16 << 10;
/// The requests that are released before the task yields.
const CALLS_AT_ONCE: usize = 256;

/// The waiting requests of a pipe.
#[derive(Default)]
pub(super) struct RateWait {
    frames: VecDeque<WaitingFrame>,
    bytes: usize,
    charge: Charge,
    pause: Option<Pin<Box<Sleep>>>,
}

struct WaitingFrame {
    calls: VecDeque<Call>,
    /// The memory that the frame holds until its last request has left.
    bytes: usize,
    arrived: Mono,
    /// The time that the frame had lost before it arrived.
    delay: Duration,
}

impl RateWait {
    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    /// Removes the oldest request, and returns it with its age.
    fn pop(&mut self, now: Mono) -> Option<(Call, Duration)> {
        let frame = self.frames.front_mut()?;
        let oldest = (
            frame.calls.pop_front()?,
            frame.delay + now.since(frame.arrived),
        );
        if frame.calls.is_empty() {
            self.bytes -= frame.bytes;
            self.frames.pop_front();
        }
        Some(oldest)
    }

    /// Removes the requests that cannot wait for another check, and returns them with their ages.
    fn take_overdue(&mut self, now: Mono) -> Vec<(Call, Duration)> {
        let mut overdue = Vec::new();
        self.frames.retain_mut(|frame| {
            let age = frame.delay + now.since(frame.arrived);
            let is_overdue = |call: &mut Call| age + CHECK_EVERY >= patience(call);
            let mut calls = Vec::from(std::mem::take(&mut frame.calls));
            overdue.extend(calls.extract_if(.., is_overdue).map(|call| (call, age)));
            frame.calls = calls.into();
            if frame.calls.is_empty() {
                self.bytes -= frame.bytes;
            }
            !frame.calls.is_empty()
        });
        overdue
    }
}

fn patience(call: &Call) -> Duration {
    WAIT_MAX.min(call.timeout.unwrap_or(TIMEOUT_DEFAULT) / 4 * 3)
}

/// Returns false for a request that keeps a lock, or that has no time.
fn may_wait(call: &Call) -> bool {
    let keeps_lock =
        matches!(&call.body, CallBody::Command { command, .. } if serves_lock(command));
    !keeps_lock && patience(call) > CHECK_EVERY
}

impl Connection {
    /// Queues the requests of a frame that may wait, and serves the others.
    pub(super) fn queue_for_rate(
        &mut self,
        now: Mono,
        delay: Duration,
        calls: Calls<'_>,
        frame_bytes: usize,
    ) -> Result<Wrote, Refusal> {
        let (mut waiting, mut others) = (VecDeque::with_capacity(calls.len()), Vec::new());
        for item in calls {
            match item {
                Ok((_, Ok(call))) if may_wait(&call) => waiting.push_back(call),
                Ok(_) => others.push(item),
                Err(_) => {
                    others.push(item);
                    break;
                }
            }
        }
        if !waiting.is_empty() {
            let bytes = frame_bytes + waiting.capacity() * size_of::<Call>();
            self.rate_wait.bytes += bytes;
            self.rate_wait.frames.push_back(WaitingFrame {
                calls: waiting,
                bytes,
                arrived: now,
                delay,
            });
        }
        // The pipe must go on reading, because the renewal of a lock may follow.
        while self.rate_wait.bytes > self.ctx.responses.pipe_bytes_max()
            && let Some(oldest) = self.rate_wait.pop(now)
        {
            self.end_wait(now, oldest);
        }
        self.charge_waiting();
        self.serve_calls(now, delay, others.into_iter())
    }

    /// Serves the requests that the limits allow, and lets admission refuse those that are overdue.
    pub(super) fn poll_rate_wait(&mut self, context: &mut Context<'_>) {
        let pause = self.rate_wait.pause.as_mut();
        if pause.is_some_and(|pause| pause.as_mut().poll(context).is_pending()) {
            return;
        }
        self.rate_wait.pause = None;
        let (now, rate) = (clock::now(), self.ctx.rate_of(&self.sender));
        let mut count = 0;
        while !self.rate_wait.is_empty()
            && self.has_room()
            && self.responses.bytes < UNCOUNTED_BYTES_MAX
        {
            if let Some(delay) = rate.as_ref().and_then(|rate| rate.delay()) {
                for overdue in self.rate_wait.take_overdue(now) {
                    self.end_wait(now, overdue);
                }
                self.rate_wait.pause = Some(Box::pin(tokio::time::sleep(delay.min(CHECK_EVERY))));
            } else if let Some(oldest) = self.rate_wait.pop(now) {
                self.end_wait(now, oldest);
            }
            count += 1;
            if self.rate_wait.pause.is_some() || count == CALLS_AT_ONCE {
                context.waker().wake_by_ref();
                break;
            }
        }
        self.charge_waiting();
    }

    fn end_wait(&mut self, now: Mono, (call, age): (Call, Duration)) {
        let items: Vec<FrameItem<Call>> = vec![Ok((call.id, Ok(call)))];
        // Only a request that cannot be parsed ends the pipe.
        drop(self.serve_calls(now, age, items.into_iter()));
    }

    fn charge_waiting(&mut self) {
        self.rate_wait.charge = self
            .ctx
            .responses
            .charge(self.sender.party(), self.rate_wait.bytes);
    }
}
