//! Blocking commands: ordinary commands that run again when their keys change.
//!
//! Between its attempts, a blocked client has no executor, and so no share of the node.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::Connection;
use super::dropped;
use crate::Denied;
use crate::collection::{Kind, wrong_type};
use crate::commands::numbers::integer;
use crate::commands::{Call, Cancellation, Outcome, word};
use crate::eval::{Buffer, Context, Rows, Unit};
use crate::feed::{Demand, Waiter};
use crate::info::Wait;
use crate::limits::{COMMAND_BYTES_MAX, LONG_RETRY_TIMEOUT, UNIT_OPS_MAX};
use crate::reply::{Blocked, ErrorKind, Reply};

/// Delay after an attempt that found its shard unavailable, or the node busy.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which a pop checks for room, while the reserve of a full disk is spent.
const ROOM_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a command tries to read its keys once, whatever its timeout is. A null reply
/// before that could be wrong, and an error makes many consumers exit.
const FIRST_READ_TIMEOUT: Duration = LONG_RETRY_TIMEOUT;
/// The memory that waiting for one key takes.
const KEY_BYTES: usize = 1 << 10;

/// A command that waits.
struct Waiting {
    call: Call,
    waiter: Waiter,
    began: Instant,
    deadline: Option<Instant>,
    /// The time of the next attempt, if the last one has failed.
    retry_at: Option<Instant>,
    /// The reply at the deadline. It is `None` until the first attempt, and an error until one has
    /// found nothing.
    at_timeout: Option<Reply>,
}

/// Returns the wait of a command whose keys do not exist, unless it would not wait then.
fn wait_without_keys(call: &Call) -> Option<Box<Blocked>> {
    match call.run(&mut Buffer::new(&Rows::default(), Context::default())) {
        Reply::Blocked(blocked) if blocked.rows.len() <= UNIT_OPS_MAX => Some(blocked),
        _ => None,
    }
}

async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}

impl Waiting {
    fn deadline(&self) -> Option<Instant> {
        match self.at_timeout {
            Some(Reply::Error(..)) => Some(self.deadline?.max(self.began + FIRST_READ_TIMEOUT)),
            _ => self.deadline,
        }
    }

    /// Takes the reply of an attempt, and returns it if it ends the command.
    fn on_reply(&mut self, reply: Reply) -> Option<Reply> {
        let has_blocked = self.at_timeout == Some(Reply::NullArray);
        let is_plain_pop = self.call.rows().count() == 1 && self.waiter.demand.group.is_none();
        match reply {
            Reply::Blocked(blocked) => {
                if let Some(args) = blocked.args {
                    self.call = Call::of_args(self.call.spec(), args);
                }
            }
            // The attempt was canceled, so the wait ends.
            Reply::Null if !has_blocked => return None,
            Reply::Null => {}
            // As in Redis, a key that gets another type does not end the wait.
            _ if has_blocked && is_plain_pop && reply == wrong_type() => {}
            // A compaction frees what earlier pops have removed.
            Reply::Error(_, ErrorKind::DiskFull) => {
                self.waiter.on_failed();
                self.retry_at = Some(Instant::now() + ROOM_POLL_INTERVAL);
                self.at_timeout = Some(Reply::NullArray);
                return None;
            }
            // An outage does not end the wait either.
            _ if reply.is_retryable() => {
                self.waiter.on_failed();
                self.retry_at = Some(Instant::now() + RETRY_DELAY);
                self.at_timeout.get_or_insert(reply);
                return None;
            }
            _ => return Some(reply),
        }
        self.waiter.on_blocked();
        (self.at_timeout, self.retry_at) = (Some(Reply::NullArray), None);
        None
    }
}

impl Connection {
    /// Runs a command that may block, and sends its reply.
    pub(super) async fn run_blocking(&mut self, call: Call) -> io::Result<()> {
        self.execute_pending().await?;
        self.tally.on_queued(&Unit::Call(call.clone()), false);
        let reply = self.block(call.clone()).await?;
        self.session.description().wait = Wait::None;
        self.on_read_ahead();
        if self.wire.is_closed
            && let Some(push) = call.put_back(&reply)
        {
            Box::pin(self.put_back(push)).await;
            return Err(dropped());
        }
        if reply == Reply::Null && self.wire.has_ended() {
            return Err(dropped());
        }
        self.send(Ok(reply));
        // The commands behind this one may be long outdated.
        self.is_closing |= self.wire.is_closed;
        Ok(())
    }

