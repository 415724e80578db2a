//! The HTTP/2 server. A connection and all of its calls share one task.
//!
//! With a task per call, each response wakes the connection and costs a system call. Here the calls
//! that are ready run first, and their responses leave in one write.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt, StreamExt};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::body::Body;
use tonic::codegen::http;

/// Silence after which a server pings a client, and the time that the client has to respond. Nodes
/// report every second, so a master pings no node that is alive.
pub(crate) const SERVER_PING: Duration = Duration::from_secs(10);
/// Calls that a client may cancel before the server has started them; one more closes its
/// connection. A stall of the server lets a client's deadlines pass several times over.
const CANCELLED_UNREAD_MAX: usize = 4 * catena_proto::limits::CALLS_PER_CONNECTION_MAX;
/// Times that a task polls its connection and calls before it lets other tasks run.
const ROUNDS_MAX: usize = 3;

/// The future of a call's response.
pub(crate) type Responding = BoxFuture<'static, Result<http::Response<Body>, !>>;

/// The HTTP/2 settings of a server.
#[derive(Clone, Copy, Debug, Default)]
pub struct Http2Settings {
    /// The flow control window of a call and of a connection; `None` for 1 MiB.
    pub window_bytes: Option<u32>,
    /// The largest frame that a client may send; `None` for 16 KiB.
    pub frame_bytes: Option<u32>,
    /// The most open streams of a connection; `None` leaves that to admission control.
    pub streams_max: Option<u32>,
}

/// Serves a connection until it closes. After `stop`, it accepts no further call.
pub(crate) fn serve_connection(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    settings: Http2Settings,
    call: impl Fn(http::Request<Body>) -> Responding,
    stop: impl Future<Output = ()>,
) -> impl Future<Output = ()> {
    serve_with_window(connection, settings, settings.window_bytes, call, stop)
}

/// Like [`serve_connection`], with another flow control window for the connection than for a call.
pub(crate) async fn serve_with_window(
    connection: impl AsyncRead + AsyncWrite + Unpin,
    settings: Http2Settings,
    connection_window_bytes: Option<u32>,
    call: impl Fn(http::Request<Body>) -> Responding,
    stop: impl Future<Output = ()>,
) {
    let started = Arc::new(StartedCalls::default());
    let service = move |request: http::Request<Incoming>| call(request.map(Body::new));
    let mut connection = pin!(
        Builder::new(Executor(Arc::downgrade(&started)))
            .timer(TokioTimer::new())
            .auto_date_header(false)
            .initial_stream_window_size(settings.window_bytes)
            .initial_connection_window_size(connection_window_bytes)
            .max_frame_size(settings.frame_bytes)
            .max_concurrent_streams(settings.streams_max)
            .max_local_error_reset_streams(None)
            .max_pending_accept_reset_streams(CANCELLED_UNREAD_MAX)
            .keep_alive_interval(SERVER_PING)
            .keep_alive_timeout(SERVER_PING)
            .serve_connection(
                TokioIo::new(connection),
                hyper::service::service_fn(service)
            )
    );
    let (mut stop, mut calls) = (pin!(stop.fuse()), FuturesUnordered::new());
    let wakeups = Arc::new(Wakeups::default());
    let waker = Waker::from(Arc::clone(&wakeups));
    poll_fn(|task| {
        if stop.poll_unpin(task).is_ready() {
            connection.as_mut().graceful_shutdown();
        }
        wakeups.poll(task, || {
            let context = &mut Context::from_waker(&waker);
            if let Poll::Ready(ended) = connection.as_mut().poll(context) {
                if let Err(why) = ended {
                    tracing::debug!(%why, "a connection failed");
                }
                return Poll::Ready(());
            }
            calls.extend(started.lock().drain(..));
            while calls.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            Poll::Pending
        })
    })
    .await;
}

/// The calls that a connection has started, and that its task has not polled yet.
type StartedCalls = Mutex<Vec<BoxFuture<'static, ()>>>;

/// Hands calls to the connection's task. Each call owns a clone, so with a strong reference, a call
/// that is never polled would keep itself alive.
#[derive(Clone)]
struct Executor(Weak<StartedCalls>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, call: F) {
        if let Some(started) = self.0.upgrade() {
            // The panic hook has logged a panic, which resets only that call.
            let call = AssertUnwindSafe(call).catch_unwind().map(drop);
            started.lock().push(call.boxed());
        }
    }
}

/// A waker that absorbs wakeups while its task is running. Tokio would queue a task that wakes
/// itself behind all others, and wake another worker for it.
#[derive(Default)]
struct Wakeups {
    task: AtomicWaker,
    is_running: AtomicBool,
    is_woken: AtomicBool,
}

