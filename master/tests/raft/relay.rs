//! A TCP relay on loopback that delays its connections, or lets them go silent.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};

/// A relay to one address. It runs until the test's runtime ends.
pub(crate) struct Relay {
    pub(crate) addr: SocketAddr,
    faults: Arc<Faults>,
}

#[derive(Default)]
struct Faults {
    /// Connections that were opened in an earlier era are silent.
    era: AtomicU64,
    /// New connections are silent too.
    blocked: AtomicBool,
}

impl Relay {
    pub(crate) async fn start(target: SocketAddr, rtt: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addr = listener.local_addr().expect("an address");
        let faults = Arc::<Faults>::default();
        let shared = Arc::clone(&faults);
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let Ok(far) = TcpStream::connect(target).await else {
                    continue;
                };
                let era = (!shared.blocked.load(SeqCst)).then(|| shared.era.load(SeqCst));
                // A real handshake takes a round trip before the first byte is sent.
                let established = Instant::now() + rtt;
                let (near, far) = (near.into_split(), far.into_split());
                for (from, to) in [(near.0, far.1), (far.0, near.1)] {
                    let shared = Arc::clone(&shared);
                    let is_live = move || era == Some(shared.era.load(SeqCst));
                    tokio::spawn(carry(from, to, established, rtt / 2, is_live));
                }
            }
        });
        Self { addr, faults }
    }

    /// Makes all connections, also new ones, carry nothing: not even their end.
    pub(crate) fn block(&self) {
        self.faults.blocked.store(true, SeqCst);
        self.faults.era.fetch_add(1, SeqCst);
    }

    /// Lets new connections work. The silent ones stay silent.
    pub(crate) fn unblock(&self) {
        self.faults.blocked.store(false, SeqCst);
    }
}

async fn carry(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    established: Instant,
    delay: Duration,
    is_live: impl Fn() -> bool,
) {
    to.as_ref().set_nodelay(true).expect("a socket");
    let (queue, mut in_flight) = tokio::sync::mpsc::channel(1024);
    tokio::spawn(async move {
        loop {
            let mut bytes = Vec::with_capacity(16 << 10);
            let count = from.read_buf(&mut bytes).await.unwrap_or(0);
            let due = Instant::now().max(established) + delay;
            if queue.send((due, bytes)).await.is_err() || count == 0 {
                return;
            }
        }
    });
    while let Some((due, bytes)) = in_flight.recv().await {
        sleep_until(due).await;
        if is_live() && to.write_all(&bytes).await.is_err() {
            return;
        }
    }
    if !is_live() {
        std::future::pending::<()>().await;
    }
}
