//! The lock workload: clients take turns with a lock of the SDK, and some pause while they hold it.
//!
//! Each client has its own thread and runtime, which also run its SDK's renewals and connections.
//! Blocking that thread therefore stops the whole holder, as SIGSTOP stops a process.
//!
//! A holder reads a resource, and overwrites it under [`Lock::guard`] with no other condition. The
//! history records that write as a compare-and-swap from the value read, which is linearizable only
//! if no other holder wrote in between.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: starts a thread for each client, and blocks it on purpose"
)]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use catena_client::{BatchOutcome, Client, Error, Lock};
use tokio::sync::oneshot;

use super::keys::Keys;
use super::worker::Worker;
use crate::check::format::json_lock::{lock_end_line, lock_invoke_line};
use crate::check::json_lines::{end_line, invoke_line};
use crate::check::lock::{LockOp, LockResponse};
use crate::check::operation::{Expect, Op, Outcome, Response};
use crate::live::timeline::OpOutcome;

/// Number of locks in use at a time. With one, a paused holder always has waiters.
pub(super) const ACTIVE_KEYS: u32 = 1;
/// Attempts to acquire a lock before it is replaced with a new one.
pub(super) const USES_MAX: u32 = 100;
/// The TTL of the locks in milliseconds. It is short, so that many faults outlast it.
const TTL_MS: u64 = 1_000;
/// Time after which a waiter gives up, which exercises cancellation.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval between the checks of a holder that stays active.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Time for which clients outlast their segment if it has had no takeover, which its check needs.
const OVERTIME_MAX: Duration = Duration::from_secs(12);

/// The progress of one segment's clients.
#[derive(Debug, Default)]
pub(super) struct Takeovers {
    acquisitions: AtomicU64,
    /// True once the fence has refused a holder that another replaced during its pause.
    has_happened: AtomicBool,
}

/// Returns the key that a lock protects.
pub(super) fn resource(lock: &Bytes) -> Bytes {
    [lock, &b"-resource"[..]].concat().into()
}

/// Runs a client on its own thread until the segment ends, or this future is dropped.
///
/// # Panics
/// If the thread cannot be started or panics, which fails the segment.
pub(super) async fn run(worker: Worker, locks: Arc<Keys>, takeovers: Arc<Takeovers>) {
    let (mut done, ended) = oneshot::channel();
    std::thread::spawn(move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().expect("a runtime starts");
        runtime.block_on(async {
            tokio::select! {
                () = Box::pin(contend(worker, &locks, &takeovers)) => {}
                () = done.closed() => {}
            }
        });
        // The receiver is gone only if the segment was abandoned.
        let _ = done.send(());
    });
    ended.await.expect("the lock's client ends normally");
}

async fn contend(mut worker: Worker, locks: &Keys, takeovers: &Takeovers) {
    let mut stopped = None;
    loop {
        if !worker.should_continue().await {
            let is_overdue = stopped.get_or_insert_with(Instant::now).elapsed() > OVERTIME_MAX;
            if is_overdue || takeovers.has_happened.load(Ordering::Relaxed) {
                return;
            }
        }
        let name = locks.draw(&mut worker.rng);
        let Some(client) = worker.client().await else {
            continue;
        };
        let log = Log::new(&worker, &name);
        log.invoke(LockOp::Acquire);
        let request = client.lock(name).ttl(Duration::from_millis(TTL_MS));
        match tokio::time::timeout(ACQUIRE_TIMEOUT, request.acquire()).await {
            Ok(Ok(lock)) => {
                log.complete(LockOp::Acquire, lock.token(), Ok(true));
                takeovers.acquisitions.fetch_add(1, Ordering::Relaxed);
                hold(&mut worker, &client, lock, takeovers).await;
            }
            Ok(Err(why)) => log.complete(LockOp::Acquire, 0, Err(why.to_string())),
            Err(_) => log.complete(LockOp::Acquire, 0, Err("gave up waiting".into())),
        }
    }
}

