//! Who comes in, and how many: connections, each with a place of its own.
//!
//! Clients have so many places and no more. A connection beyond them is let into
//! the porch: there a fellow or an operator is served as ever, and a client is told
//! when to come again (`calls`). So clients that take every place keep nobody out
//! whom the chain needs (FAULTS 18). A process that has no file left for another
//! connection waits for one, and does not spin.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use catena_proto::limits;
use futures::{Stream, StreamExt};
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Sleep;
use tonic::transport::server::Connected;

use super::limits::{HTTP_CONNECTIONS_MAX, PORCH_MAX};
use super::link_tcp::GREETING;
use super::shared::Shared;

/// Clients get this part of the files that the process may open; log, engine and links to fellows live on the rest.
const CLIENTS_PART: usize = 2;
/// The porch gets this part, and never more than [`PORCH_MAX`].
const PORCH_PART: usize = 8;
/// Connections to the HTTP pages get this part, and never more than [`HTTP_CONNECTIONS_MAX`].
const PAGES_PART: usize = 16;
/// Files, where the system does not tell how many there may be: its usual number.
const FILES_USUAL: usize = 1024;
/// A connection says what it is within this time. A client's first bytes come with its connection.
const SPEAKS_WITHIN: Duration = Duration::from_secs(10);
/// HTTP/2's opening words and the first header behind them: who has said so much is no port scan.
const OPENING_BYTES: usize = 24 + 9;
/// Who is in the porch and no fellow leaves after this long. The refusal tells a client to come again no sooner.
pub(crate) const PORCH_WITHIN: Duration = Duration::from_secs(1);
/// A visit to the pages ends after this long; a scraper gives up sooner.
const PAGE_VISIT_MAX: Duration = Duration::from_secs(15);
/// Pause after a connection that could not be accepted: for want of files, as a rule, and those take a moment to come back.
const ACCEPT_AGAIN: Duration = Duration::from_millis(50);

const _: () = assert!(1 < CLIENTS_PART && CLIENTS_PART < PORCH_PART && PORCH_PART < PAGES_PART);

/// The node's places for connections, and what its callers may hold together.
pub(crate) struct Door {
    pub(crate) shared: Arc<Shared>,
    clients: Arc<Semaphore>,
    porch: Arc<Semaphore>,
    /// Bytes of unary requests that are read or decided at present.
    pub(super) waiting_bytes: AtomicUsize,
}

/// How many files this process may have open.
fn files_max() -> usize {
    let soft = getrlimit(Resource::Nofile).current;
    soft.map_or(FILES_USUAL, |soft| {
        usize::try_from(soft).unwrap_or(usize::MAX)
    })
}

impl Door {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let files = files_max();
        let clients = (files / CLIENTS_PART).min(limits::CONNECTIONS_PER_NODE_MAX);
        tracing::info!(files, clients, "places for connections");
        Self {
            shared,
            clients: Arc::new(Semaphore::new(clients)),
            porch: Arc::new(Semaphore::new((files / PORCH_PART).min(PORCH_MAX))),
            waiting_bytes: AtomicUsize::new(0),
        }
    }

    /// Every connection to the gRPC port, as there is room, once it has said something. Fellows' streams on plain TCP go
    /// to `links`.
    pub(crate) fn incoming(
        self: Arc<Self>,
        listener: TcpListener,
        links: impl Fn(Visitor),
    ) -> impl Stream<Item = io::Result<Visitor>> {
        let visitors = futures::stream::unfold((self, listener), |(door, listener)| async move {
            let stream = accept(&listener).await;
            let visitor = door.let_in(stream).await;
            Some((visitor, (door, listener)))
        });
        // Each of them holds a place, so that they are bounded.
        let speaking = visitors
            .map(Visitor::first_byte)
            .buffer_unordered(usize::MAX);
        speaking.filter_map(move |spoken| {
            std::future::ready(match spoken {
                Some((byte, visitor)) if byte == GREETING[0] => {
                    links(visitor);
                    None
                }
                spoken => spoken.map(|(_, visitor)| Ok(visitor)),
            })
        })
    }

    async fn let_in(&self, stream: TcpStream) -> Visitor {
        let place = Arc::clone(&self.clients).try_acquire_owned().ok();
        let is_client = place.is_some();
        let place = match place {
            Some(place) => Some(place),
            // It is never closed. Who waits here waits for somebody to leave the porch, a second at most.
            None => Arc::clone(&self.porch).acquire_owned().await.ok(),
        };
        let guest = Arc::new(Guest {
            is_client,
            calls: AtomicUsize::new(0),
            links: AtomicUsize::new(0),
            _place: place,
        });
        let stays = if is_client {
            Stays::IfItSpeaks { said: 0 }
        } else {
            Stays::IfItIsAFellow
        };
        let patience = if is_client {
            SPEAKS_WITHIN
        } else {
            PORCH_WITHIN
        };
        Visitor::new(stream, guest, stays, patience)
    }
}

