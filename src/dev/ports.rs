//! Port allocation for a local cluster. Ports are chosen once and kept across restarts.
//!
//! They are below the kernel's ephemeral range. Otherwise an outgoing connection could take the
//! port of a stopped node and prevent its restart, or a client dialing that port could be assigned
//! it as its source port and connect to itself.
//!
//! A chosen port is unbound until its process starts, and again while that process is stopped. So
//! that another `catena dev` does not choose it meanwhile, `dev` claims each port for as long as it
//! runs, by binding the UDP port of the same number.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

use super::randomness;
use crate::cli::exit::Failure;

/// The lowest port to choose, above those of well-known services.
const PORT_MIN: u16 = 10_000;
/// The default start of Linux's ephemeral range, used if the actual one is unknown.
const EPHEMERAL_MIN: u16 = 32_768;
/// Attempts to bind each port before giving up.
const TRIES_MAX: u32 = 1_000;

/// Returns true if nothing listens on `addr`.
pub(super) fn is_free(addr: SocketAddr) -> bool {
    TcpListener::bind(addr).is_ok()
}

/// The ports that this process has claimed. Dropping it releases them.
#[derive(Debug, Default)]
pub(super) struct Claims(Vec<UdpSocket>);

impl Claims {
    /// Claims a port that was chosen earlier. If another process has claimed it, the port is
    /// protected just as well.
    pub(super) fn renew(&mut self, addr: SocketAddr) {
        self.0.extend(UdpSocket::bind(addr));
    }

    /// Claims and returns a loopback address that is neither claimed nor in use.
    pub(super) fn choose(&mut self) -> Result<SocketAddr, Failure> {
        let end = range_end(catena_platform::machine::first_ephemeral_port());
        let mut last = std::io::ErrorKind::AddrInUse.into();
        for _ in 0..TRIES_MAX {
            let draw = randomness::number()? % u64::from(end - PORT_MIN);
            let port = PORT_MIN + u16::try_from(draw).unwrap_or(0);
            let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            match self.take(addr) {
                Ok(()) => return Ok(addr),
                Err(error) => last = error,
            }
        }
        Err(no_free_port(&last))
    }

    fn take(&mut self, addr: SocketAddr) -> std::io::Result<()> {
        // The claim comes first: even a short test of the port could make its owner's start fail.
        let claim = UdpSocket::bind(addr)?;
        TcpListener::bind(addr)?;
        self.0.push(claim);
        Ok(())
    }
}

/// Returns the end of the ports to choose from, given the first ephemeral port.
fn range_end(first: Option<u16>) -> u16 {
    // If there is no room below the ephemeral range, no port is safe; use the default range.
    first
        .filter(|first| *first > PORT_MIN + 1_000)
        .unwrap_or(EPHEMERAL_MIN)
}

fn no_free_port(why: &std::io::Error) -> Failure {
    Failure::local(
        "choosing ports on 127.0.0.1",
        why,
        "stop processes that hold many ports, and try again",
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_different_and_below_the_ephemeral_range() {
        let mut claims = Claims::default();
        let ports: BTreeSet<u16> = (0..20)
            .map(|_| claims.choose().expect("a free port").port())
            .collect();
        assert_eq!(ports.len(), 20);
        assert!(ports.iter().all(|port| *port >= PORT_MIN));
    }

    #[test]
    fn a_port_that_is_claimed_or_in_use_is_not_taken() {
        let (mut first, mut second) = (Claims::default(), Claims::default());
        let chosen = first.choose().expect("a free port");
        assert!(second.take(chosen).is_err());
        let server = TcpListener::bind(chosen).expect("a claim leaves the TCP port to its server");
        drop(first);
        assert!(second.take(chosen).is_err());
        drop(server);
    }

    #[test]
    fn range_ends_where_the_ephemeral_ports_start() {
        assert_eq!(range_end(Some(32_768)), 32_768);
        assert_eq!(range_end(Some(20_000)), 20_000);
        assert_eq!(range_end(Some(1_024)), EPHEMERAL_MIN);
        assert_eq!(range_end(None), EPHEMERAL_MIN);
    }
}
