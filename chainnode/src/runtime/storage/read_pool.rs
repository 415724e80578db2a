//! The read pool: threads for engine calls that may wait for the disk, so that async workers never
//! do.
//!
//! Each kind of work has its own queue and its own share of tokio's blocking threads, so no kind
//! can starve another. Threads pull jobs from the queue: a caller that is not being polled, such as
//! the pipe of a client that has stopped reading, holds no thread. Within a queue, clients take
//! turns by the cost of their jobs.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use catena_platform::thread::{ThreadStats, thread_cpu_time};
use catena_proto::time::Mono;
use catena_shares::{FairQueue, Ledger, Party};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::runtime::base::clock;

/// Jobs that may wait in one queue: a few for each of a thousand busy connections.
const QUEUED_JOBS_MAX: usize = 8192;
/// Queueing time after which a background job is dropped. The task that submitted it tries again
/// later.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// Queueing time after which a client's read gets another thread. Threads are not added sooner
/// because most rows are in the page cache, where more threads than cores only add context switches.
const ADD_THREAD_AFTER: Duration = Duration::from_millis(4);
/// Time for which a lane of scans gets no more threads after one was found to need only the CPU.
/// They would read no faster, and take the cores from small requests and replication.
const CPU_BOUND_FOR: Duration = Duration::from_millis(250);
/// The shortest sample. It spans many reads, and several of the scheduler's time slices.
const LENGTH_MIN: Duration = Duration::from_millis(20);

/// The client for which a job runs, and the number of rows that the job may read.
pub(crate) type Demand = (Party, usize);

/// A kind of work with its own queue and threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Gets, and prereads of the rows on which a write depends.
    Point,
    /// Pages of clients' scans and range deletes.
    Scan,
    /// Pages of few rows, which must not wait for long ones.
    ShortScan,
    /// Searches and garbage collection of the expiry index.
    Expiry,
    /// Samples and prereads for eviction, for which writers may be waiting.
    Eviction,
    /// State transfer, scrub, repair, and the search for deleted collections.
    Repair,
    /// Size measurements for operators, which take seconds each.
    Admin,
}

impl Lane {
    const COUNT: usize = Self::Admin as usize + 1;

    /// Returns true for the lanes of clients' reads, most of which take microseconds.
    const fn adds_threads_late(self) -> bool {
        matches!(self, Self::Point | Self::Scan | Self::ShortScan)
    }

    /// Returns the number of threads that start without waiting for [`ADD_THREAD_AFTER`].
    fn threads_eager(self) -> usize {
        if self.adds_threads_late() {
            let workers = Handle::current().metrics().num_workers();
            workers.min(self.threads_max())
        } else {
            self.threads_max()
        }
    }

    /// Returns the lane's maximum number of threads, which start on demand. All lanes together stay
    /// far below tokio's limit of 512.
    const fn threads_max(self) -> usize {
        match self {
            // The queue depth at which an SSD reaches its rate of random reads.
            Self::Point => 32,
            Self::Scan | Self::ShortScan | Self::Repair => 8,
            Self::Eviction => 4,
            // Expiry jobs take the engine's writer lock, so more threads would only wait.
            Self::Expiry | Self::Admin => 2,
        }
    }
}

/// The reason why a job returned no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PoolError {
    #[error("{QUEUED_JOBS_MAX} reads are waiting for this node's disk; retry later")]
    Full,
    #[error("the deadline passed while the read waited for this node's disk")]
    Deadline,
    #[error("the read was aborted; try another member")]
    Aborted,
}

type Job = Box<dyn FnOnce() + Send>;

struct Queue {
    /// Jobs by arrival number.
    jobs: BTreeMap<u64, Job>,
    /// The arrival numbers, in the order in which their jobs start.
    order: FairQueue<u64>,
    /// The number of each client's jobs.
    queued: Ledger,
    arrivals: u64,
    threads: usize,
    /// True from the time when a job has waited for [`ADD_THREAD_AFTER`] until the queue is idle.
    is_slow: bool,
    /// The time until which the queue keeps to its eager threads.
    cpu_bound_until: Mono,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            jobs: BTreeMap::new(),
            order: FairQueue::default(),
            queued: Ledger::new(QUEUED_JOBS_MAX, QUEUED_JOBS_MAX / 8),
            arrivals: 0,
            threads: 0,
            is_slow: false,
            cpu_bound_until: Mono::ZERO,
        }
    }
}