    /// Executes the push that undoes a pop whose reply cannot be written.
    async fn put_back(&mut self, push: Call) {
        let (push, began) = (Unit::Call(push), Instant::now());
        let mut reply = Reply::error("this node is cut off, or a restore runs");
        while began.elapsed() < LONG_RETRY_TIMEOUT {
            // A write during a restore could replace the list of the backup.
            if !self.wire.is_node_held() {
                let mut units = VecDeque::from([push.cancelable(&Arc::default())]);
                reply = match &self.executor {
                    Ok(executor) => executor.run(&mut units, &mut self.pipeline).await.remove(0),
                    Err(why) => why.clone().into(),
                };
                if !(reply.is_retryable() || matches!(reply, Reply::Error(_, ErrorKind::OverQuota)))
                {
                    break;
                }
            }
            sleep(RETRY_DELAY).await;
            self.authorize();
        }
        if let Reply::Error(why, _) = reply {
            let why = String::from_utf8_lossy(&why);
            tracing::warn!(%why, "cannot put back what a closed Redis connection has popped");
        }
    }

    /// Returns the reply, or null if the input has ended and the command took nothing.
    async fn block(&mut self, call: Call) -> io::Result<Reply> {
        let (began, feed) = (Instant::now(), Arc::clone(&self.resources.feed));
        let is_behind_others = call.rows().any(|row| feed.has_waiters(row));
        let queued = is_behind_others.then(|| wait_without_keys(&call)).flatten();
        let (blocked, first) = match queued.filter(|blocked| blocked.kind != Kind::Stream) {
            Some(blocked) => (blocked, None),
            None => loop {
                let reply = self.attempt(&call, began, None, None).await;
                let blocked = match &reply {
                    Reply::Blocked(blocked) => Some(blocked.clone()),
                    _ if reply.is_retryable() => wait_without_keys(&call),
                    _ => None,
                };
                match blocked {
                    Some(blocked) => break (blocked, Some(reply)),
                    None if reply.is_retryable() && began.elapsed() < FIRST_READ_TIMEOUT => {
                        sleep(RETRY_DELAY).await
                    }
                    None => return Ok(reply),
                }
            },
        };
        // The retry of `XREADGROUP` names its group first.
        let group_args = blocked
            .args
            .as_ref()
            .filter(|_| blocked.consumes && blocked.kind == Kind::Stream);
        let demand = Demand {
            kind: blocked.kind,
            consumes: blocked.consumes,
            group: group_args.and_then(|args| args.get(2).cloned()),
        };
        let mut waiting = Waiting {
            call,
            began,
            deadline: blocked
                .timeout
                .and_then(|timeout| began.checked_add(timeout)),
            waiter: feed.wait(blocked.rows, demand, &self.mailbox),
            retry_at: None,
            at_timeout: None,
        };
        if let Some(reply) = first {
            waiting.on_reply(reply);
        }
        self.session.publish(false);
        self.session.description().wait = Wait::Blocked;
        self.keep_waiting(waiting).await
    }

    async fn keep_waiting(&mut self, mut waiting: Waiting) -> io::Result<Reply> {
        while !self.wire.has_ended() {
            self.check_grants()?;
            if let Some(reply) = self.interruption(&waiting) {
                return Ok(reply);
            }
            let now = Instant::now();
            let has_passed = |at: Option<Instant>| at.is_some_and(|at| at <= now);
            let is_late = has_passed(waiting.deadline());
            if is_late && let Some(reply) = waiting.at_timeout.take() {
                return Ok(reply);
            }
            if is_late || has_passed(waiting.retry_at) || waiting.waiter.is_due() {
                // However short its timeout is, a command looks at its keys once.
                let deadline = waiting.deadline().filter(|_| waiting.at_timeout.is_some());
                let reply = self
                    .attempt(
                        &waiting.call,
                        waiting.began,
                        Some(&waiting.waiter),
                        deadline,
                    )
                    .await;
                if let Some(reply) = waiting.on_reply(reply) {
                    return Ok(reply);
                }
            } else {
                self.executor = Err(Denied::Rejected(String::new()));
                let until = waiting.deadline().into_iter().chain(waiting.retry_at).min();
                self.attend(until, usize::MAX).await?;
            }
        }
        Ok(Reply::Null)
    }

