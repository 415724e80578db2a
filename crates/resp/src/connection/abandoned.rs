//! A write that holds the only copy of a job, and whose connection has ended while it waited.
//!
//! Its worker has timed out, has died, or was disconnected by a node that stops or is cut off. It may
//! never send the write again, so the listener completes it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Connection;
use super::blocking::ROOM_POLL_INTERVAL;
use crate::Access;
use crate::limits::{INPUT_WAIT_TIMEOUT, MEMORY_EXEMPT_BYTES};
use crate::memory::Charge;
use crate::reply::{ErrorKind, Reply};
use crate::store::{Executor, HeldJob, Pipeline};
use crate::transaction::Unit;

/// Time for which the worker may send a push again. Celery does so within a second.
const RESEND_WINDOW: Duration = Duration::from_secs(3);
/// The memory that is charged beyond the write's size, for its task and its input buffer. This also
/// bounds the number of such writes.
const OVERHEAD_BYTES: usize = 64 << 10;

pub(super) struct Abandoned {
    unit: Unit,
    job: HeldJob,
    executor: Executor,
    _charge: Charge,
}

impl Connection {
    /// Keeps `unit`, which has not been executed, for after the end of the connection.
    pub(super) async fn abandon(&mut self, mut unit: Unit, mut job: HeldJob, executor: Executor) {
        let bytes = MEMORY_EXEMPT_BYTES + OVERHEAD_BYTES + unit.bytes();
        if !unit.is_possible_output() {
            job.abandon();
            unit.mark_overdue();
        } else if !job.abandon_possible(bytes) {
            return warn_of_loss(b"too many pushes of Celery's protocol 1 wait for room");
        }
        let mut charge = Charge::for_input(&self.resources.budget, executor.party);
        let deadline = Instant::now() + INPUT_WAIT_TIMEOUT;
        if !charge.set_before(bytes, deadline).await {
            return warn_of_loss(b"this node has no memory for it");
        }
        self.abandoned = Some(Box::new(Abandoned {
            unit,
            job,
            executor,
            _charge: charge,
        }));
    }
}

impl Abandoned {
    /// Repeats the write until it is executed or replaced. A node that stops waits for that, within
    /// its time limit.
    pub(super) async fn complete(
        mut self,
        mut access: Box<dyn Access>,
        mut is_draining: watch::Receiver<bool>,
    ) {
        // A record can safely run twice, so it does not wait to be replaced.
        if !self.unit.is_record() {
            let draining = is_draining.wait_for(|is_draining| *is_draining);
            drop(timeout(RESEND_WINDOW, draining).await);
        }
        while !self.job.is_replaced() {
            match self.attempt(&mut *access).await {
                Reply::Error(_, kind) if kind.is_retryable() || kind == ErrorKind::OverQuota => {
                    sleep(ROOM_POLL_INTERVAL).await;
                }
                Reply::Error(why, _) => return warn_of_loss(&why),
                _ => return,
            }
        }
    }

    async fn attempt(&mut self, access: &mut dyn Access) -> Reply {
        self.executor.store = match access.store() {
            Ok(store) => store,
            Err(denied) => return denied.into(),
        };
        let mut units = VecDeque::from([self.unit.cancelable(&Arc::default())]);
        let pipeline = &mut Pipeline::default();
        self.executor.run(&mut units, pipeline).await.remove(0)
    }
}

pub(super) fn warn_of_loss(why: &[u8]) {
    let why = String::from_utf8_lossy(why);
    tracing::warn!(%why, "cannot store the job that a closed Redis connection has sent");
}