/// The next connection. One that cannot be accepted is no reason to stop accepting, nor to try at once again.
async fn accept(listener: &TcpListener) -> TcpStream {
    let mut said = None;
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                // Nagle and delayed acknowledgements together cost 40 ms a frame. Without it, it is only slower.
                let _ = stream.set_nodelay(true);
                return stream;
            }
            Err(why) => {
                if said != Some(why.kind()) {
                    tracing::warn!(%why, "a connection could not be accepted; trying again");
                    said = Some(why.kind());
                }
                tokio::time::sleep(ACCEPT_AGAIN).await;
            }
        }
    }
}

/// What all calls on one connection share.
#[derive(Debug)]
pub(crate) struct Guest {
    /// It has a client's place.
    pub(super) is_client: bool,
    /// Calls under way.
    pub(super) calls: AtomicUsize,
    /// Streams of a fellow among them.
    pub(super) links: AtomicUsize,
    /// `None` once the node is gone.
    _place: Option<OwnedSemaphorePermit>,
}

/// What a connection has to do so that it may stay when its time is over.
#[derive(Debug)]
enum Stays {
    IfItSpeaks { said: usize },
    IfItIsAFellow,
    Never,
}

/// A connection that was let in.
#[derive(Debug)]
pub(crate) struct Visitor {
    stream: TcpStream,
    guest: Arc<Guest>,
    stays: Stays,
    /// `None` once it may stay for good.
    patience: Option<Pin<Box<Sleep>>>,
}

impl Visitor {
    fn new(stream: TcpStream, guest: Arc<Guest>, stays: Stays, patience: Duration) -> Self {
        Self {
            stream,
            guest,
            stays,
            patience: Some(Box::pin(tokio::time::sleep(patience))),
        }
    }

    /// Waits for it, and leaves it unread; `None` if none comes in time.
    async fn first_byte(mut self) -> Option<(u8, Self)> {
        let mut first = [0];
        let bytes = tokio::select! {
            biased;
            peeked = self.stream.peek(&mut first) => peeked.ok()?,
            () = self.patience.as_mut()? => 0,
        };
        (bytes > 0).then_some((first[0], self))
    }

    /// It is a fellow's stream, which has times of its own.
    pub(super) fn let_stay(&mut self) {
        self.patience = None;
    }

    /// Whether its time is over.
    fn has_to_leave(&mut self, context: &mut Context<'_>) -> bool {
        let Some(patience) = &mut self.patience else {
            return false;
        };
        match self.stays {
            Stays::IfItSpeaks { said } if said >= OPENING_BYTES => {
                self.patience = None;
                return false;
            }
            Stays::IfItIsAFellow if self.guest.links.load(Ordering::Relaxed) > 0 => return false,
            _ => {}
        }
        patience.is_elapsed() || patience.as_mut().poll(context).is_ready()
    }
}

impl Connected for Visitor {
    type ConnectInfo = Arc<Guest>;

    fn connect_info(&self) -> Arc<Guest> {
        Arc::clone(&self.guest)
    }
}

impl AsyncRead for Visitor {
    /// Who has to leave is as good as gone: its connection ends as if it had closed it.
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.has_to_leave(context) {
            return Poll::Ready(Ok(()));
        }
        let before = into.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(context, into))?;
        if let Stays::IfItSpeaks { said } = &mut this.stays {
            *said = said.saturating_add(into.filled().len() - before);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Visitor {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }
}

/// The HTTP pages' connections: few, and short.
pub(crate) struct PagesDoor {
    listener: TcpListener,
    places: Arc<Semaphore>,
}

impl PagesDoor {
    pub(crate) fn new(listener: TcpListener) -> Self {
        let places = (files_max() / PAGES_PART).clamp(1, HTTP_CONNECTIONS_MAX);
        Self {
            listener,
            places: Arc::new(Semaphore::new(places)),
        }
    }
}

impl axum::serve::Listener for PagesDoor {
    type Io = Visitor;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Visitor, SocketAddr) {
        let place = Arc::clone(&self.places).acquire_owned().await.ok();
        let stream = accept(&self.listener).await;
        let from = stream
            .peer_addr()
            .unwrap_or_else(|_| SocketAddr::from(([0, 0, 0, 0], 0)));
        let guest = Arc::new(Guest {
            is_client: true,
            calls: AtomicUsize::new(0),
            links: AtomicUsize::new(0),
            _place: place,
        });
        let visitor = Visitor::new(stream, guest, Stays::Never, PAGE_VISIT_MAX);
        (visitor, from)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}
