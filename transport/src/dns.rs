//! Name lookups for outgoing connections.
//!
//! `getaddrinfo` blocks and cannot be cancelled. tokio and hyper run it in the runtime's blocking
//! pool, where retries against a hung resolver would take every thread from reads and Raft. Here a
//! name has at most one lookup in flight, on a thread of its own, and callers share its result.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

/// Maximum name lookups in flight, each on its own thread. Beyond this, a connection attempt fails
/// and is retried.
const LOOKUPS_MAX: usize = 64;

type Outcome = Option<Result<Vec<SocketAddr>, String>>;

static LOOKUPS: Mutex<BTreeMap<String, watch::Receiver<Outcome>>> = Mutex::new(BTreeMap::new());

/// Opens a TCP connection to `addr` (`host:port`), without TLS.
///
/// # Errors
/// The name cannot be resolved, or the connection fails.
pub async fn connect_tcp(addr: &str) -> io::Result<TcpStream> {
    match addr.parse::<SocketAddr>() {
        Ok(literal) => TcpStream::connect(literal).await,
        Err(_) => TcpStream::connect(&*resolve(addr.to_owned(), system_lookup).await?).await,
    }
}

/// Returns a TCP connector with the options of `endpoint`.
pub(crate) fn connector(endpoint: &Endpoint) -> HttpConnector<Resolver> {
    let mut connector = HttpConnector::new_with_resolver(Resolver);
    connector.set_nodelay(endpoint.get_tcp_nodelay());
    connector.set_keepalive(endpoint.get_tcp_keepalive());
    // The connector divides this timeout among the addresses of a name.
    connector.set_connect_timeout(endpoint.get_connect_timeout());
    connector
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Resolver;

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        // The connector sets the port.
        let resolved = resolve(format!("{name}:0"), system_lookup);
        Box::pin(async { resolved.await.map(Vec::into_iter) })
    }
}

fn system_lookup(addr: &str) -> io::Result<Vec<SocketAddr>> {
    addr.to_socket_addrs().map(Iterator::collect)
}

type Lookup = fn(&str) -> io::Result<Vec<SocketAddr>>;

async fn resolve(addr: String, lookup: Lookup) -> io::Result<Vec<SocketAddr>> {
    let mut outcome = join_or_start(addr, lookup)?;
    let outcome = outcome.wait_for(Option::is_some).await;
    let outcome = outcome.map_err(io::Error::other)?.clone();
    outcome.unwrap_or(Ok(Vec::new())).map_err(io::Error::other)
}

fn join_or_start(addr: String, lookup: Lookup) -> io::Result<watch::Receiver<Outcome>> {
    let mut lookups = LOOKUPS.lock();
    if let Some(outcome) = lookups.get(&addr) {
        return Ok(outcome.clone());
    }
    if lookups.len() >= LOOKUPS_MAX {
        let why = format!("{LOOKUPS_MAX} name lookups are in flight: check the resolver");
        return Err(io::Error::other(why));
    }
    let (done, outcome) = watch::channel(None);
    let own = addr.clone();
    let thread = std::thread::Builder::new().name("catena-dns".into());
    thread.spawn(move || {
        let found = lookup(&own).map_err(|why| why.to_string());
        LOOKUPS.lock().remove(&own);
        done.send_replace(Some(found));
    })?;
    lookups.insert(addr, outcome.clone());
    Ok(outcome)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn retries_share_one_lookup_that_hangs() {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        static GATE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let hangs: Lookup = |_| {
            CALLS.fetch_add(1, Ordering::SeqCst);
            drop(GATE.blocking_lock());
            Ok(vec![SocketAddr::from(([127, 0, 0, 1], 1))])
        };
        let closed = GATE.lock().await;
        let retry = || resolve("peer.invalid:1".to_owned(), hangs);
        for _ in 0..1000 {
            assert!(retry().now_or_never().is_none());
        }
        let (found, ()) = futures::join!(retry(), async { drop(closed) });
        assert_eq!(found.expect("resolved").len(), 1);
        assert_eq!(CALLS.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn both_kinds_of_connection_reach_a_name() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let addr = format!("localhost:{port}");
        connect_tcp(&addr).await.expect("connected");
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
        let connected = connector(&endpoint).call(endpoint.uri().clone()).await;
        connected.expect("connected");
    }
}
