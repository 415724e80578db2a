//! A TCP relay on loopback that delays its connections, or fails those of some or all dialers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use catena_proto::ids::MasterId;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};

use crate::raft::harness::{CLUSTER, master};

/// The way in which a connection fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// It carries nothing any more, not even its end.
    Silent,
    /// It is closed.
    Reset,
}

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
    /// The masters whose connections fail.
    failed_dialers: Mutex<BTreeMap<MasterId, Failure>>,
}

/// One connection through the relay.
struct Connection {
    faults: Arc<Faults>,
    /// The era in which it was opened; `None` if the relay was blocked.
    era: Option<u64>,
    dialer: OnceLock<MasterId>,
    failure: OnceLock<Failure>,
}

impl Connection {
    /// Returns the failure that keeps `bytes` from passing, if there is one. Failures are final.
    fn failure(&self, bytes: &[u8]) -> Option<Failure> {
        if self.dialer.get().is_none()
            && let Some(sender) = sender(bytes)
        {
            self.dialer.get_or_init(|| sender);
        }
        let failure = match self.dialer.get() {
            _ if self.era != Some(self.faults.era.load(SeqCst)) => Some(Failure::Silent),
            Some(dialer) => self.faults.failed_dialers.lock().get(dialer).copied(),
            None => None,
        };
        if let Some(failure) = failure {
            self.failure.get_or_init(|| failure);
        }
        self.failure.get().copied()
    }
}

/// Returns the sender of the `RaftRequest` in `bytes`: its ID follows the cluster ID.
fn sender(bytes: &[u8]) -> Option<MasterId> {
    const FROM_MASTER_ID_TAG: u8 = 2 << 3;
    let prefix = [&CLUSTER.to_bytes()[..], &[FROM_MASTER_ID_TAG]].concat();
    let mut windows = bytes.windows(prefix.len() + 1);
    let id = windows.find_map(|window| window.strip_prefix(&prefix[..]))?;
    Some(master(id[0].into()))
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
                let connection = Arc::new(Connection {
                    faults: Arc::clone(&shared),
                    era: (!shared.blocked.load(SeqCst)).then(|| shared.era.load(SeqCst)),
                    dialer: OnceLock::new(),
                    failure: OnceLock::new(),
                });
                // A real handshake takes a round trip before the first byte is sent.
                let established = Instant::now() + rtt;
                let (near, far) = (near.into_split(), far.into_split());
                for (from, to) in [(near.0, far.1), (far.0, near.1)] {
                    let connection = Arc::clone(&connection);
                    tokio::spawn(carry(from, to, established, rtt / 2, connection));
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

    /// Fails the connections that `dialer` has opened or opens.
    pub(crate) fn fail(&self, dialer: MasterId, failure: Failure) {
        self.faults.failed_dialers.lock().insert(dialer, failure);
    }

    /// Lets new connections of `dialer` work.
    pub(crate) fn repair(&self, dialer: MasterId) {
        self.faults.failed_dialers.lock().remove(&dialer);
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
    connection: Arc<Connection>,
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
        match connection.failure(&bytes) {
            None if to.write_all(&bytes).await.is_ok() => {}
            None | Some(Failure::Reset) => return,
            Some(Failure::Silent) => {}
        }
    }
    if connection.failure(&[]) == Some(Failure::Silent) {
        std::future::pending::<()>().await;
    }
}
