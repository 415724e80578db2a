//! Network faults and the nftables rules that implement them. Pure.
//!
//! Each change rewrites the whole table in one kernel transaction. A partition is therefore never
//! half applied, and a healed fault leaves no rule behind.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::Ipv4Addr;
use std::time::Duration;

use super::member::{GRPC, Member, Peer};
use super::relay;

/// The nftables verdict that responds to a packet with a TCP reset.
const RESET: &str = "reject with tcp reset";

/// A directed link between two peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Link {
    /// The peer that sends packets on the link.
    pub from: Peer,
    /// The peer that receives packets on the link.
    pub to: Peer,
}

impl Link {
    /// Creates the link from `from` to `to`.
    #[must_use]
    pub fn new(from: impl Into<Peer>, to: impl Into<Peer>) -> Self {
        let (from, to) = (from.into(), to.into());
        Self { from, to }
    }

    /// Returns the links in both directions between two peers.
    #[must_use]
    pub fn both(one: impl Into<Peer>, other: impl Into<Peer>) -> [Self; 2] {
        let (one, other) = (one.into(), other.into());
        [Self::new(one, other), Self::new(other, one)]
    }
}

/// A packet delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// The minimum delay.
    pub by: Duration,
    /// The maximum additional delay, drawn for each packet. Packets stay in order.
    pub jitter: Duration,
}

/// One network fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetFault {
    /// All packets on the link are dropped.
    Cut(Link),
    /// This percentage of the link's packets is dropped at random.
    Loss(Link, u8),
    /// The link's packets are delayed.
    Late(Link, Delay),
    /// The host's bandwidth is limited to this many bytes per second in each direction.
    Narrow(Member, u32),
    /// The link's TCP connections are reset, and new ones are refused.
    Refuse(Link),
    /// The link's TCP connections are accepted and then reset, as by a proxy without a backend.
    Reset(Link),
    /// The connections that `from` dials to the gRPC port of `to` go silent, both new and
    /// established ones. Those that `to` dials keep working.
    Block(Link),
}

/// Identifies faults that were injected together and are healed together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NetFaultId(u64);

/// The active faults. Several may affect the same link, and each ends independently.
#[derive(Clone, Debug, Default)]
pub(super) struct NetFaults {
    next: u64,
    active: BTreeMap<NetFaultId, Vec<NetFault>>,
}

impl NetFaults {
    pub(super) fn begin(&mut self, faults: Vec<NetFault>) -> NetFaultId {
        let id = NetFaultId(self.next);
        self.next += 1;
        self.active.insert(id, faults);
        id
    }

    pub(super) fn end(&mut self, id: NetFaultId) {
        self.active.remove(&id);
    }

    pub(super) fn end_all(&mut self) {
        self.active.clear();
    }

    pub(super) fn count(&self) -> usize {
        self.active.len()
    }

    fn all(&self) -> impl Iterator<Item = &NetFault> {
        self.active.values().flatten()
    }

    /// Returns the delay of each link. If a link has several, the newest applies.
    pub(super) fn delays(&self) -> BTreeMap<Link, Delay> {
        let late = self.all().filter_map(|fault| match fault {
            NetFault::Late(link, delay) => Some((*link, *delay)),
            _ => None,
        });
        late.collect()
    }

    /// Returns each limited host's rate in bytes per second. If a host has several, the lowest
    /// applies.
    pub(super) fn rates(&self) -> BTreeMap<Member, u32> {
        let mut rates = BTreeMap::new();
        for fault in self.all() {
            if let NetFault::Narrow(member, rate) = fault {
                let lowest = rates.entry(*member).or_insert(*rate);
                *lowest = (*lowest).min(*rate);
            }
        }
        rates
    }

