//! A worker and its write in flight: routing, sessions, retries and the outcome.
//!
//! The steps mirror the SDK's write path, with simulated time and nodes instead of tasks and
//! connections. Every decision is made by `catena_client::plan`.

use catena_chainnode::replica::Refusal;
use catena_chainnode::sim::{World, owner_named};
use catena_client::plan::Mutant;
use catena_client::plan::retry::{
    AttemptError, Attempts, Kind, Next, RetryContext, Verdict, needs_withdrawal,
};
use catena_client::plan::session::NoRequestId;
use catena_proto::access::SessionOwner;
use catena_proto::errors::Reason;
use catena_proto::ids::ShardId;
use catena_proto::op::{Command, Outcome, RequestId};
use catena_proto::time::Mono;
use catena_proto::withdrawal::{is_withdrawn, withdrawal};

use super::{Clients, Timeouts};
use crate::check::operation::{Outcome as Recorded, Process, Response};

/// The retry state of one request.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    tries: Attempts,
    backoffs: u32,
}

impl Attempt {
    const fn new(kind: Kind, mutant: Option<Mutant>) -> Self {
        Self {
            tries: Attempts::with_mutant(kind, mutant),
            backoffs: 0,
        }
    }
}

/// The state of a write in flight.
#[derive(Clone, Copy, Debug)]
enum WriteState {
    /// The next attempt starts at this time.
    Due(Mono),
    /// Another worker is opening the session, or the session has no free slot.
    AwaitingSession,
    /// An attempt is in flight.
    Sent { number: u64, node: u64, since: Mono },
}

/// The number under which a worker waits for a delayed attempt. No response has it.
const DELAYED: u64 = u64::MAX;

/// An attempt on its way to a node.
#[derive(Debug)]
pub(super) struct Sending {
    shard: ShardId,
    node: u64,
    caller: Option<SessionOwner>,
    id: Option<RequestId>,
    command: Command,
}

impl Sending {
    pub(super) fn arrive(self, world: &mut World) {
        if world.is_up(self.node) {
            world.within(self.shard, |world| {
                world.submit_as(self.caller, self.node, self.id, self.command)
            });
        }
    }
}

/// A write in flight.
#[derive(Debug)]
pub(super) struct PendingWrite {
    command: Command,
    /// The shard whose session the write uses or waits for. After a split, a retry takes its request
    /// ID along to another shard.
    shard: ShardId,
    /// The shard of the latest attempt.
    target: ShardId,
    kind: Kind,
    began: Mono,
    attempt: Attempt,
    /// The retry state of the request that opens the session, while this worker is opening it.
    opening: Option<Attempt>,
    request_id: Option<RequestId>,
    /// True if the worker has given up on the write, and sends its withdrawal (E3).
    is_withdrawing: bool,
    at: WriteState,
}

/// A client thread: executes one write at a time.
#[derive(Debug)]
pub(super) struct Worker {
    sdk: usize,
    pub(super) pending: Option<PendingWrite>,
    pub(super) last: Option<Recorded>,
}

impl Worker {
    pub(super) const fn new(sdk: usize) -> Self {
        Self {
            sdk,
            pending: None,
            last: None,
        }
    }

    pub(super) fn begin(
        &mut self,
        (shard, command): (ShardId, Command),
        kind: Kind,
        mutant: Option<Mutant>,
        now: Mono,
    ) {
        self.last = None;
        self.pending = Some(PendingWrite {
            command,
            shard,
            target: shard,
            kind,
            began: now,
            attempt: Attempt::new(kind, mutant),
            opening: None,
            request_id: None,
            is_withdrawing: false,
            at: WriteState::Due(now),
        });
    }

    /// Returns the time of the worker's next timer.
    pub(super) fn due(&self, timeouts: &Timeouts) -> Option<Mono> {
        let pending = self.pending.as_ref()?;
        let end = pending.began.plus(timeouts.per_operation);
        Some(match pending.at {
            WriteState::Due(at) => at,
            WriteState::AwaitingSession => end,
            WriteState::Sent { since, .. } if pending.kind == Kind::Session => {
                end.min(since.plus(timeouts.per_attempt))
            }
            WriteState::Sent { .. } => end,
        })
    }
}

impl Clients {
    /// Processes the replicas' responses. Returns false if there were none.
    pub(super) fn take_replies(&mut self, world: &mut World) -> bool {
        let replies = std::mem::take(&mut world.replies);
        let any = !replies.is_empty();
        for (number, result) in replies {
            // A response to an abandoned attempt is ignored.
            if let Some(w) = self.by_request.remove(&number) {
                self.on_response(w, result, world);
            }
        }
        any
    }