impl Wakeups {
    /// Repeats `round` while it is woken meanwhile.
    fn poll(&self, task: &Context<'_>, mut round: impl FnMut() -> Poll<()>) -> Poll<()> {
        self.task.register(task.waker());
        self.is_running.store(true, Ordering::SeqCst);
        for _ in 0..ROUNDS_MAX {
            self.is_woken.swap(false, Ordering::SeqCst);
            if round().is_ready() {
                return Poll::Ready(());
            } else if !self.is_woken.load(Ordering::SeqCst) {
                break;
            }
        }
        self.is_running.store(false, Ordering::SeqCst);
        if self.is_woken.load(Ordering::SeqCst) {
            task.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        if !self.is_running.load(Ordering::SeqCst) {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::pin::Pin;

    use tokio::io::AsyncWriteExt;
    use tokio::sync::mpsc;

    use super::*;

    /// Passes on each write as one message.
    struct Writes(mpsc::UnboundedSender<Vec<u8>>);

    impl AsyncWrite for Writes {
        fn poll_write(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.send(bytes.to_vec()).expect("the test reads");
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    const HEADERS: u8 = 1;
    const RESET: u8 = 3;

    /// Returns the types of the HTTP/2 frames that belong to a call.
    fn frame_types(mut bytes: &[u8]) -> Vec<u8> {
        let mut types = Vec::new();
        while let [_, high, low, kind, _, _, _, _, stream, rest @ ..] = bytes {
            types.extend((*stream != 0).then_some(*kind));
            bytes = &rest[usize::from(u16::from_be_bytes([*high, *low]))..];
        }
        types
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn calls_that_arrive_together_share_one_write_and_a_panic_ends_only_its_call() {
        let (mut client, requests) = tokio::io::duplex(1 << 16);
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for call in 0..32 {
            // From HPACK's static table: `POST`, `http`, and `/index.html` or `/`.
            let path = if call == 7 { 0x85 } else { 0x84 };
            bytes.extend([0, 0, 3, HEADERS, 5, 0, 0, 0, 2 * call + 1, 0x83, 0x86, path]);
        }
        client.write_all(&bytes).await.expect("written");
        let call = |request: http::Request<Body>| {
            Box::pin(async move {
                assert_eq!(request.uri().path(), "/");
                Ok(http::Response::new(Body::empty()))
            }) as Responding
        };
        let (writes, mut written) = mpsc::unbounded_channel();
        let connection = tokio::io::join(requests, Writes(writes));
        let (settings, stop) = (Http2Settings::default(), std::future::pending());
        tokio::spawn(serve_connection(connection, settings, call, stop));
        let mut types = Vec::new();
        while types.is_empty() {
            types = frame_types(&written.recv().await.expect("the connection is open"));
        }
        types.sort_unstable();
        assert_eq!(types, [&[HEADERS; 31][..], &[RESET]].concat());
    }

    #[tokio::test]
    async fn a_call_that_arrives_with_the_end_of_its_connection_is_dropped() {
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        bytes.extend([0, 0, 3, HEADERS, 5, 0, 0, 0, 1, 0x83, 0x86, 0x84]);
        let (mut client, requests) = tokio::io::duplex(1 << 16);
        client.write_all(&bytes).await.expect("written");
        let (client, (started, mut calls)) = (Mutex::new(Some(client)), mpsc::unbounded_channel());
        let call = |_| {
            drop(client.lock().take());
            let (held, released) = tokio::sync::oneshot::channel::<()>();
            started.send(released).expect("the test reads");
            Box::pin(async move {
                let _held = held;
                std::future::pending().await
            }) as Responding
        };
        let connection = tokio::io::join(requests, tokio::io::sink());
        let (settings, stop) = (Http2Settings::default(), std::future::pending());
        serve_connection(connection, settings, call, stop).await;
        let mut released = calls.try_recv().expect("the call has started");
        let dropped = tokio::sync::oneshot::error::TryRecvError::Closed;
        assert_eq!(released.try_recv(), Err(dropped));
    }

    #[tokio::test]
    async fn calls_that_were_cancelled_during_a_stall_leave_the_connection_open() {
        let (mut client, requests) = tokio::io::duplex(1 << 16);
        let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
        for stream in (1..=201).step_by(2) {
            bytes.extend([0, 0, 3, HEADERS, 5, 0, 0, 0, stream, 0x83, 0x86, 0x84]);
            if stream < 201 {
                bytes.extend([0, 0, 4, RESET, 0, 0, 0, 0, stream, 0, 0, 0, 8]);
            }
        }
        client.write_all(&bytes).await.expect("written");
        let call = |_| std::future::ready(Ok(http::Response::new(Body::empty()))).boxed();
        let (writes, mut written) = mpsc::unbounded_channel();
        let connection = tokio::io::join(requests, Writes(writes));
        let (settings, stop) = (Http2Settings::default(), std::future::pending());
        tokio::spawn(serve_connection(connection, settings, call, stop));
        while frame_types(&written.recv().await.expect("the connection is open")) != [HEADERS] {}
    }
}
