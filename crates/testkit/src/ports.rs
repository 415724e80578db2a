//! Loopback ports that stay a test's own while its servers are stopped.
//!
//! A port that the kernel assigned can go to any other socket between a stop and a restart. These
//! ports are outside the kernel's range, and are claimed as `catena dev` claims its own: with a UDP
//! socket of the same number. A claim ends with the thread that made it, which is the test's.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Below the ports that `catena dev` chooses, and above Catena's default ports.
const PORTS: Range<u16> = 8_200..10_000;

thread_local! {
    static CLAIMS: RefCell<Vec<UdpSocket>> = const { RefCell::new(Vec::new()) };
}

/// Claims and returns an unused address.
pub fn free() -> SocketAddr {
    // Ports rotate, since a client of a finished test may still dial the one that it released.
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let next = |_| PORTS.cycle().nth(NEXT.fetch_add(1, Ordering::Relaxed));
    let ports = PORTS.filter_map(next);
    let mut addrs = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let found = addrs.find(|addr| claim(*addr) && TcpListener::bind(addr).is_ok());
    found.expect("a free port")
}

/// Claims `addr`, so that no `catena dev` chooses it. Returns false if it is claimed already.
pub fn claim(addr: SocketAddr) -> bool {
    let socket = UdpSocket::bind(addr);
    let keep = |socket| CLAIMS.with_borrow_mut(|claims| claims.push(socket));
    socket.map(keep).is_ok()
}
