//! The addresses that a node's listeners advertise to clients and to other nodes.

use std::net::SocketAddr;

/// Returns the host and the port at which clients reach the listener on `local`. `grpc` is the
/// address on which the node's gRPC port listens, and the one that it advertises.
pub(super) fn address(
    configured: Option<&str>,
    local: SocketAddr,
    grpc: (SocketAddr, &str),
) -> (String, u16) {
    if let Some(configured) = configured.and_then(split) {
        return configured;
    }
    // The advertised host is the name in the node's certificate, but may be another interface.
    let is_same_host = local.ip().is_unspecified() || local.ip() == grpc.0.ip();
    let advertised = split(grpc.1).filter(|_| is_same_host);
    let host = advertised.map_or_else(|| local.ip().to_string(), |(host, _)| host);
    (host, local.port())
}

/// Returns the host, without brackets, and the port of `host:port`.
pub(super) fn split(address: &str) -> Option<(String, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advertised_host_is_used_only_if_the_listener_is_reached_there() {
        let parse = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let grpc = (parse("10.0.0.1:7401"), "n1:7401");
        for (configured, local, host, port) in [
            (None, "0.0.0.0:6379", "n1", 6379),
            (None, "10.0.0.1:6379", "n1", 6379),
            (None, "127.0.0.1:6379", "127.0.0.1", 6379),
            (None, "[::1]:6379", "::1", 6379),
            (Some("[2001:db8::1]:1"), "0.0.0.0:6379", "2001:db8::1", 1),
        ] {
            let address = address(configured, parse(local), grpc);
            assert_eq!(address, (host.to_owned(), port), "{local}");
        }
    }
}
