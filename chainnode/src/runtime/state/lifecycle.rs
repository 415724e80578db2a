//! Shutdown and failure signals that every long-lived task and thread watches.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use catena_proto::report::{EtcdListener, EtcdState};
use catena_proto::time::Mono;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use super::replies::ReplyRouter;

/// The reason why a node must exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fatal {
    /// The disk failed (status 4).
    Disk,
    /// A thread or task panicked, so an invariant is broken and continuing is unsafe. Also used for
    /// a duplicate process: see [`crate::runtime::RunningNode::duplicate`].
    Bug,
}

/// The listener for etcd clients that runs beside a node.
#[derive(Clone, Debug)]
pub struct EtcdHandle {
    /// The namespace that it serves.
    pub namespace: String,
    /// The largest request that it accepts.
    pub request_bytes_max: u64,
    /// Its state.
    pub state: watch::Receiver<EtcdState>,
}

impl EtcdHandle {
    /// Returns the listener for the node's report, unless it neither serves nor loads.
    pub(crate) fn report(&self) -> Option<EtcdListener> {
        let state = *self.state.borrow();
        (state != EtcdState::Unavailable).then(|| EtcdListener {
            namespace: self.namespace.clone(),
            is_loading: state != EtcdState::Serving,
        })
    }
}

/// The run state of a node.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// The time at which this process locked the data directory.
    pub(crate) started: Mono,
    /// Set during a graceful shutdown. Reports then request this node's removal from its chains.
    pub(crate) leaving: AtomicBool,
    /// Set if the node fails on a corrupt state that the next start rebuilds from its peers.
    pub(crate) restart_rebuilds_state: AtomicBool,
    pub(crate) fatal: watch::Sender<Option<Fatal>>,
    /// True while the node can serve no request, because it reaches no other member.
    pub(crate) is_cut_off: watch::Sender<bool>,
    pub(crate) etcd: Option<EtcdHandle>,
    stopping: AtomicBool,
    /// The same as `stopping`, for tasks that await it.
    closing: watch::Sender<bool>,
    replies: Arc<ReplyRouter>,
    _alive: AliveGuard,
}

/// A token whose receiver resolves once all clones are dropped, so that shutdown can wait for that.
pub(crate) type AliveGuard = mpsc::Sender<!>;

impl Lifecycle {
    pub(crate) fn new(
        started: Mono,
        etcd: Option<EtcdHandle>,
        replies: Arc<ReplyRouter>,
        alive: AliveGuard,
    ) -> Self {
        Self {
            started,
            leaving: AtomicBool::new(false),
            restart_rebuilds_state: AtomicBool::new(false),
            fatal: watch::Sender::new(None),
            is_cut_off: watch::Sender::new(false),
            etcd,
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

    /// Begins the stop: all client and peer streams end, and background loops exit.
    pub(crate) fn close(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        self.closing.send_replace(true);
        // Pending unary calls fail, instead of waiting for their deadlines.
        self.replies.cancel_unary();
    }

    /// Resolves when [`Self::close`] has been called.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut closing = self.closing.subscribe();
        async move {
            // A dropped sender means that the node is gone, which counts as closed.
            let _ = closing.wait_for(|closing| *closing).await;
        }
    }

    /// Sleeps for `span`, or until the node stops.
    pub(crate) async fn sleep(&self, span: Duration) {
        // The caller checks its own condition in either case.
        let _ = tokio::time::timeout(span, self.closed()).await;
    }

    /// Stops the node with a fatal error. The caller has logged the cause.
    pub(crate) fn fail(&self, why: Fatal) {
        self.close();
        self.fatal.send_replace(Some(why));
    }
}

/// Like [`Lifecycle::closed`], for a task that is polled for every request. A poll takes no lock.
pub(crate) struct Closed {
    lifecycle: Arc<Lifecycle>,
    closed: BoxFuture<'static, ()>,
    /// The waker that `closed` has.
    registered: Option<Waker>,
}

impl Closed {
    pub(crate) fn new(lifecycle: &Arc<Lifecycle>) -> Self {
        Self {
            lifecycle: Arc::clone(lifecycle),
            // Without a budget, the one poll that must register the waker would not.
            closed: tokio::task::unconstrained(lifecycle.closed()).boxed(),
            registered: None,
        }
    }
}

impl Future for Closed {
    type Output = ();

    /// May be called again after it is ready.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.lifecycle.is_stopping() {
            return Poll::Ready(());
        } else if self
            .registered
            .as_ref()
            .is_some_and(|waker| waker.will_wake(context.waker()))
        {
            return Poll::Pending;
        }
        self.registered = Some(context.waker().clone());
        self.closed.poll_unpin(context)
    }
}
