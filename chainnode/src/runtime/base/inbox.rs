//! A queue from many producers to one thread or task that takes everything at once.

use std::task::Poll;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// A queue whose only consumer swaps the whole of it out.
#[derive(Debug)]
pub(crate) struct Inbox<T> {
    queue: Mutex<Queue<T>>,
    /// For a thread that waits.
    filled: Condvar,
    /// For a task that waits.
    waker: AtomicWaker,
    weight_max: usize,
}

#[derive(Debug)]
struct Queue<T> {
    items: Vec<T>,
    weight: usize,
    closed: bool,
}

/// The queue holds as much as it may; the item is given back.
#[derive(Debug)]
pub(crate) struct Full<T>(pub(crate) T);

impl<T> Inbox<T> {
    /// A queue that refuses new work beyond this weight.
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

    /// Adds work that may be refused.
    pub(crate) fn offer(&self, item: T, weight: usize) -> Result<(), Full<T>> {
        let queue = self.queue.lock();
        if queue.weight.saturating_add(weight) > self.weight_max && !queue.items.is_empty() {
            return Err(Full(item));
        }
        self.add(queue, item, weight);
        Ok(())
    }

    /// Adds work that is bounded elsewhere (completions of what this side asked for).
    pub(crate) fn push(&self, item: T) {
        self.add(self.queue.lock(), item, 0);
    }

    fn add(&self, mut queue: MutexGuard<'_, Queue<T>>, item: T, weight: usize) {
        let was_empty = queue.items.is_empty();
        queue.items.push(item);
        queue.weight += weight;
        // Who is woken may take this very core, and would find the lock held.
        drop(queue);
        if was_empty {
            self.filled.notify_one();
            self.waker.wake();
        }
    }

    /// Takes everything, waiting at most `timeout` for the first item; false once closed and empty.
    pub(crate) fn take(&self, into: &mut Vec<T>, timeout: Option<Duration>) -> bool {
        debug_assert!(into.is_empty(), "what was taken is worked off first");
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

    /// Waits until there is something to take, as a task; one at a time may. Cancel-safe.
    pub(crate) async fn wait_non_empty(&self) {
        std::future::poll_fn(|context| {
            self.waker.register(context.waker());
            let queue = self.queue.lock();
            match queue.items.is_empty() && !queue.closed {
                true => Poll::Pending,
                false => Poll::Ready(()),
            }
        })
        .await;
    }

    /// No more work comes; the consumer ends once it has taken the rest.
    pub(crate) fn close(&self) {
        self.queue.lock().closed = true;
        self.filled.notify_all();
        self.waker.wake();
    }
}
