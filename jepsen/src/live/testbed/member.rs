//! The members of a test cluster and their addresses.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;

/// A process of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Member {
    /// A master, by its id.
    Master(u64),
    /// A storage node, by its id.
    Node(u64),
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master(id) => write!(f, "master {id}"),
            Self::Node(id) => write!(f, "node {id}"),
        }
    }
}

impl FromStr for Member {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("invalid member {text:?}: expected `master N` or `node N`");
        let (role, id) = text.split_once([' ', '-']).ok_or_else(wrong)?;
        let id = id.parse().map_err(|_| wrong())?;
        match role {
            "master" => Ok(Self::Master(id)),
            "node" => Ok(Self::Node(id)),
            _ => Err(wrong()),
        }
    }
}

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Peer {
    /// The clients, which run in the harness process.
    Clients,
    /// A process of the cluster.
    Member(Member),
}

impl From<Member> for Peer {
    fn from(member: Member) -> Self {
        Self::Member(member)
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clients => f.write_str("the clients"),
            Self::Member(member) => member.fmt(f),
        }
    }
}

/// The listen addresses of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The gRPC address.
    pub grpc: SocketAddr,
    /// The HTTP address, for `/metrics` and the other endpoints.
    pub http: SocketAddr,
}

/// The clients' address, and every host's gateway.
pub(super) const CLIENTS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// The gRPC port of every member. It is below the kernel's range of ephemeral ports.
pub(super) const GRPC: u16 = 7401;
/// The HTTP port of every member.
const HTTP: u16 = 7402;
/// The port of a node's listener for Redis clients.
const RESP: u16 = 7403;
/// The port of a node's listener for etcd clients.
const ETCD: u16 = 7404;

/// Returns the address for Redis clients of the node with the gRPC address `grpc`.
#[must_use]
pub const fn resp_address(grpc: SocketAddr) -> SocketAddr {
    SocketAddr::new(grpc.ip(), RESP)
}

/// Returns the address for etcd clients of the node with the gRPC address `grpc`.
#[must_use]
pub const fn etcd_address(grpc: SocketAddr) -> SocketAddr {
    SocketAddr::new(grpc.ip(), ETCD)
}

/// Assigns each member an address: on its own host if `isolated`, or else on loopback.
pub(super) fn addresses(members: &[Member], isolated: bool) -> BTreeMap<Member, Addresses> {
    let network: u32 = if isolated {
        Ipv4Addr::new(10, 77, 1, 0).into()
    } else {
        // All of 127.0.0.0/8 is loopback. Each harness takes a subnet by pid, to avoid collisions.
        let pid = std::process::id() & 0x7fff;
        u32::from(Ipv4Addr::new(127, 128, 0, 0)) | pid << 8
    };
    let mut members = members.to_vec();
    members.sort_unstable();
    members.dedup();
    let address = |(member, at): (Member, u32)| {
        let ip = Ipv4Addr::from(network + at);
        let on = |port| SocketAddr::from((ip, port));
        let addresses = Addresses {
            grpc: on(GRPC),
            http: on(HTTP),
        };
        (member, addresses)
    };
    members.into_iter().zip(1..=250).map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_have_distinct_addresses_and_names_that_parse() {
        let members = [Member::Node(2), Member::Master(1), Member::Node(1)];
        for isolated in [true, false] {
            let addresses = addresses(&members, isolated);
            let ips: std::collections::BTreeSet<_> =
                addresses.values().map(|a| a.grpc.ip()).collect();
            assert_eq!(ips.len(), 3);
            assert!(ips.iter().all(|ip| ip.is_loopback() != isolated));
        }
        for member in members {
            assert_eq!(member.to_string().parse(), Ok(member));
        }
        assert!("node".parse::<Member>().is_err());
    }
}