impl Queue {
    fn next_job(&mut self) -> Option<Job> {
        let (party, _, number) = self.order.pop()?;
        self.queued.remove(party, 1);
        self.jobs.remove(&number)
    }

    /// Returns true if `threads` are more than the work of `lane` can use.
    fn is_excessive(&self, lane: Lane, threads: usize) -> bool {
        threads > lane.threads_eager() && clock::now() < self.cpu_bound_until
    }
}

/// A node's pool of threads for blocking engine calls, with one queue for each [`Lane`].
#[derive(Default)]
pub(crate) struct ReadPool([Arc<Mutex<Queue>>; Lane::COUNT]);

/// A job's position in its queue. Dropping it removes the job unless the job has started.
struct Ticket<'a> {
    queue: &'a Arc<Mutex<Queue>>,
    lane: Lane,
    party: Party,
    number: u64,
}

impl Ticket<'_> {
    /// Starts a thread for the job's queue, unless it has `threads_max` already. Returns false, and
    /// starts none, if the job has started.
    fn add_thread(&self, threads_max: usize) -> bool {
        let (mut queue, lane) = (self.queue.lock(), self.lane);
        let is_queued = queue.jobs.contains_key(&self.number);
        if is_queued && queue.threads < threads_max && !queue.is_excessive(lane, queue.threads + 1)
        {
            queue.threads += 1;
            drop(queue);
            let queue_lock = Arc::clone(self.queue);
            tokio::task::spawn_blocking(move || drain(&queue_lock, lane));
        }
        is_queued
    }

    /// Removes the job; false if it has started.
    fn cancel(&self) -> bool {
        let mut queue = self.queue.lock();
        let job = queue.jobs.remove(&self.number);
        if job.is_some() {
            queue
                .order
                .remove(self.party, |number| *number == self.number);
            queue.queued.remove(self.party, 1);
        }
        drop(queue);
        job.is_some()
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl ReadPool {
    /// Runs `job` on a thread of `lane`, unless `deadline` passes or the future is dropped first.
    ///
    /// A point read fails at its deadline even if it has started. Other jobs may take long, and
    /// are awaited once they have started.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        lane: Lane,
        demand: Demand,
        deadline: Mono,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let (sender, mut result) = oneshot::channel();
        let job = move || {
            let in_time = clock::now() < deadline;
            // The caller may have gone.
            let _ = sender.send(in_time.then(job).ok_or(PoolError::Deadline));
        };
        let ticket = self.submit(lane, demand, Box::new(job))?;
        if lane == Lane::Point {
            // Waking a thread costs more than a read from the page cache. The worker first serves
            // the other connections that are ready, so that their misses share one wake-up.
            tokio::task::yield_now().await;
        }
        ticket.add_thread(lane.threads_eager());
        let mut delay = ADD_THREAD_AFTER;
        while lane.adds_threads_late() && clock::until(deadline) > delay {
            if let Ok(result) = tokio::time::timeout(delay, &mut result).await {
                return result.unwrap_or(Err(PoolError::Aborted));
            }
            if !ticket.add_thread(lane.threads_max()) {
                break;
            }
            let mut queue = ticket.queue.lock();
            queue.is_slow = queue.threads > 0;
            delay = ADD_THREAD_AFTER.max(clock::until(queue.cpu_bound_until));
        }
        let result = match tokio::time::timeout(clock::until(deadline), &mut result).await {
            Ok(result) => result,
            Err(_) if lane == Lane::Point || ticket.cancel() => return Err(PoolError::Deadline),
            Err(_) => result.await,
        };
        result.unwrap_or(Err(PoolError::Aborted))
    }

    /// Like [`Self::run`], for a background job that has no client and so no deadline of its own.
    pub(crate) async fn run_background<T: Send + 'static>(
        &self,
        lane: Lane,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let deadline = clock::now().plus(BACKGROUND_TIMEOUT);
        self.run(lane, (Party::NODE, 1), deadline, job).await
    }

    /// Returns true while gets queue up, which reads from the page cache seldom make them do.
    pub(crate) fn is_disk_busy(&self) -> bool {
        self.0[Lane::Point as usize].lock().is_slow
    }

    /// Returns true while `lane` has several jobs for each thread that it may start.
    pub(crate) fn is_backed_up(&self, lane: Lane) -> bool {
        self.0[lane as usize].lock().jobs.len() > 2 * lane.threads_max()
    }

    /// Returns the number of jobs that are queued or running.
    pub(crate) fn pending(&self) -> usize {
        let queues = self.0.iter().map(|queue| queue.lock());
        queues.map(|queue| queue.jobs.len() + queue.threads).sum()
    }

    fn submit(&self, lane: Lane, (party, rows): Demand, job: Job) -> Result<Ticket<'_>, PoolError> {
        let queue_lock = &self.0[lane as usize];
        let mut queue = queue_lock.lock();
        if !queue.queued.admits(party, 1) {
            return Err(PoolError::Full);
        }
        queue.arrivals += 1;
        let number = queue.arrivals;
        queue.jobs.insert(number, job);
        queue.order.push(party, rows, number);
        queue.queued.add(party, 1);
        Ok(Ticket {
            queue: queue_lock,
            lane,
            party,
            number,
        })
    }
}