    /// Returns the reply with which a wait must end now.
    fn interruption(&mut self, waiting: &Waiting) -> Option<Reply> {
        if let Wait::Unblocked(reply) = &self.session.description().wait {
            return Some(reply.clone());
        }
        let rows = &waiting.waiter.rows;
        if !rows.iter().all(|row| self.grants.may_read(row)) {
            let why =
                "NOPERM this user may not read all keys of the command: see `catena role grant`";
            return Some(
                self.access
                    .store()
                    .map_or_else(Reply::from, |_| Reply::error(why)),
            );
        }
        // Only reading all input reveals its end, so the commands behind this one pile up.
        let arguments: usize = waiting.call.args().iter().map(Bytes::len).sum();
        let behind = self.wire.input.len();
        let bytes = behind + self.multi.bytes() + arguments + rows.len() * KEY_BYTES;
        let fits = behind <= COMMAND_BYTES_MAX && self.wire.input_charge.try_set(bytes);
        (!fits).then(|| {
            Reply::error(
                "ERR this node has no memory for the blocked command and those behind it: wait for \
                 its reply before you send more",
            )
        })
    }

    /// Runs once a command that `began` then. Returns null if it was canceled before it took
    /// anything, at the `deadline` or at the end of the input.
    async fn attempt(
        &mut self,
        call: &Call,
        began: Instant,
        waiter: Option<&Waiter>,
        deadline: Option<Instant>,
    ) -> Reply {
        self.authorize();
        let executor = match self.executor() {
            Ok(executor) => executor.clone(),
            Err(refusal) => return refusal,
        };
        let cancellation = Arc::<Cancellation>::default();
        let mut units = VecDeque::from([Unit::Call(call.clone()).cancelable(&cancellation)]);
        let (wire, mailbox) = (&mut self.wire, &self.mailbox);
        let held_bytes = units[0].bytes() + self.multi.bytes();
        let mut ended = pin!(async {
            wire.wait_for_end(mailbox, began, held_bytes).await;
            cancellation.cancel();
            // The outcome of a batch may stay unknown for as long as the node is cut off.
            let must_hang_up = wire.is_node_held();
            wire.is_closed |= must_hang_up;
            if wire.is_closed {
                cancellation.abandon();
            }
            if must_hang_up {
                drop(wire.end_output().await);
            }
        });
        if futures::poll!(&mut ended).is_ready() {
            return Reply::Null;
        }
        let mut running = Box::pin(executor.run(&mut units, &mut self.pipeline));
        waiter.inspect(|waiter| waiter.on_attempt());
        let submitted = futures::poll!(&mut running);
        waiter.inspect(|waiter| waiter.on_submitted());
        if let Poll::Ready(mut replies) = submitted {
            return replies.swap_remove(0);
        }
        let timed_out = async {
            sleep_until_some(deadline).await;
            cancellation.cancel();
        };
        tokio::select! {
            biased;
            _ = futures::future::join(ended, timed_out) => {}
            mut replies = &mut running => return replies.swap_remove(0),
        }
        // A batch that was sent cannot be recalled, so its reply must still be awaited.
        running.await.swap_remove(0)
    }

    /// Runs `CLIENT UNBLOCK`. Only an admin can unblock the connections of other users.
    pub(super) fn unblock(&self, id: &[u8], mode: Option<&Bytes>) -> Outcome {
        let reply = match mode.map(|mode| word(mode)).as_deref() {
            None | Some("timeout") => Reply::NullArray,
            Some("error") => Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
            _ => {
                return Err(Reply::error(
                    "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR",
                ));
            }
        };
        let Some(other) = self.listener.clients.find(integer(id)?) else {
            return Ok(Reply::Integer(0));
        };
        let mut other = other.lock();
        let is_allowed = other.user == Some(self.access.user()) || self.access.is_admin();
        let is_unblocked = is_allowed && other.wait == Wait::Blocked;
        if is_unblocked {
            other.wait = Wait::Unblocked(reply);
            other.mailbox.wake();
        }
        Ok(Reply::count(is_unblocked))
    }
}