    fn on_response(&mut self, w: usize, result: Result<Outcome, Refusal>, world: &mut World) {
        let worker = &mut self.workers[w];
        let Some(pending) = &mut worker.pending else {
            return;
        };
        let WriteState::Sent { node, .. } = pending.at else {
            return;
        };
        match result {
            Ok(Outcome::SessionOpened { session }) if pending.opening.is_some() => {
                pending.opening = None;
                pending.at = WriteState::Due(world.now);
                let held = self.sdks[worker.sdk].session(pending.shard);
                held.plan.opened(session);
                held.opener = None;
            }
            Ok(outcome) if is_withdrawn(&outcome) => self.finish(w, Recorded::Failed),
            Ok(outcome) => self.finish(w, to_response(outcome)),
            Err(refusal) => {
                let mut details = refusal.to_client_error();
                let held = world.replicas(node).remove(&pending.target);
                let routed = matches!(details.reason, Reason::WrongChain | Reason::NotReady);
                if let Some(chain) = held.and_then(|r| r.chain()).filter(|_| routed) {
                    details = details.route(chain.clone(), Vec::new());
                }
                self.on_attempt_error(w, &AttemptError::Refused(Box::new(details)), world);
            }
        }
    }

    /// Breaks the worker's connection to `node`. A request that was sent may still be executed.
    pub(super) fn disconnect(&mut self, w: usize, node: u64, world: &mut World) {
        let pending = self.workers[w].pending.as_ref();
        if let Some(WriteState::Sent {
            number, node: to, ..
        }) = pending.map(|d| d.at)
            && to == node
        {
            self.by_request.remove(&number);
            self.on_attempt_error(w, &AttemptError::Lost("the connection broke".into()), world);
        }
    }

    /// Advances a worker by one step. Returns false if it has to wait.
    pub(super) fn proceed(&mut self, w: usize, world: &mut World) -> bool {
        let worker = &self.workers[w];
        let (Some(pending), Some(due)) = (&worker.pending, worker.due(&self.timeouts)) else {
            return false;
        };
        let (at, sdk, shard) = (pending.at, worker.sdk, pending.shard);
        match at {
            WriteState::Sent { node, .. } if !world.is_up(node) => self.disconnect(w, node, world),
            WriteState::Sent { number, .. } if world.now >= due => {
                self.by_request.remove(&number);
                self.on_attempt_error(w, &AttemptError::Silent, world);
            }
            WriteState::Due(_) if world.now >= due => self.send(w, world),
            WriteState::AwaitingSession if world.now >= due => self.finish(w, Recorded::Failed),
            WriteState::AwaitingSession if self.sdks[sdk].session(shard).opener.is_none() => {
                self.send(w, world)
            }
            _ => return false,
        }
        true
    }

    /// Sends the next attempt to the head in the client's routes.
    fn send(&mut self, w: usize, world: &mut World) {
        let worker = &mut self.workers[w];
        let Some(pending) = &mut worker.pending else {
            return;
        };
        let sdk = &mut self.sdks[worker.sdk];
        let Command::Write { key, .. } = &pending.command else {
            return;
        };
        let route = sdk
            .route(key)
            .and_then(|chain| Some((chain.shard, chain.head()?.node.get())));
        let Some((target, head)) = route else {
            let why = "no route for the key yet";
            return self.on_attempt_error(w, &AttemptError::NotSent(why.into()), world);
        };
        pending.target = target;
        if pending.request_id.is_none() && pending.shard != target {
            let session = sdk.session(std::mem::replace(&mut pending.shard, target));
            session.opener = session.opener.filter(|opener| *opener != w);
            pending.opening = None;
        }
        if pending.kind == Kind::Session
            && pending.request_id.is_none()
            && pending.opening.is_none()
        {
            let session = sdk.session(pending.shard);
            match session.plan.take() {
                Ok(request_id) => pending.request_id = Some(request_id),
                Err(NoRequestId::NoSession) if session.opener.is_none() => {
                    session.opener = Some(w);
                    pending.opening = Some(Attempt::new(Kind::Repeatable, None));
                }
                Err(NoRequestId::NoSession | NoRequestId::NoSlot) => {
                    pending.at = WriteState::AwaitingSession;
                    return;
                }
            }
        }
        if !world.is_up(head) {
            let why = AttemptError::NotSent("connection refused".into());
            return self.on_attempt_error(w, &why, world);
        }
        let (id, command) = match pending.opening {
            Some(_) => (None, Command::OpenSession),
            None if pending.is_withdrawing => (pending.request_id, withdrawal(key)),
            None => (pending.request_id, pending.command.clone()),
        };
        sdk.requests_sent += 1;
        let is_delayed = std::mem::take(&mut self.delays_next);
        let number = if is_delayed {
            DELAYED
        } else {
            world.next_request()
        };
        pending.at = WriteState::Sent {
            number,
            node: head,
            since: world.now,
        };
        self.by_request.insert(number, w);
        if !world.quiet {
            world.log(&format!("  client {} sends to {head}: {command:?}", w + 1));
        }
        let caller = self
            .are_users
            .then(|| owner_named(&format!("client-{}", worker.sdk + 1)));
        let sending = Sending {
            shard: target,
            node: head,
            caller,
            id,
            command,
        };
        if is_delayed {
            self.delayed.push(sending);
        } else {
            sending.arrive(world);
        }
    }

