//! Routing of write replies from the driver to the pipe or unary call that waits for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use futures::task::AtomicWaker;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;

use crate::replica::{Reply, ReplyTo};

/// The connection number of unary calls.
const UNARY: u64 = 0;

/// The replies that wait for one pipe.
#[derive(Debug, Default)]
pub(crate) struct ReplyQueue {
    replies: Mutex<Vec<Reply>>,
    owner: AtomicWaker,
}

impl ReplyQueue {
    /// Moves the queued replies to `into`, which must be empty, and registers `owner` to be woken
    /// by the next one.
    pub(crate) fn take(&self, into: &mut Vec<Reply>, owner: &Waker) {
        self.owner.register(owner);
        std::mem::swap(&mut *self.replies.lock(), into);
    }
}

/// The reply channel of a unary call.
type UnarySender = oneshot::Sender<Reply>;

/// The reply that a unary call waits for. Dropping it unregisters the call.
pub(crate) struct PendingReply<'a> {
    router: &'a ReplyRouter,
    pub(crate) to: ReplyTo,
    pub(crate) reply: oneshot::Receiver<Reply>,
}

impl Drop for PendingReply<'_> {
    fn drop(&mut self) {
        self.router.unary.lock().remove(&self.to.request);
    }
}

/// The open pipes and pending unary writes of a node.
#[derive(Debug, Default)]
pub(crate) struct ReplyRouter {
    connections: RwLock<BTreeMap<u64, Arc<ReplyQueue>>>,
    /// The last connection number issued. Pipes are numbered from 1, after [`UNARY`].
    last_connection: AtomicU64,
    unary: Mutex<BTreeMap<u64, UnarySender>>,
    last_unary: AtomicU64,
}

impl ReplyRouter {
    /// Registers a pipe, and returns its connection number and reply queue.
    pub(crate) fn connect(&self) -> (u64, Arc<ReplyQueue>) {
        let number = self.last_connection.fetch_add(1, Ordering::Relaxed) + 1;
        let queue = Arc::new(ReplyQueue::default());
        self.connections.write().insert(number, Arc::clone(&queue));
        (number, queue)
    }

    pub(crate) fn disconnect(&self, number: u64) {
        self.connections.write().remove(&number);
    }

    pub(crate) fn connection_count(&self) -> usize {
        self.connections.read().len()
    }

    /// Registers a unary call, and returns its reply address and receiver.
    pub(crate) fn register_unary(&self, is_no_wait: bool) -> PendingReply<'_> {
        let request = self.last_unary.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, reply) = oneshot::channel();
        self.unary.lock().insert(request, sender);
        let to = ReplyTo {
            connection: if is_no_wait {
                ReplyTo::NO_WAIT_CONNECTION
            } else {
                UNARY
            },
            request,
        };
        PendingReply {
            router: self,
            to,
            reply,
        }
    }

    /// Delivers replies, with one lock and one wake-up per connection.
    pub(crate) fn deliver(&self, replies: &mut Vec<Reply>) {
        if replies.is_empty() {
            return;
        }
        replies.sort_by_key(|r| r.to.connection);
        let connections = self.connections.read();
        let mut rest = replies.drain(..).peekable();
        while let Some(first) = rest.next() {
            let number = first.to.connection;
            if matches!(number, UNARY | ReplyTo::NO_WAIT_CONNECTION) {
                if let Some(waiting) = self.unary.lock().remove(&first.to.request) {
                    // The caller may have been canceled.
                    let _ = waiting.send(first);
                }
                continue;
            }
            let Some(queue) = connections.get(&number) else {
                continue;
            };
            let mut queued = queue.replies.lock();
            queued.push(first);
            while let Some(next) = rest.next_if(|r| r.to.connection == number) {
                queued.push(next);
            }
            drop(queued);
            queue.owner.wake();
        }
    }

    /// Wakes every pending unary call without a reply.
    pub(super) fn cancel_unary(&self) {
        self.unary.lock().clear();
    }
}
