//! TCP connections to a name, which may have several addresses, or a slow name server.

use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use catena_input::lookup::resolve;
use futures::future::{BoxFuture, select_ok};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::net::TcpStream;
use tonic::codegen::Service;
use tonic::transport::Endpoint;

/// The head start of each address of a name over the next one, as in RFC 8305.
const ADDRESS_DELAY: Duration = Duration::from_millis(100);
/// The addresses of a name that are tried.
const ADDRESSES_MAX: usize = 8;

/// Opens a TCP connection to `addr` (`host:port`), without TLS.
///
/// # Errors
/// The name cannot be resolved, or the connection fails.
pub async fn connect_tcp(addr: &str) -> io::Result<TcpStream> {
    connect_within(addr, Duration::MAX).await
}

/// Like [`connect_tcp`], for a caller that gives up after `timeout`.
///
/// # Errors
/// As for [`connect_tcp`]. A lookup that hangs fails before the caller gives up.
pub async fn connect_within(addr: &str, timeout: Duration) -> io::Result<TcpStream> {
    let parts = addr.rsplit_once(':');
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) =
        parts.ok_or_else(|| io::Error::other(format!("`{addr}` is not host:port")))?;
    let mut addresses = resolve(host, lookup_wait(timeout)).await?;
    addresses
        .iter_mut()
        .for_each(|address| address.set_port(port));
    first_to_connect(addresses, TcpStream::connect).await
}

/// Returns the part of a connect timeout that a lookup gets, so that the error can name the lookup.
fn lookup_wait(timeout: Duration) -> Duration {
    timeout / 4 * 3
}

/// Tries the addresses in order, without waiting for a silent one to fail.
async fn first_to_connect<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    if addresses.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    let mut attempts = Vec::new();
    for (address, rank) in addresses.into_iter().take(ADDRESSES_MAX).zip(0..) {
        let connecting = connect(address);
        attempts.push(Box::pin(async move {
            if rank > 0 {
                tokio::time::sleep(ADDRESS_DELAY * rank).await;
            }
            connecting.await
        }));
    }
    Ok(select_ok(attempts).await?.0)
}

/// Returns a TCP connector with the options of `endpoint`.
pub(crate) fn connector(endpoint: &Endpoint) -> HttpConnector<Resolver> {
    let timeout = endpoint.get_connect_timeout();
    let wait = lookup_wait(timeout.unwrap_or(Duration::MAX));
    let mut connector = HttpConnector::new_with_resolver(Resolver { wait });
    connector.set_nodelay(endpoint.get_tcp_nodelay());
    connector.set_keepalive(endpoint.get_tcp_keepalive());
    // The connector divides this timeout among the addresses of a name.
    connector.set_connect_timeout(timeout);
    connector
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Resolver {
    wait: Duration,
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let wait = self.wait;
        Box::pin(async move { resolve(name.as_str(), wait).await.map(Vec::into_iter) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_or_refusing_address_does_not_hide_the_next() {
        let addresses = [1, 2, 3, 4].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let connect = async |address: SocketAddr| match address.port() {
            1 => std::future::pending().await,
            2 => Err(io::ErrorKind::ConnectionRefused.into()),
            port => Ok(port),
        };
        let first = first_to_connect(addresses.into(), connect);
        let first = tokio::time::timeout(Duration::from_secs(1), first).await;
        assert_eq!(first.expect("in time").expect("connected"), 3);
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