    /// Handles a failed attempt; `plan` decides what follows.
    fn on_attempt_error(&mut self, w: usize, error: &AttemptError, world: &World) {
        let (now, worker) = (world.now, &mut self.workers[w]);
        let Some(pending) = &mut worker.pending else {
            return;
        };
        let sdk = &mut self.sdks[worker.sdk];
        let learned = match error {
            AttemptError::Refused(refusal) => {
                refusal.chain.as_deref().is_some_and(|c| sdk.learn(c))
            }
            _ => false,
        };
        let attempt = pending.opening.as_mut().unwrap_or(&mut pending.attempt);
        let context = RetryContext {
            elapsed: now.since(pending.began),
            timeout: self.timeouts.per_operation,
            pause: sdk.backoff(attempt.backoffs),
            candidates: 1,
            learned,
        };
        attempt.backoffs += 1;
        let next = attempt.tries.decide(error, &context);
        let due = match next {
            Next::GiveUp(verdict)
                if pending.request_id.is_some()
                    && !pending.is_withdrawing
                    && needs_withdrawal(&attempt.tries.error(verdict, error, &context)) =>
            {
                pending.is_withdrawing = true;
                pending.at = WriteState::Due(now);
                return;
            }
            Next::GiveUp(verdict) => return self.finish(w, to_outcome(verdict)),
            Next::NewSession => {
                if let Some(request_id) = pending.request_id.take() {
                    sdk.session(pending.shard).plan.lost(request_id.session);
                }
                now
            }
            Next::Unary => now,
            Next::Retry { after } => now.plus(after),
            // A client that learns a newer route during the backoff retries immediately.
            Next::Reroute { .. } if !learned && sdk.refresh(world) => now,
            Next::Reroute { after } => now.plus(after),
        };
        let verdict = attempt.tries.verdict();
        let end = pending.began.plus(self.timeouts.per_operation);
        let due = if next.takes_token(error) {
            sdk.next_retry_at(due, end)
        } else {
            Some(due)
        };
        match due {
            Some(due) => pending.at = WriteState::Due(due),
            None => self.finish(w, to_outcome(verdict)),
        }
    }

    fn finish(&mut self, w: usize, recorded: Recorded) {
        let worker = &mut self.workers[w];
        let sdk = &mut self.sdks[worker.sdk];
        if let Some(pending) = worker.pending.take() {
            if let WriteState::Sent { number, .. } = pending.at {
                self.by_request.remove(&number);
            }
            let session = sdk.session(pending.shard);
            if let Some(request_id) = pending.request_id {
                session.plan.release(request_id);
            }
            session.opener = session.opener.filter(|opener| *opener != w);
        }
        worker.last = Some(recorded.clone());
        let done = self
            .history
            .complete(Process::new(w as u64), recorded, None);
        debug_assert!(done.is_ok(), "{done:?}");
    }
}

const fn to_outcome(verdict: Verdict) -> Recorded {
    match verdict {
        Verdict::Failed => Recorded::Failed,
        Verdict::Unknown => Recorded::Unknown,
    }
}

fn to_response(outcome: Outcome) -> Recorded {
    Recorded::Ok(match outcome {
        Outcome::Written { version } => Response::Written {
            version: Some(version),
        },
        Outcome::Deleted { version, existed } => Response::Deleted {
            existed: Some(existed),
            version: existed.then_some(version),
        },
        Outcome::CasFailed { actual } => Response::Mismatch { version: actual },
        Outcome::Incremented { version, value } => Response::Counted {
            value: Some(value),
            version: Some(version),
        },
        // Unreachable: the counter `n` stays small, values are short, and writes neither open nor
        // close a session.
        outcome => {
            debug_assert!(
                false,
                "unexpected outcome for a write of this workload: {outcome:?}"
            );
            return Recorded::Unknown;
        }
    })
}