/// Runs jobs until the queue is empty, or has too many threads.
fn drain(queue_lock: &Mutex<Queue>, lane: Lane) {
    let mut sample = None;
    loop {
        let is_cpu_bound = sample.as_mut().and_then(ThreadSample::is_cpu_bound);
        let mut queue = queue_lock.lock();
        match is_cpu_bound {
            Some(true) => queue.cpu_bound_until = clock::now().plus(CPU_BOUND_FOR),
            // Further threads may only have waited for each other's locks.
            Some(false) if queue.threads <= lane.threads_eager() => {
                queue.cpu_bound_until = Mono::ZERO
            }
            _ => {}
        }
        let is_needed = !queue.is_excessive(lane, queue.threads);
        let Some(job) = is_needed.then(|| queue.next_job()).flatten() else {
            queue.threads -= 1;
            queue.is_slow &= queue.threads > 0;
            return;
        };
        let is_sampled = queue.is_slow && lane != Lane::Point;
        drop(queue);
        if is_sampled {
            sample.get_or_insert_with(ThreadSample::begin);
        }
        // The panic hook has logged a panic, and the caller gets `Aborted`.
        drop(catch_unwind(AssertUnwindSafe(job)));
    }
}

/// Detects whether the CPU or the disk limits a busy thread. More threads help only with the disk.
///
/// The start of a period in which the calling thread has work all the time.
pub(super) struct ThreadSample {
    began: Mono,
    runnable: Option<Duration>,
}

impl ThreadSample {
    pub(super) fn begin() -> Self {
        let cpu_wait = ThreadStats::current().and_then(|stats| stats.cpu_wait());
        let runnable = cpu_wait.map(|wait| wait + thread_cpu_time());
        Self {
            began: clock::now(),
            runnable,
        }
    }