    /// Returns the nftables table as input for `nft -f`.
    ///
    /// Each packet passes the chain `links` once: in `prerouting` if it comes from a host, or in
    /// `output` if it comes from the clients.
    pub(super) fn table(&self, address: impl Fn(Peer) -> Ipv4Addr) -> String {
        let mut rules = String::new();
        // A drop overrides a delay, so drop rules come first and marks last.
        for (rank, fault) in [0, 1, 2]
            .iter()
            .flat_map(|rank| self.all().map(move |fault| (rank, fault)))
        {
            let mut add = |from, to, verdict: &str| {
                let (from, to) = (address(from), address(to));
                // Writing to a `String` cannot fail.
                let _ = writeln!(rules, "    ip saddr {from} ip daddr {to} {verdict}");
            };
            let (link, verdict) = match (rank, fault) {
                (0, NetFault::Block(link)) => {
                    add(link.to, link.from, &format!("tcp sport {GRPC} drop"));
                    (link, format!("tcp dport {GRPC} drop"))
                }
                (0, NetFault::Cut(link)) => (link, "drop".to_owned()),
                (0, NetFault::Refuse(link)) => (link, format!("meta l4proto tcp {RESET}")),
                (0, NetFault::Reset(link)) => (link, format!("tcp flags & psh == psh {RESET}")),
                (1, NetFault::Loss(link, percent)) => {
                    (link, format!("numgen random mod 100 < {percent} drop"))
                }
                (2, NetFault::Late(link, _)) => (link, format!("meta mark set {}", relay::MARK)),
                _ => continue,
            };
            add(link.from, link.to, &verdict);
        }
        // Add the table before deleting it, because deleting a missing table is an error.
        format!(
            "add table ip lab\n\
             delete table ip lab\n\
             table ip lab {{\n\
             \x20 chain links {{\n{rules}  }}\n\
             \x20 chain from_hosts {{\n\
             \x20   type filter hook prerouting priority raw\n\
             \x20   iifname != \"{relay}\" jump links\n  }}\n\
             \x20 chain from_clients {{\n\
             \x20   type route hook output priority raw\n\
             \x20   jump links\n  }}\n\
             }}\n",
            relay = relay::INTERFACE
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(peer: Peer) -> Ipv4Addr {
        match peer {
            Peer::Clients => Ipv4Addr::new(10, 0, 0, 9),
            Peer::Member(Member::Master(id)) => Ipv4Addr::new(10, 0, 1, u8::try_from(id).unwrap()),
            Peer::Member(Member::Node(id)) => Ipv4Addr::new(10, 0, 2, u8::try_from(id).unwrap()),
        }
    }

    fn rules(faults: &NetFaults) -> Vec<String> {
        let table = faults.table(address);
        let rules = table.lines().filter(|line| line.contains("ip saddr"));
        rules.map(|line| line.trim().to_owned()).collect()
    }

    #[test]
    fn two_faults_on_one_link_end_independently() {
        let link = Link::new(Member::Node(1), Member::Node(2));
        let mut faults = NetFaults::default();
        let one = faults.begin(vec![NetFault::Cut(link)]);
        let two = faults.begin(vec![NetFault::Cut(link), NetFault::Loss(link, 30)]);
        assert_eq!(rules(&faults).len(), 3);
        faults.end(one);
        assert_eq!(
            rules(&faults),
            [
                "ip saddr 10.0.2.1 ip daddr 10.0.2.2 drop",
                "ip saddr 10.0.2.1 ip daddr 10.0.2.2 numgen random mod 100 < 30 drop"
            ]
        );
        faults.end(two);
        assert_eq!(rules(&faults), Vec::<String>::new());
    }

    #[test]
    fn drops_take_precedence_over_delays() {
        let link = Link::new(Peer::Clients, Member::Master(1));
        let delay = Delay {
            by: Duration::from_millis(5),
            jitter: Duration::ZERO,
        };
        let mut faults = NetFaults::default();
        let _ = faults.begin(vec![NetFault::Late(link, delay), NetFault::Cut(link)]);
        let rules = rules(&faults);
        assert!(rules[0].ends_with("drop"), "{rules:?}");
        assert!(rules[1].contains("mark"), "{rules:?}");
        assert_eq!(faults.delays(), BTreeMap::from([(link, delay)]));
    }

    #[test]
    fn the_lowest_rate_limit_applies() {
        let mut faults = NetFaults::default();
        let narrow = |rate| vec![NetFault::Narrow(Member::Node(1), rate)];
        let (_, small, _) = (
            faults.begin(narrow(500)),
            faults.begin(narrow(100)),
            faults.begin(narrow(300)),
        );
        assert_eq!(faults.rates(), BTreeMap::from([(Member::Node(1), 100)]));
        faults.end(small);
        assert_eq!(faults.rates(), BTreeMap::from([(Member::Node(1), 300)]));
    }
}
