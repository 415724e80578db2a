//! The task that runs a client's quiet connections and its deadline timer.
//!
//! A tokio worker queues 256 tasks. Further ones go to a global queue, which a busy worker polls
//! only every 200 µs. With a task per connection and timer, a process with a few hundred clients
//! would often leave responses there for tens of milliseconds.

#![allow(clippy::disallowed_methods, reason = "runtime: spawns tasks")]

use std::panic::AssertUnwindSafe;
use std::task::Poll;

use futures::future::{AbortHandle, BoxFuture, abortable, poll_fn};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::node::Task;

/// A task that runs jobs until it is dropped.
#[derive(Debug)]
pub(crate) struct IoTask {
    /// Holds at most one job per connection.
    jobs: mpsc::UnboundedSender<BoxFuture<'static, ()>>,
    _task: Task,
}

/// A job of an [`IoTask`], which is aborted on drop.
#[derive(Debug)]
pub(crate) struct Job(AbortHandle);

impl Drop for Job {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl IoTask {
    pub(crate) fn spawn(runtime: &Handle) -> Self {
        let (jobs, mut new) = mpsc::unbounded_channel();
        let mut running = FuturesUnordered::new();
        let run = poll_fn(move |context| {
            while let Poll::Ready(Some(job)) = new.poll_recv(context) {
                running.push(job);
            }
            while running.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            Poll::Pending
        });
        let _task = Task::spawn(runtime, run);
        Self { jobs, _task }
    }

    /// Runs `work` here. Once `is_busy` returns true, it moves to a task of its own, and so can use
    /// another core.
    pub(crate) fn run(
        &self,
        work: impl Future<Output = ()> + Send + 'static,
        is_busy: impl Fn() -> bool + Send + 'static,
    ) -> Job {
        let (work, abort) = abortable(work);
        let mut work = Some(Box::pin(work));
        let job = poll_fn(move |context| {
            if let Some(work) = work.take_if(|_| is_busy()) {
                tokio::spawn(work);
            }
            let work = work.as_mut();
            work.map_or(Poll::Ready(()), |work| work.poll_unpin(context).map(drop))
        });
        // A panic ends only its job, as it would a task.
        let job = AssertUnwindSafe(job).catch_unwind().map(drop);
        // This fails only if the runtime has shut down.
        drop(self.jobs.send(job.boxed()));
        Job(abort)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[tokio::test]
    async fn jobs_share_a_task_until_they_are_busy_and_end_with_their_handle() {
        let (task, is_busy) = (
            IoTask::spawn(&Handle::current()),
            Arc::new(AtomicBool::new(false)),
        );
        let start = |is_busy: Arc<AtomicBool>| {
            let (ask, mut asked) = mpsc::channel(1);
            let (report, reported) = mpsc::channel(1);
            let work = async move {
                while asked.recv().await == Some(()) {
                    report
                        .send(tokio::task::id())
                        .await
                        .expect("the test waits");
                }
            };
            (
                task.run(work, move || is_busy.load(Ordering::SeqCst)),
                ask,
                reported,
            )
        };
        let mut jobs = [start(Arc::default()), start(Arc::clone(&is_busy))];
        for busy in [false, true] {
            is_busy.store(busy, Ordering::SeqCst);
            let mut tasks = Vec::new();
            for (_, ask, reported) in &mut jobs {
                ask.send(()).await.expect("the job runs");
                tasks.push(reported.recv().await.expect("the job runs"));
            }
            assert_eq!(tasks[0] != tasks[1], busy);
        }
        for (job, _ask, mut reported) in jobs {
            drop(job);
            assert_eq!(reported.recv().await, None);
        }
    }
}