    /// Returns whether the thread has used or awaited a core for most of the period, and begins the
    /// next one. Returns `None` if it is too early, or if the kernel has no statistics.
    pub(super) fn is_cpu_bound(&mut self) -> Option<bool> {
        let length = clock::now().since(self.began);
        if length < LENGTH_MIN {
            return None;
        }
        let before = std::mem::replace(self, Self::begin());
        Some(self.runnable?.saturating_sub(before.runnable?) > length * 3 / 4)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;

    use super::*;

    const CLIENT: Demand = (Party::anonymous(1), 100);

    fn never() -> Mono {
        clock::now().plus(Duration::from_secs(600))
    }

    /// Occupies the eager threads of a lane until the returned senders are dropped.
    fn occupy(pool: &ReadPool, lane: Lane) -> Vec<mpsc::Sender<()>> {
        let hold = |_| {
            let (release, released) = mpsc::channel();
            let (start, started) = mpsc::channel();
            let job = move || {
                start.send(()).expect("the test waits");
                released.recv().expect_err("the sender is only dropped");
            };
            let ticket = pool
                .submit(lane, CLIENT, Box::new(job))
                .expect("there is room");
            ticket.add_thread(lane.threads_eager());
            started.recv().expect("a thread is free");
            release
        };
        (0..lane.threads_eager()).map(hold).collect()
    }

    #[tokio::test]
    async fn a_full_scan_lane_refuses_scans_and_delays_no_other_lane() {
        let pool = ReadPool::default();
        let held = occupy(&pool, Lane::Scan);
        let queue = |_| {
            pool.submit(Lane::Scan, CLIENT, Box::new(|| ()))
                .expect("room")
        };
        let queued: Vec<Ticket<'_>> = (0..QUEUED_JOBS_MAX).map(queue).collect();
        let refused = pool.run(Lane::Scan, CLIENT, never(), || 1).await;
        assert_eq!(refused, Err(PoolError::Full));
        for lane in [Lane::Point, Lane::Expiry, Lane::Repair, Lane::Admin] {
            assert_eq!(pool.run(lane, CLIENT, never(), || 1).await, Ok(1));
        }
        drop((queued, held));
        assert_eq!(pool.run(Lane::Scan, CLIENT, never(), || 1).await, Ok(1));
    }

    #[tokio::test]
    async fn another_client_gets_into_a_full_lane_and_passes_the_flood() {
        let pool = ReadPool::default();
        let queue = |demand| pool.submit(Lane::Scan, demand, Box::new(|| ()));
        let flood: Vec<_> = std::iter::from_fn(|| queue(CLIENT).ok()).collect();
        assert_eq!(flood.len(), QUEUED_JOBS_MAX);
        let light = queue((Party::anonymous(2), 1)).expect("headroom");
        for _ in 0..2 {
            drop(light.queue.lock().next_job());
        }
        assert!(!light.cancel(), "the job has not started");
        drop(flood);
        assert_eq!(light.queue.lock().queued.used(), 0);
    }

    #[tokio::test]
    async fn scans_that_need_only_the_cpu_get_no_further_thread() {
        let (pool, lane) = (ReadPool::default(), Lane::Scan);
        let _held = occupy(&pool, lane);
        let ticket = pool.submit(lane, CLIENT, Box::new(|| ())).expect("room");
        ticket.queue.lock().cpu_bound_until = never();
        ticket.add_thread(lane.threads_max());
        assert_eq!(ticket.queue.lock().threads, lane.threads_eager());
        assert!(ticket.cancel(), "the job has started");
    }

    #[tokio::test]
    async fn a_queued_job_is_dropped_at_its_deadline_or_with_its_caller() {
        let pool = ReadPool::default();
        let _held = occupy(&pool, Lane::Repair);
        let captured = Arc::new(());
        let job = || {
            let captured = Arc::clone(&captured);
            move || drop(captured)
        };
        let soon = clock::now().plus(Duration::from_millis(5));
        let late = pool.run(Lane::Repair, CLIENT, soon, job()).await;
        assert_eq!(late, Err(PoolError::Deadline));
        assert_eq!(
            pool.run(Lane::Repair, CLIENT, never(), job())
                .now_or_never(),
            None
        );
        assert_eq!(Arc::strong_count(&captured), 1);
        assert_eq!(pool.pending(), Lane::Repair.threads_max());
    }

    #[tokio::test]
    async fn a_get_or_scan_behind_a_slow_one_gets_a_thread_of_its_own() {
        let pool = ReadPool::default();
        for lane in [Lane::Point, Lane::Scan] {
            let _held = occupy(&pool, lane);
            let deadline = clock::now().plus(Duration::from_secs(30));
            assert!(lane == Lane::Scan || !pool.is_disk_busy());
            assert_eq!(pool.run(lane, CLIENT, deadline, || 1).await, Ok(1));
            assert!(lane == Lane::Scan || pool.is_disk_busy());
        }
        catena_testkit::wait_until("the disk is idle", || !pool.is_disk_busy());
    }

    #[tokio::test]
    async fn the_gets_of_all_ready_tasks_are_queued_before_a_thread_wakes() {
        let pool = ReadPool::default();
        let mut gets = Vec::new();
        for _ in 0..20 {
            let mut get = Box::pin(pool.run(Lane::Point, CLIENT, never(), || 1));
            assert_eq!(futures::poll!(&mut get), std::task::Poll::Pending);
            gets.push(get);
        }
        assert_eq!(pool.0[Lane::Point as usize].lock().threads, 0);
        assert_eq!(pool.pending(), 20);
        assert_eq!(futures::future::join_all(gets).await, [Ok(1); 20]);
    }

    #[tokio::test]
    async fn a_job_past_its_deadline_does_not_start_on_a_free_thread() {
        let pool = ReadPool::default();
        let late = pool.run(Lane::Scan, CLIENT, clock::now(), || 1).await;
        assert_eq!(late, Err(PoolError::Deadline));
    }

    #[tokio::test]
    async fn a_job_that_panics_costs_no_thread() {
        let pool = ReadPool::default();
        for _ in 0..=Lane::Admin.threads_max() {
            let done = pool
                .run(Lane::Admin, CLIENT, never(), || panic!("a bug"))
                .await;
            assert_eq!(done, Err::<(), _>(PoolError::Aborted));
        }
    }
}
