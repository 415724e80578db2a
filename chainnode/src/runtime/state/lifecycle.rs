//! Shutdown and failure signals that every long-lived task and thread watches.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use catena_proto::time::Mono;
use tokio::sync::{mpsc, watch};

use super::replies::ReplyRouter;

/// Why the process has to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fatal {
    /// The disk failed (status 4).
    Disk,
    /// A thread of the node panicked: an invariant does not hold, and going on could do harm.
    /// Also the end of a duplicate: see [`crate::runtime::RunningNode::duplicate`].
    Bug,
}

/// The run state of a node.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// The time at which this process locked the data directory.
    pub(crate) started: Mono,
    /// Set once a graceful shutdown has asked the masters to remove this node from its chains.
    pub(crate) leaving: AtomicBool,
    /// Set if the node fails on a corrupt state that the next start rebuilds from its peers.
    pub(crate) restart_rebuilds_state: AtomicBool,
    pub(crate) fatal: watch::Sender<Option<Fatal>>,
    stopping: AtomicBool,
    /// The same as `stopping`, for tasks that await it.
    closing: watch::Sender<bool>,
    replies: Arc<ReplyRouter>,
    _alive: AliveGuard,
}

/// A token whose receiver resolves once all clones are dropped, so that shutdown can wait for that.
pub(crate) type AliveGuard = mpsc::Sender<Infallible>;

impl Lifecycle {
    pub(crate) fn new(started: Mono, replies: Arc<ReplyRouter>, alive: AliveGuard) -> Self {
        Self {
            started,
            leaving: AtomicBool::new(false),
            restart_rebuilds_state: AtomicBool::new(false),
            fatal: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            closing: watch::Sender::new(false),
            replies,
            _alive: alive,
        }
    }

    /// Returns true once [`Self::close`] has been called.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Streams of clients and fellows end now.
    pub(crate) fn close(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.closing.send_replace(true);
        // Whoever still waits learns that the node stops.
        self.replies.cancel_unary();
    }

    /// Resolves when streams have to end.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut closing = self.closing.subscribe();
        async move {
            // The sender is in `self`: if it is gone, so is the node.
            let _ = closing.wait_for(|closing| *closing).await;
        }
    }

    /// Waits a while, or until streams have to end.
    pub(crate) async fn sleep(&self, span: Duration) {
        // Either way the caller looks at what it waits for.
        let _ = tokio::time::timeout(span, self.closed()).await;
    }

    /// The process must end; the reason was logged.
    pub(crate) fn fail(&self, why: Fatal) {
        self.close();
        self.fatal.send_replace(Some(why));
    }
}
