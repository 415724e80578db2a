//! Network addresses: those to dial, to listen on, and to advertise.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

/// Maximum length of an address in bytes: the longest DNS name (253), a colon and a port.
const ADDRESS_BYTES_MAX: usize = 259;

/// Parses `HOST:PORT`, also written as `http://HOST:PORT/`, and returns `HOST:PORT`.
///
/// # Errors
/// The host or the port is missing or malformed.
pub fn parse(text: &str) -> Result<String, String> {
    let refuse =
        |why: &str| format!("{why}: an address is HOST:PORT, such as 127.0.0.1:7401 or [::1]:7401");
    let address = match text.trim().split_once("://") {
        None => text.trim(),
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => rest.trim_end_matches('/'),
        Some((scheme, _)) => return Err(refuse(&format!("{scheme}:// is not supported"))),
    };
    if address.len() > ADDRESS_BYTES_MAX {
        return Err(refuse(&format!("the limit is {ADDRESS_BYTES_MAX} bytes")));
    }
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(refuse("the port is missing"));
    };
    if port.parse::<u16>().is_err() {
        return Err(refuse("the port is not a number up to 65535"));
    }
    // `url` does not know the zone of a link-local address, as in `[fe80::1%2]`.
    let has_zone = host.starts_with('[') && host.ends_with(']') && host.contains('%');
    if !has_zone && url::Host::parse(host).is_err() {
        return Err(refuse("the host is missing or malformed"));
    }
    Ok(address.to_owned())
}

/// Splits a list of addresses at commas and white space.
pub fn split_list(list: &str) -> impl Iterator<Item = &str> {
    let words = list.split(|c: char| c == ',' || c.is_whitespace());
    words.filter(|word| !word.is_empty())
}

/// Parses an address to listen on. A host name is resolved, and IPv4 is preferred.
///
/// # Errors
/// The address is malformed, or its host name does not resolve.
pub fn listen(text: &str) -> Result<SocketAddr, String> {
    let address = parse(text)?;
    let unresolved = |why: &dyn std::fmt::Display| {
        format!("`{address}` does not resolve ({why}): write an IP address and a port")
    };
    let found = address.to_socket_addrs().map_err(|why| unresolved(&why))?;
    found
        .min_by_key(SocketAddr::is_ipv6)
        .ok_or_else(|| unresolved(&"no address"))
}

/// Returns the local IP address from which this machine reaches `peers`, preferring one that is not
/// loopback. If `wildcard`, the listen address, is IPv4, only IPv4 peers count. No packet is sent,
/// so the peers may be down.
#[must_use]
pub fn local_ip_towards(peers: &[String], wildcard: IpAddr) -> Option<IpAddr> {
    let route = |peer: SocketAddr| {
        let any = match peer {
            SocketAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::from(Ipv6Addr::UNSPECIFIED),
        };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(peer).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let resolved = peers.iter().filter_map(|peer| peer.to_socket_addrs().ok());
    let served = resolved
        .flatten()
        .filter(|peer| peer.is_ipv4() || wildcard.is_ipv6());
    let mut loopback = None;
    for ip in served.filter_map(route) {
        // A peer on another machine needs an address that is not loopback.
        if !ip.is_loopback() {
            return Some(ip);
        }
        loopback.get_or_insert(ip);
    }
    loopback
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for text in ["127.0.0.1:1", "Node_1.example:65535", "[::1]:80"] {
            assert_eq!(parse(text), Ok(text.into()));
            assert_eq!(parse(&format!(" http://{text}/\r")), Ok(text.into()));
        }
        for text in [
            "",
            "host",
            ":1",
            "host:",
            "host:65536",
            "::1",
            "https://h:1",
            "a b:1",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(split_list("a:1, b:2 c:3,").eq(["a:1", "b:2", "c:3"]));
    }

    #[test]
    fn a_listen_address_may_be_a_name() {
        assert_eq!(listen("localhost:7"), Ok(([127, 0, 0, 1], 7).into()));
    }

    #[test]
    fn the_route_to_a_peer_selects_the_local_address() {
        let any = Ipv4Addr::UNSPECIFIED.into();
        let peers = ["[::1]:1".to_owned(), "127.0.0.1:1".to_owned()];
        assert_eq!(local_ip_towards(&peers, any), Some([127, 0, 0, 1].into()));
        assert_eq!(local_ip_towards(&peers[..1], any), None);
    }
}