/// Reads the resource, perhaps pauses, writes the resource whether or not the lock is still held,
/// and releases the lock.
async fn hold(worker: &mut Worker, client: &Client, lock: Lock, takeovers: &Takeovers) {
    let read = worker.invoke(resource(lock.name()), Op::Get).await;
    let is_takeover_due = !takeovers.has_happened.load(Ordering::Relaxed);
    let length = Duration::from_millis(TTL_MS / 2 + worker.rng.below(3 * TTL_MS / 2));
    let (choice, value) = (worker.rng.below(30), worker.fresh_value());
    let log = Log::new(worker, lock.name());
    log.check(&lock);
    let (began, mut is_replaced) = (Instant::now(), false);
    match choice {
        // The holder works through several renewals.
        0 => {
            while log.check(&lock) && began.elapsed() < length {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
        // Renewals starve while the holder works, which probes the last moments of its lease.
        1 => {
            while log.check(&lock) && began.elapsed() < length {
                std::thread::sleep(CHECK_INTERVAL);
            }
        }
        2..4 => is_replaced = pause(&log, &lock, length, takeovers),
        4..15 if is_takeover_due => is_replaced = pause(&log, &lock, length, takeovers),
        _ => {}
    }
    log.check(&lock);
    if let Outcome::Ok(Response::Read { value: seen, .. }) = read {
        log.invoke(LockOp::Fence);
        let accepted = write(&log, client, &lock, seen, value).await;
        let is_takeover = is_replaced && accepted == Ok(false);
        takeovers
            .has_happened
            .fetch_or(is_takeover, Ordering::Relaxed);
        log.complete(LockOp::Fence, lock.token(), accepted);
    }
    let token = lock.token();
    log.invoke(LockOp::Release);
    let released = lock.release().await.map_err(|why| why.to_string());
    log.complete(LockOp::Release, token, released);
}

/// Freezes the holder. Returns true if that outlasted the TTL, and another client acquired the
/// lock.
fn pause(log: &Log<'_>, lock: &Lock, length: Duration, takeovers: &Takeovers) -> bool {
    log.invoke(LockOp::Pause);
    let before = takeovers.acquisitions.load(Ordering::Relaxed);
    std::thread::sleep(length);
    let is_replaced = takeovers.acquisitions.load(Ordering::Relaxed) > before;
    log.complete(LockOp::Pause, lock.token(), Ok(lock.is_held()));
    is_replaced && length > Duration::from_millis(TTL_MS)
}

/// Overwrites the resource under the lock's guard. Returns false if the guard refused that.
async fn write(
    log: &Log<'_>,
    client: &Client,
    lock: &Lock,
    seen: Option<Bytes>,
    value: Bytes,
) -> Result<bool, String> {
    let (shared, key) = (log.worker.shared(), resource(lock.name()));
    let (process, recorder) = (log.worker.process_for(1), &shared.recorder);
    let guard = lock.guard().within_one_shard();
    let batch = guard.put(key.clone(), value.clone());
    let expect = seen.map_or(Expect::Absent, Expect::Value);
    let (op, now) = (Op::Cas { expect, value }, Some(recorder.now_ns()));
    recorder.line(&invoke_line(process, &key, &op, None, now));
    let began = Instant::now();
    let result = client.batch(batch).await.map(|response| response.done);
    let (outcome, done) = match &result {
        Ok(BatchOutcome::Written(written)) => {
            let version = Some(written.version);
            (Outcome::Ok(Response::Written { version }), OpOutcome::Ok)
        }
        Ok(_) => (Outcome::Failed, OpOutcome::Ok),
        Err(Error::Failed(_)) => (Outcome::Failed, OpOutcome::Failed),
        Err(Error::Unknown(_)) => {
            shared.uncertain.lock().insert(key);
            (Outcome::Unknown, OpOutcome::Unknown)
        }
    };
    recorder.line(&end_line(process, &outcome, None, Some(recorder.now_ns())));
    shared
        .timeline
        .record_operation(false, done, began.elapsed());
    let accepted = result.map(|_| outcome != Outcome::Failed);
    accepted.map_err(|why| why.to_string())
}

/// The recorder of one client's operations on one lock.
struct Log<'a> {
    worker: &'a Worker,
    name: Bytes,
}

impl<'a> Log<'a> {
    fn new(worker: &'a Worker, name: &Bytes) -> Self {
        let name = name.clone();
        Self { worker, name }
    }

    fn invoke(&self, op: LockOp) {
        let (process, recorder) = (self.worker.process, &self.worker.shared().recorder);
        let now = recorder.now_ns();
        recorder.line(&lock_invoke_line(process, &self.name, op, TTL_MS, now));
    }

    fn complete(&self, op: LockOp, token: u64, held: Result<bool, String>) {
        let (process, recorder) = (self.worker.process, &self.worker.shared().recorder);
        let result = match &held {
            &Ok(is_held) => Ok(LockResponse { token, is_held }),
            Err(why) => Err(why.as_str()),
        };
        recorder.line(&lock_end_line(process, op, result, recorder.now_ns()));
    }

    /// Records and returns whether the lock is held.
    fn check(&self, lock: &Lock) -> bool {
        self.invoke(LockOp::Held);
        let is_held = lock.is_held();
        self.complete(LockOp::Held, lock.token(), Ok(is_held));
        is_held
    }
}
