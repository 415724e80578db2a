//! Port allocation for a local cluster. Ports are chosen once and kept across restarts.
//!
//! They are below the kernel's ephemeral range. Otherwise an outgoing connection could take the
//! port of a stopped node and prevent its restart, or a client dialing that port could be assigned
//! it as its source port and connect to itself.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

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

/// Returns `count` distinct, unused loopback addresses.
pub(crate) fn free(count: usize) -> Result<Vec<SocketAddr>, Failure> {
    let end = range_end(catena_platform::machine::first_ephemeral_port());
    // Keep every port bound until all are chosen, so that none is chosen twice.
    let mut listeners = Vec::with_capacity(count);
    for _ in 0..count {
        listeners.push(bind_random(end)?);
    }
    listeners
        .iter()
        .map(|listener| listener.local_addr().map_err(|why| no_free_port(&why)))
        .collect()
}

/// Returns an unused loopback address other than the `reserved` ones of stopped processes.
pub(super) fn free_besides(reserved: &[SocketAddr]) -> Result<SocketAddr, Failure> {
    for _ in 0..TRIES_MAX {
        if let Some(addr) = free(1)?.into_iter().find(|addr| !reserved.contains(addr)) {
            return Ok(addr);
        }
    }
    Err(no_free_port(&std::io::ErrorKind::AddrInUse.into()))
}

fn bind_random(end: u16) -> Result<TcpListener, Failure> {
    let mut last = None;
    for _ in 0..TRIES_MAX {
        let draw = randomness::number()? % u64::from(end - PORT_MIN);
        let port = PORT_MIN + u16::try_from(draw).unwrap_or(0);
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(listener) => return Ok(listener),
            Err(why) => last = Some(why),
        }
    }
    Err(no_free_port(
        &last.unwrap_or_else(|| std::io::ErrorKind::AddrInUse.into()),
    ))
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
        let ports: BTreeSet<u16> = free(20)
            .expect("free ports")
            .iter()
            .map(SocketAddr::port)
            .collect();
        assert_eq!(ports.len(), 20);
        assert!(ports.iter().all(|port| *port >= PORT_MIN));
    }

    #[test]
    fn range_ends_where_the_ephemeral_ports_start() {
        assert_eq!(range_end(Some(32_768)), 32_768);
        assert_eq!(range_end(Some(20_000)), 20_000);
        assert_eq!(range_end(Some(1_024)), EPHEMERAL_MIN);
        assert_eq!(range_end(None), EPHEMERAL_MIN);
    }
}
