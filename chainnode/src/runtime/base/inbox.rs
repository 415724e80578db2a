//! A multi-producer queue whose single consumer, a thread or a task, takes all items at once.

use std::task::Poll;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// A batch queue, bounded by the total weight of its items.
#[derive(Debug)]
pub(crate) struct Inbox<T> {
    queue: Mutex<Queue<T>>,
    /// Wakes a consumer that is a thread.
    filled: Condvar,
    /// Wakes a consumer that is a task.
    waker: AtomicWaker,
    weight_max: usize,
}

#[derive(Debug)]
struct Queue<T> {
    items: Vec<T>,
    weight: usize,
    closed: bool,
}

/// The error of a full queue; it returns the item.
#[derive(Debug)]
pub(crate) struct Full<T>(pub(crate) T);

impl<T> Inbox<T> {
    /// Creates a queue in which [`Self::offer`] refuses items once their total weight would exceed
    /// `weight_max`.
    pub(crate) const fn new(weight_max: usize) -> Self {
        Self {
            queue: Mutex::new(Queue {
                items: Vec::new(),
                weight: 0,
                closed: false,
            }),
            filled: Condvar::new(),
            waker: AtomicWaker::new(),
            weight_max,
        }
    }

    /// Adds an item unless the queue is full. An empty queue accepts any item.
    pub(crate) fn offer(&self, item: T, weight: usize) -> Result<(), Full<T>> {
        let queue = self.queue.lock();
        if queue.weight.saturating_add(weight) > self.weight_max && !queue.items.is_empty() {
            return Err(Full(item));
        }
        self.add(queue, item, weight);
        Ok(())
    }

    /// Adds an item unconditionally. For work that is bounded elsewhere, such as completions.
    pub(crate) fn push(&self, item: T) {
        self.add(self.queue.lock(), item, 0);
    }

    fn add(&self, mut queue: MutexGuard<'_, Queue<T>>, item: T, weight: usize) {
        let was_empty = queue.items.is_empty();
        queue.items.push(item);
        queue.weight += weight;
        // Unlock before waking: the consumer may preempt this thread and would find the lock held.
        drop(queue);
        if was_empty {
            self.filled.notify_one();
            self.waker.wake();
        }
    }

    /// Takes all items, waiting at most `timeout` for the first. Returns false once the queue is
    /// closed and empty.
    pub(crate) fn take(&self, into: &mut Vec<T>, timeout: Option<Duration>) -> bool {
        debug_assert!(into.is_empty(), "the previous items have been processed");
        let mut queue = self.queue.lock();
        if queue.items.is_empty() && !queue.closed {
            match timeout {
                Some(Duration::ZERO) => {}
                Some(timeout) => {
                    let _ = self.filled.wait_for(&mut queue, timeout);
                }
                None => self.filled.wait(&mut queue),
            }
        }
        std::mem::swap(&mut queue.items, into);
        queue.weight = 0;
        !(queue.closed && into.is_empty())
    }

    /// Waits until the queue is non-empty or closed. Only one task may wait at a time. Cancel-safe.
    pub(crate) async fn wait_non_empty(&self) {
        std::future::poll_fn(|context| {
            self.waker.register(context.waker());
            let queue = self.queue.lock();
            if queue.items.is_empty() && !queue.closed {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    /// Closes the queue. The consumer ends after taking the remaining items.
    pub(crate) fn close(&self) {
        self.queue.lock().closed = true;
        self.filled.notify_all();
        self.waker.wake();
    }
}
