//! Retries of a reader's requests. The timeout measures a lack of progress, so a large object on a
//! slow link succeeds, and a store that does not respond fails in time.

#![allow(clippy::disallowed_methods, reason = "runtime: tasks and timers")]

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use object_store::Error;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::{BackupError, no_response, unavailable};

/// Requests in flight to a bucket, and to a directory, which has two threads. A request's timeout
/// starts when it gets its permit.
const BUCKET_REQUESTS_MAX: usize = 64;
const DIRECTORY_REQUESTS_MAX: usize = 2;
/// The pause after a failed attempt. A bucket's client has backed off within the attempt already.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Attempts that may fail after they have made progress, and so restarted the timeout.
const BROKEN_ATTEMPTS_MAX: u32 = 10;
/// A timer that is this late shows that the process was stopped, and not that the store was silent.
const SUSPENSION_MIN: Duration = Duration::from_secs(1);

/// The time of a request's latest progress.
#[derive(Clone)]
pub(super) struct Activity(Arc<Mutex<Instant>>);

impl Activity {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(super) fn advance(&self) {
        *self.0.lock() = Instant::now();
    }

    fn latest(&self) -> Instant {
        *self.0.lock()
    }
}

/// Starts one attempt of a request.
type Attempt<T> = Box<dyn Fn(Activity) -> BoxFuture<'static, Result<T, Error>> + Send>;

/// The timeout and the request limit of a reader.
#[derive(Clone, Debug)]
pub(super) struct Retries {
    timeout: Duration,
    permits: Arc<Semaphore>,
}

impl Retries {
    pub(super) fn new(timeout: Duration, is_directory: bool) -> Self {
        let requests_max = if is_directory {
            DIRECTORY_REQUESTS_MAX
        } else {
            BUCKET_REQUESTS_MAX
        };
        Self {
            // A longer time would overflow a deadline.
            timeout: timeout.min(Duration::from_secs(u32::MAX.into())),
            permits: Arc::new(Semaphore::new(requests_max)),
        }
    }

    /// Runs a request on a task of its own, which stops when this future is dropped. A prefetch
    /// therefore completes while its caller is busy, and cannot time out because nobody polled it.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        attempt: Attempt<T>,
    ) -> Result<T, BackupError> {
        let (Self { timeout, permits }, mut task) = (self.clone(), JoinSet::new());
        task.spawn(async move {
            let _permit = permits.acquire().await;
            repeat(timeout, attempt).await
        });
        match task.join_next().await {
            Some(Ok(done)) => done,
            _ => Err(BackupError::Local(
                "a request to the store was stopped".into(),
            )),
        }
    }
}

/// Repeats attempts until one succeeds. An attempt that is silent for half of the timeout gets a
/// second one beside it, because it may be slow or on a dead connection.
async fn repeat<T>(timeout: Duration, attempt: Attempt<T>) -> Result<T, BackupError> {
    let (activity, mut attempts) = (Activity::new(), FuturesUnordered::new());
    attempts.push(attempt(activity.clone()));
    let (mut changed_at, mut broken, mut failure) = (Instant::now(), 0, None);
    loop {
        let active_at = activity.latest();
        let deadline = active_at + timeout;
        let wake_at = match attempts.len() {
            0 => changed_at + RETRY_DELAY,
            1 => changed_at.max(active_at) + timeout / 2,
            _ => deadline,
        };
        tokio::select! {
            biased;
            Some(done) = attempts.next() => {
                let why = match done {
                    Ok(done) => return Ok(done),
                    Err(why) => why,
                };
                broken += u32::from(activity.latest() > changed_at);
                if is_final(&why) || broken > BROKEN_ATTEMPTS_MAX {
                    return Err(unavailable(&why));
                }
                (changed_at, failure) = (Instant::now(), Some(unavailable(&why)));
            }
            () = sleep_until(wake_at.min(deadline)) => {
                let now = Instant::now();
                if now > deadline + SUSPENSION_MIN {
                    activity.advance();
                }
                if activity.latest() > active_at {
                    continue;
                }
                if now >= deadline {
                    return Err(failure.unwrap_or_else(|| no_response(timeout)));
                }
                attempts.push(attempt(activity.clone()));
                changed_at = now;
            }
        }
    }
}

const fn is_final(why: &Error) -> bool {
    matches!(
        why,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } | Error::InvalidPath { .. }
    )
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::time::sleep;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);
    const SECOND: Duration = Duration::from_secs(1);

    fn slow_down() -> Error {
        Error::Generic {
            store: "test",
            source: "SlowDown".into(),
        }
    }

    /// Runs a request whose attempts get their number, on the paused clock. Returns its duration too.
    async fn request<F>(
        attempt: impl Fn(u32, Activity) -> F + Send + 'static,
    ) -> (Result<(), BackupError>, Duration)
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let (began, count) = (Instant::now(), AtomicU32::new(0));
        let attempt: Attempt<()> = Box::new(move |activity| {
            Box::pin(attempt(count.fetch_add(1, Ordering::Relaxed), activity))
        });
        let done = Retries::new(TIMEOUT, false).run(attempt).await;
        (done, began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn errors_are_retried_until_the_timeout_and_the_last_one_is_reported() {
        let until = Instant::now() + 4 * SECOND;
        let brief = move |_, _| async move {
            (Instant::now() >= until)
                .then_some(())
                .ok_or_else(slow_down)
        };
        assert_eq!(request(brief).await.0, Ok(()));
        let (done, took) = request(|_, _| async { Err(slow_down()) }).await;
        assert!(done.is_err_and(|why| why.to_string().contains("SlowDown")));
        assert_eq!(took, TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_connection_and_a_slow_response_succeed_and_a_silent_store_fails_in_time() {
        let after = |seconds: fn(u32) -> u32| {
            request(move |no, _| async move {
                sleep(seconds(no) * SECOND).await;
                Ok(())
            })
        };
        assert_eq!(after(|no| if no == 0 { 999 } else { 1 }).await.0, Ok(()));
        assert_eq!(after(|_| 4).await.0, Ok(()));
        assert_eq!(after(|_| 999).await, (Err(no_response(TIMEOUT)), TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_transfer_outlasts_the_timeout_and_one_that_always_breaks_ends() {
        let transfer = |breaks: fn(u32) -> bool| {
            request(move |no, activity: Activity| async move {
                for _ in 0..60 {
                    sleep(SECOND).await;
                    activity.advance();
                }
                if breaks(no) { Err(slow_down()) } else { Ok(()) }
            })
        };
        assert_eq!(transfer(|no| no < 2).await.0, Ok(()));
        assert!(transfer(|_| true).await.0.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_prefetch_completes_while_nobody_polls_it() {
        let steps = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&steps);
        let mut prefetch = Box::pin(request(move |_, _| {
            let steps = Arc::clone(&counted);
            async move {
                sleep(SECOND).await;
                steps.fetch_add(1, Ordering::Relaxed);
                Ok(())
            }
        }));
        assert!(futures::poll!(&mut prefetch).is_pending());
        sleep(100 * TIMEOUT).await;
        assert_eq!(steps.load(Ordering::Relaxed), 1);
        assert_eq!(prefetch.await.0, Ok(()));
    }
}
